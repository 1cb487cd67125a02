"""Detects mistakes in a training script: local schedules and unsharded data."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.library.common.errors import format_ranks
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.status_header import RankMetricField
from lasgd.library.runtime.optimizer.optimizer_hooks import CopySafeHook


class LocalScheduleCheck:
    """Warns once if the learning rate changes in every local step and stays different from that of the other ranks."""

    MIN_STEPS = 10
    # from the mean of all ranks, relative to the largest learning rate so far
    MAX_DIFFERENCE = 0.05

    def __init__(self, optimizer: Optimizer, mean_of_ranks: Callable[[str, float], float]):
        self._is_enabled = True
        self._is_reported = False
        self._optimizer = optimizer
        self._mean_of_ranks = mean_of_ranks
        self._lr = self._max_lr = 0.0
        self._changes = self._differences = 0  # in consecutive steps

    def step_done(self) -> None:
        """Observes the learning rate of a step."""
        lr = self._optimizer.param_groups[0].get("lr")
        if not self._is_enabled or not isinstance(lr, float):
            return
        self._changes = 0 if lr == self._lr else self._changes + 1
        self._lr, self._max_lr = lr, max(lr, self._max_lr)
        # from then on always, or the others see an old value
        self._is_reported |= self._changes >= self.MIN_STEPS
        mean = self._mean_of_ranks("lasgd/lr", lr) if self._is_reported else lr
        differs = (
            self._changes >= self.MIN_STEPS and abs(lr - mean) > self.MAX_DIFFERENCE * self._max_lr
        )
        self._differences = self._differences + 1 if differs else 0
        if self._differences == 2 * self.MIN_STEPS:
            self._is_enabled = False
            warnings.warn(
                f"the learning rate is {lr:.3g} on this rank and {mean:.3g} on average. A "
                "scheduler that is stepped after every local step runs ahead on fast ranks. Follow "
                "the progress of all ranks instead: `while scheduler.last_epoch < total_steps * "
                "averaging.progress: scheduler.step()`",
                stacklevel=2,
            )


HASHED_ELEMENTS = 4096
"""The approximate number of elements of each tensor that enter a batch's hash."""


class DuplicateBatchDetector:
    """Warns if another rank starts with the same batch, which usually means that the data is not sharded.

    Each rank hashes the first batch of `Averaging.batches`, or else the model's first inputs, into
    its status report.
    """

    def __init__(self, model: nn.Module, counters: RankCounters, begin: Callable[[], None]):
        """Registers a forward pre-hook on `model`, which calls `begin` before the first training forward pass."""
        self._counters = counters
        self._begin = begin
        self._is_compared = False
        self._watch(model, _warn_of_duplicates)

    def restart(self, model: nn.Module, report: Callable[[list[int]], None]) -> None:
        """Hashes the next inputs of `model` instead, and calls `report` with the ranks that have the same ones."""
        self.close()
        self._watch(model, report)

    def _watch(self, model: nn.Module, report: Callable[[list[int]], None]) -> None:
        self._needs_batch = True
        self._report = report
        self._handle = model.register_forward_pre_hook(
            CopySafeHook(self._observe_inputs), with_kwargs=True
        )

    def observe(self, batch: Any) -> None:
        """Hashes `batch` if it is the first one, and ignores later batches."""
        if self._needs_batch:
            self._counters.first_batch = _hash_batch(batch)
            # no tensors: fall back to the model's inputs
            self._needs_batch = not self._counters.first_batch
            if not self._needs_batch:
                self.close()

    def compare(self, table: np.ndarray) -> None:
        """Warns once if the status `table` has equal first-batch hashes for several ranks.

        Called after every step.
        """
        if self._is_compared:
            return
        hashes = table[:, RankMetricField.FIRST_BATCH].tolist()
        duplicates = [
            rank for rank, value in enumerate(hashes) if value and hashes.count(value) > 1
        ]
        # a slow rank reports its hash late
        self._is_compared = bool(duplicates) or (bool(hashes) and all(hashes))
        if duplicates:
            self._report(duplicates)

    def close(self) -> None:
        """Removes the forward hook. It is safe to call this more than once."""
        self._needs_batch = False
        self._handle.remove()

    def _observe_inputs(
        self, model: nn.Module, inputs: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        if torch.compiler.is_compiling():
            return  # torch.compile would trace the hook
        if model.training and torch.is_grad_enabled() and self._needs_batch:
            self.observe((inputs, kwargs))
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
    """Returns a 48-bit hash of the tensors in `batch` that is reproducible across ranks, or 0 if there are none."""
    try:
        samples = tuple(
            tuple(_subsample(tensor)) for tensor in batch_tensors(batch) if tensor.numel()
        )
    except Exception:
        # tensors without data, as under torch.func; this check must never break training
        return 0
    return hash(samples) % 2**48 if samples else 0


def _subsample(tensor: Tensor) -> list[Any]:
    return tensor.detach().reshape(-1)[:: tensor.numel() // HASHED_ELEMENTS + 1].tolist()


def batch_tensors(batch: Any) -> Iterator[Tensor]:
    """Yields the tensors in a nested batch."""
    if isinstance(batch, Tensor):
        yield batch
    elif isinstance(batch, Mapping):
        yield from batch_tensors(list(batch.values()))
    elif isinstance(batch, list | tuple):
        for item in batch:
            yield from batch_tensors(item)
