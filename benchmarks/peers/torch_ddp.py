"""PyTorch's DistributedDataParallel: every step waits for a gradient all-reduce that overlaps with
the backward pass.

If the condition pads steps, `allreduce_hook`, which is equivalent to DDP's default, starts each
bucket when the emulated machine would have filled it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice
from typing import Any

import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from peers.common import PeerRun, steps_for

_groups: list[Any] = []
"""Keeps process groups alive. A hook's callback could otherwise drop the last reference on one of
Gloo's own threads, which would then try to join itself and abort the process."""


@dataclass(frozen=True)
class Options:
    """Plain DDP has no options here. It uses the default bucket size of 25 MB."""


def train(run: PeerRun, options: Options) -> None:
    """Runs the training loop until the budget is used."""
    train_with_hook(run, None if run.padding.is_idle else allreduce_hook)


def train_with_hook(
    run: PeerRun,
    hook: Callable[..., Any] | None,
    state: object = None,
    bucket_cap_mb: int | None = None,
) -> None:
    """Trains with DDP and an optional communication hook, which receives `state`."""
    dist.init_process_group("gloo")
    model = DistributedDataParallel(run.model, bucket_cap_mb=bucket_cap_mb)
    if hook is not None:
        model.register_comm_hook(state, run.padded_hook(hook))
    optimizer = run.optimizer()
    for batch in islice(run.batches(), steps_for(run.budget, run.global_batch_size)):
        run.gradient(model, batch)
        run.update(optimizer)
        run.counts.rounds += 1
        run.record_step()
    run.stop_clock()
    if hook is None:
        run.counts.notes.append(
            "waited_s was not measured: DDP without a hook does not report when a bucket is full"
        )
    _groups.append(dist.group.WORLD)
    # must precede the group: DDP would join Gloo's threads while holding a lock that callbacks need
    del model
    dist.destroy_process_group()
