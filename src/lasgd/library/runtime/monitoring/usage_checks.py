"""Detects mistakes in a training script: local schedules, unsharded data, other optimizers."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.library.common.errors import ConfigurationError, format_ranks
from lasgd.library.core.flat_layout import local_tensor
from lasgd.library.core.model_fingerprint import MAX_SAMPLED_ELEMENTS, sampling_stride
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.status_header import RankMetricField
from lasgd.library.runtime.monitoring.model_inputs import batch_tensors, register_input_hook
from lasgd.library.runtime.optimizer.optimizer_hooks import optimizer_parameters

MIN_SCHEDULE_STEPS = 10
"""A learning rate that changes in this many consecutive steps is taken to follow a schedule."""

MAX_LR_DIFFERENCE = 0.05
"""The tolerated difference from the mean of all ranks, relative to the largest rate so far."""

WARN_AFTER_DIFFERENCES = 20
"""The number of consecutive steps in which that must be exceeded, as the mean arrives late."""

HASHED_ELEMENTS = 4096
"""The approximate number of elements of each tensor that enter a batch's hash."""

BATCHES_BETWEEN_COMPARISONS = 16
"""While no attached optimizer steps, the weights are compared after every so many batches."""


class UnattachedOptimizerCheck:
    """Raises an error if the model is trained without a step of an attached optimizer.

    That happens if a script creates a new optimizer during the run. No step boundary would apply
    the corrections, so each rank would train alone.
    """

    def __init__(self, optimizers: Sequence[Optimizer], rank: int):
        self._optimizers = optimizers
        self._rank = rank
        self.step_done()

    def step_done(self) -> None:
        """Observes a step of the attached optimizers."""
        self._batches = 0
        self._samples: dict[Tensor, Tensor] = {}
        self._has_changed = False

    def count_batch(self) -> None:
        """Observes a batch. Synchronizes if many have passed without a step.

        Raises ConfigurationError.
        """
        self._batches += 1
        if self._batches % BATCHES_BETWEEN_COMPARISONS:
            return
        # A single change may be a load during a long gradient accumulation.
        had_changed = self._has_changed
        self._has_changed = self._have_most_changed()
        if had_changed and self._has_changed:
            raise ConfigurationError(
                f"rank {self._rank}: the weights keep changing, but the optimizer that was passed "
                f"to lasgd.attach has not stepped for {self._batches - 1} batches, so this rank "
                "trains alone. Instead of creating another optimizer, change the param_groups of "
                "the attached one, or finish the run and attach the new one. After an update "
                "without an optimizer, call averaging.step_boundary()"
            )

    def _have_most_changed(self) -> bool:
        """Compares with the previous call. A few parameters may change in every forward pass."""
        previous = self._samples
        self._samples = {}
        num_changed = 0
        for parameter in optimizer_parameters(self._optimizers):
            if not parameter.requires_grad or not local_tensor(parameter).numel():
                continue
            values = local_tensor(parameter).detach().reshape(-1)
            stride = sampling_stride(len(values), MAX_SAMPLED_ELEMENTS)
            sample = values[::stride].to("cpu", copy=True)
            self._samples[parameter] = sample
            if not sample.allclose(previous.get(parameter, sample), atol=1e-7, equal_nan=True):
                num_changed += 1
        return num_changed > max(1, len(self._samples) / 2)


class LocalScheduleCheck:
    """Warns once if the learning rate changes in every step, and differs between the ranks."""

    def __init__(self, optimizer: Optimizer, mean_of_ranks: Callable[[str, float], float]):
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
        follows_schedule = self._consecutive_changes >= MIN_SCHEDULE_STEPS
        self._is_publishing |= follows_schedule
        if not self._is_publishing:
            return
        mean = self._mean_of_ranks("lasgd/lr", lr)
        if follows_schedule and abs(lr - mean) > MAX_LR_DIFFERENCE * self._max_lr:
            self._consecutive_differences += 1
        else:
            self._consecutive_differences = 0

        if self._consecutive_differences == WARN_AFTER_DIFFERENCES:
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
        """Registers a hook on `model`. If it sees the first batch, it calls `begin`."""
        self._counters = counters
        self._begin = begin
        self._is_compared = False
        self._needs_batch = True
        self._handle = register_input_hook(model, self._observe_inputs)

    def observe(self, batch: Any) -> None:
        """Hashes `batch` if it is the first one, and ignores later batches."""
        if not self._needs_batch:
            return
        self._counters.record_first_batch(_hash_batch(batch))
        # If the batch has no tensors, the hook stays, and hashes the model's inputs instead.
        if self._counters.first_batch:
            self.close()

    def compare(self, members: Sequence[int], table: np.ndarray) -> None:
        """Warns once if the `members`' `table` has equal first-batch hashes for several ranks.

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

    def _observe_inputs(self, inputs: Any) -> None:
        if self._needs_batch:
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
