"""torch's DistributedDataParallel: every step waits for the mean gradient, which overlaps with the backward pass.

As in PyTorch's own tutorial: wrap the model, keep the loop. Where the condition pads steps, DDP's documented
`allreduce_hook`, which is what DDP does without a hook, begins each bucket when the slower machine would.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice
from typing import Any

import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from peers.common import Run, steps_for


@dataclass(frozen=True)
class Options:
    """DDP has nothing to choose here: one bucket or two, as its default of 25 MB makes them."""


def train(run: Run, options: Options) -> None:
    """Runs the training loop until the budget is used."""
    train_with_hook(run, None if run.padding.is_idle else allreduce_hook)


def train_with_hook(
    run: Run, hook: Callable[..., Any] | None, state: object = None, bucket_cap_mb: int | None = None
) -> None:
    """Trains with DDP and an optional communication hook, which receives `state`."""
    dist.init_process_group("gloo")
    model = DistributedDataParallel(run.model, bucket_cap_mb=bucket_cap_mb)
    if hook is not None:
        model.register_comm_hook(state, run.padded_hook(hook))
    optimizer = run.optimizer()
    for batch in islice(run.batches(), steps_for(run.budget, run.samples_a_step)):
        run.gradient(model, batch)
        run.update(optimizer)
        run.counts.rounds += 1
        run.stepped()
    run.stop_clock()
    if hook is None:
        run.counts.notes.append("waited_s was not measured: DDP without a hook does not tell when a bucket is full")
    del model  # before the group: DDP would wait for Gloo's threads with the lock that its hook's callbacks need
    dist.destroy_process_group()
