"""Finds habits from DDP that do harm when the ranks' speeds differ.

Collectives in the training loop are refused. The other checks warn of learning rate schedules that
follow local steps, and of ranks that train on the same batches.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.averaging.averager import Averager
from lasgd.averaging.interface.status import RankCounters, RankMetricField
from lasgd.elastic.loop.run_plan import RunPlan
from lasgd.elastic.monitoring.stats import RankStatusHistory
from lasgd.errors import ConfigurationError, format_ranks
from lasgd.system.module_hooks import CopySafeHook
from lasgd.system.torch_distributed import count_default_collectives


def batch_tensors(batch: Any) -> Iterator[Tensor]:
    """Yields the tensors in a nested batch."""
    if isinstance(batch, Tensor):
        yield batch
    elif isinstance(batch, Mapping):
        yield from batch_tensors(list(batch.values()))
    elif isinstance(batch, list | tuple):
        for item in batch:
            yield from batch_tensors(item)


OBSERVED_STEPS = 20
"""The number of steps to observe before judging a schedule, as early steps mislead."""

MAX_LR_DIFFERENCE = 0.05
"""The tolerated difference between a rank's learning rate and the mean of all ranks, relative to
the largest learning rate so far."""

HASHED_ELEMENTS = 4096
"""The approximate number of elements of each tensor that enter a batch's hash."""

COLLECTIVE_IN_LOOP = (
    "the training loop calls a collective of torch.distributed. Ranks take different numbers of "
    "steps, so it can hang, or be paired with another collective and return a wrong value. Move it "
    "out of the loop, and report metrics with averaging.log. If the model needs it, use "
    "lasgd.DistributedDataParallel in place of attach"
)


class UsageChecks:
    """Runs all usage checks of one rank. Only the training thread calls its methods."""

    def __init__(
        self,
        plan: RunPlan,
        averager: Averager,
        peer_stats: RankStatusHistory,
        begin: Callable[[], None],
    ):
        """`begin` is called at the first forward pass of a loop without `Averaging.batches`."""
        self._plan = plan
        self._lifecycle = averager.lifecycle
        self._peer_stats = peer_stats
        self._counters = averager.counters
        self._duplicates = DuplicateBatchDetector(plan.role.module, self._counters, begin)
        self._schedule = LocalScheduleCheck(plan.optimizers[0], self._mean_lr)
        # The ranks of a node take their steps together, so they may call collectives.
        self._checks_collectives = plan.role.is_alone
        self._collectives: int | None = None  # their count at the latest step of this loop
        self._has_collective = False  # before the latest step
        self._has_batch = False  # from `Averaging.batches`, since the latest step
        self._has_warned_of_collective = False

    def assume_equal_steps(self) -> None:
        """Skips the checks that concern only ranks with different numbers of steps."""
        self._checks_collectives = False

    def begin_loop(self) -> None:
        """Called when a loop over `Averaging.batches` begins. Collectives may precede it."""
        self._collectives = None

    def observe(self, batch: Any) -> None:
        """Observes a batch of `Averaging.batches`."""
        self._has_batch = True
        self._duplicates.observe(batch)

    def step_done(self) -> None:
        """Observes a local step."""
        members, _, table = self._peer_stats.headers
        self._duplicates.compare(members, table)
        self._schedule.step_done()
        if self._checks_collectives:
            self._check_collectives()

    def close(self) -> None:
        """Removes the forward hook. Idempotent."""
        self._duplicates.close()

    def _mean_lr(self, lr: float) -> float:
        """Reports this rank's learning rate, and returns the mean of all ranks' latest rates."""
        self._counters.record_lr(lr)
        members, _, table = self._peer_stats.headers
        rates = dict(zip(members, table[:, RankMetricField.LEARNING_RATE].tolist(), strict=True))
        rates.pop(self._plan.group.rank, None)
        known = [lr, *filter(None, rates.values())]
        return sum(known) / len(known)

    def _check_collectives(self) -> None:
        """Raises ConfigurationError if the script calls collectives between the steps of a loop."""
        previous = self._collectives
        self._collectives = count_default_collectives()
        # In a loop of the script's own, a single collective may lie between two epochs.
        is_within_loop = self._has_batch or self._has_collective
        self._has_batch = False
        self._has_collective = previous is not None and previous != self._collectives
        if not self._has_collective:
            return
        if is_within_loop:
            raise ConfigurationError(f"{self._lifecycle.where}: {COLLECTIVE_IN_LOOP}")
        if not self._has_warned_of_collective:
            self._has_warned_of_collective = True
            self._plan.warn(COLLECTIVE_IN_LOOP)


