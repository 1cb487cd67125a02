"""PyTorch's post-local SGD: DDP during the warm-up, then a blocking parameter average every
`sync_every` steps.

Follows the docstring of `PostLocalSGDOptimizer`. Every rank represents a separate machine, so no
gradients are averaged after the warm-up (`post_local_gradient_allreduce=False`).
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import islice

import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import (
    PostLocalSGDState,
    post_localSGD_hook,
)
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel

from peers.common import PeerRun, steps_for


@dataclass(frozen=True)
class Options:
    """The options of post-local SGD."""

    sync_every: int = 10
    """Local steps between two averages (`period`)."""
    ddp_share: float = 0.05
    """The fraction of the budget that is trained with DDP. The default matches the learning rate
    warm-up."""


def train(run: PeerRun, options: Options) -> None:
    """Runs the training loop until the budget is used, ending with an average."""
    dist.init_process_group("gloo")
    ddp_steps = math.ceil(options.ddp_share * run.budget / run.global_batch_size)
    # The averager counts from 0 and averages in step ddp_steps, so after ddp_steps + 1 of them.
    steps = steps_for(
        run.budget, run.global_batch_size, sync_every=options.sync_every, first_sync=ddp_steps + 1
    )

    model = DistributedDataParallel(run.model)
    state = PostLocalSGDState(
        process_group=None,
        subgroup=dist.new_subgroups(group_size=1)[0],
        start_localSGD_iter=ddp_steps,
        post_local_gradient_allreduce=False,
    )
    model.register_comm_hook(state, run.padded_hook(post_localSGD_hook))
    averager = _TimedAverager(run, period=options.sync_every, warmup_steps=ddp_steps)
    optimizer = PostLocalSGDOptimizer(optim=run.optimizer(), averager=averager)
    for batch in islice(run.batches(), steps):
        run.gradient(model, batch)
        run.update(optimizer)
        run.record_step(may_snapshot=averager.has_averaged or run.counts.local_steps < ddp_steps)
    run.stop_clock()
    run.counts.rounds = ddp_steps + averager.averages
    # must precede the group: DDP would join Gloo's threads while holding a lock that callbacks need
    del model
    dist.destroy_process_group()


class _TimedAverager(PeriodicModelAverager):
    """A PeriodicModelAverager that counts and times its averages."""

    def __init__(self, run: PeerRun, period: int, warmup_steps: int):
        super().__init__(period=period, warmup_steps=warmup_steps)
        self.averages = 0
        self.has_averaged = False
        self._run = run

    def average_parameters(self, params):
        """Averages the parameters if the period has elapsed."""
        local_steps = self.step - self.warmup_steps
        self.has_averaged = local_steps >= 0 and local_steps % self.period == 0
        if not self.has_averaged:
            return super().average_parameters(params)
        self.averages += 1
        with self._run.waiting():
            return super().average_parameters(params)
