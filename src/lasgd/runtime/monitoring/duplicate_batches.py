"""Notices ranks that begin with the same batch, because together they learn no more than one of them.

Each rank's header has a number that stands for its first batch (`StatsColumn.FIRST_BATCH`). It is made from what
`Averaging.batches` gives out, or else from the inputs of the model's first forward pass.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from lasgd.core.counters import RankCounters
from lasgd.core.header import StatsColumn
from lasgd.errors import format_ranks
from lasgd.runtime.lifecycle.optimizer_hooks import ModelHook

SAMPLED = 4096
"""Of each tensor, about as many elements are compared."""


class DuplicateBatchDetector:
    """The batch that this rank begins with. Used by the training thread."""

    def __init__(self, model: nn.Module, counters: RankCounters, begin: Callable[[], None]):
        """`begin` is called before the first forward pass of the training."""
        self._counters, self._begin = counters, begin
        self._is_awaited, self._is_compared = True, False
        self._handle = model.register_forward_pre_hook(ModelHook(self._see_inputs), with_kwargs=True)

    def observe(self, batch: Any) -> None:
        """Takes the first batch, and nothing of later ones."""
        if self._is_awaited:
            self._counters.first_batch = _number_for(batch)
            self._is_awaited = not self._counters.first_batch  # without a tensor in it, the model's inputs will tell
            if not self._is_awaited:
                self.close()

    def compare(self, told: np.ndarray) -> None:
        """Called at every step boundary, with what all ranks have `told` in the latest round (world_size, columns).

        After the first round, warns if another rank has begun with the same batch.
        """
        if self._is_compared:
            return
        numbers = told[:, StatsColumn.FIRST_BATCH].tolist()
        if any(numbers):
            self._is_compared = True
            if equal := [rank for rank, number in enumerate(numbers) if number and numbers.count(number) > 1]:
                warnings.warn(
                    f"{format_ranks(equal)} have begun with the same batch. If that goes on, they learn no more "
                    "together than one alone. Let every rank draw other data: shuffle=True without a generator of your "
                    "own, a DistributedSampler, or for an IterableDataset each world_size-th sample from "
                    "averaging.rank on",
                    stacklevel=2,
                )

    def close(self) -> None:
        """Looks no longer. May be called twice."""
        self._is_awaited = False
        self._handle.remove()

    def _see_inputs(self, model: nn.Module, inputs: tuple[Any, ...], named: dict[str, Any]) -> None:
        if torch.compiler.is_compiling():
            return  # hooks become part of what is compiled
        if model.training and torch.is_grad_enabled() and self._is_awaited:
            self.observe((inputs, named))
            self.close()
            self._begin()


def _number_for(batch: Any) -> int:
    """A whole number below 2^48 that stands for the tensors in a batch, equal on all ranks; 0 if there are none."""
    try:
        found = tuple(tuple(_some_of(tensor)) for tensor in _tensors(batch) if tensor.numel())
    except Exception:  # tensors without values, as under torch.func; a check must not end a training that works
        return 0
    return hash(found) % 2**48 if found else 0


def _some_of(tensor: Tensor) -> list[Any]:
    return tensor.detach().reshape(-1)[:: tensor.numel() // SAMPLED + 1].tolist()


def _tensors(batch: Any) -> Iterator[Tensor]:
    if isinstance(batch, Tensor):
        yield batch
    elif isinstance(batch, Mapping):
        yield from _tensors(list(batch.values()))
    elif isinstance(batch, list | tuple):
        for part in batch:
            yield from _tensors(part)