class LocalScheduleCheck:
    """Warns once if the learning rate changes in every step, and differs between the ranks."""

    def __init__(self, optimizer: Optimizer, mean_of_ranks: Callable[[float], float]):
        self._optimizer = optimizer
        self._mean_of_ranks = mean_of_ranks
        self._is_publishing = False
        self._has_warned = False
        self._lr = 0.0
        self._max_lr = 0.0
        self._consecutive_changes = 0
        self._consecutive_differences = 0

    def step_done(self) -> None:
        """Observes the learning rate of a step."""
        lr = self._optimizer.param_groups[0].get("lr")
        # Reading a learning rate that is a tensor could synchronize the GPU.
        if self._has_warned or not isinstance(lr, float):
            return
        if lr == self._lr:
            self._consecutive_changes = 0
        else:
            self._consecutive_changes += 1
        self._lr = lr
        self._max_lr = max(lr, self._max_lr)

        # Once it has begun, the rank publishes in every step, or the others would see an old value.
        follows_schedule = self._consecutive_changes >= OBSERVED_STEPS
        self._is_publishing |= follows_schedule
        if not self._is_publishing:
            return
        mean = self._mean_of_ranks(lr)
        if follows_schedule and abs(lr - mean) > MAX_LR_DIFFERENCE * self._max_lr:
            self._consecutive_differences += 1
        else:
            self._consecutive_differences = 0

        if self._consecutive_differences == OBSERVED_STEPS:
            self._has_warned = True
            warnings.warn(
                f"the learning rate is {lr:.3g} on this rank and {mean:.3g} on average. A "
                "scheduler that is stepped after every local step runs ahead on fast ranks. Follow "
                "the progress of all ranks instead: `while scheduler.last_epoch < total_steps * "
                "averaging.progress: scheduler.step()`",
                stacklevel=2,
            )


class DuplicateBatchDetector:
    """Warns if ranks start with the same batch, which usually means that the data is not sharded.

    Each rank hashes the first batch of `Averaging.batches`, or else the model's first inputs, into
    its status report.
    """

    def __init__(self, model: nn.Module, counters: RankCounters, begin: Callable[[], None]):
        """Registers a forward hook on `model`, which calls `begin` if it sees the first batch."""
        self._counters = counters
        self._begin = begin
        self._is_compared = False
        self._needs_batch = True
        hook = CopySafeHook(self._observe_inputs)
        self._handle = model.register_forward_pre_hook(hook, with_kwargs=True)

    def observe(self, batch: Any) -> None:
        """Hashes `batch` if it is the first one, and ignores later batches."""
        if not self._needs_batch:
            return
        self._counters.record_first_batch(_hash_batch(batch))
        # If the batch has no tensors, the hook stays, and hashes the model's inputs instead.
        if self._counters.first_batch:
            self.close()

    def compare(self, members: Sequence[int], table: np.ndarray) -> None:
        """Warns once if several ranks have the same first-batch hash in the status `table`.

        Called after every step.
        """
        if self._is_compared:
            return
        hashes = table[:, RankMetricField.FIRST_BATCH].tolist()
        duplicates = []
        for rank, value in zip(members, hashes, strict=True):
            if value and hashes.count(value) > 1:
                duplicates.append(rank)
        if duplicates:
            self._is_compared = True
            _warn_of_duplicates(duplicates)
        elif hashes and all(hashes):  # a slow rank reports its hash late
            self._is_compared = True

    def close(self) -> None:
        """Removes the forward hook. It is safe to call this more than once."""
        self._needs_batch = False
        self._handle.remove()

    def _observe_inputs(self, module: nn.Module, *inputs: Any) -> None:
        if torch.compiler.is_compiling():  # torch.compile would trace `observe`
            return
        # Ranks may well evaluate on the same data.
        is_training = module.training and torch.is_grad_enabled()
        if is_training and self._needs_batch:
            self.observe(inputs)
            self.close()
            self._begin()


def _warn_of_duplicates(ranks: list[int]) -> None:
    warnings.warn(
        f"{format_ranks(ranks)} have begun with the same batch. If that continues, they only "
        "duplicate work. Give every rank different data: loop over averaging.batches(loader) with "
        "a lasgd.ElasticSampler, or seed and shard by averaging.rank. Under `lasgd run`, RANK is "
        "always 0",
        stacklevel=3,
    )


def _hash_batch(batch: Any) -> int:
    """Returns a hash of the tensors in `batch`, or 0 if it has none."""
    try:
        samples = [_subsample(tensor) for tensor in batch_tensors(batch) if tensor.numel()]
    except Exception:
        # Some tensors have no data, as under torch.func. This check must never break training.
        return 0
    if not samples:
        return 0
    # Python hashes numbers alike in all processes, and 48 bits are exact in the float64 header.
    return hash(tuple(samples)) % 2**48


def _subsample(tensor: Tensor) -> tuple[Any, ...]:
    stride = tensor.numel() // HASHED_ELEMENTS + 1
    return tuple(tensor.detach().reshape(-1)[::stride].tolist())
