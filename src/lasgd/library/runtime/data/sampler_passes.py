"""Evaluates any pass of a sampler, in any order, with the same result on all ranks."""

from __future__ import annotations

import copy
from typing import Any

import numpy as np
from torch import Tensor

from lasgd.library.runtime.data.random_state import seeded_random_state, use_random_state
from lasgd.library.runtime.data.sampler_tree import copy_for_pass, nested_samplers

Counters = dict[tuple[int, str], int | float]
"""Numeric attributes, by the position of their sampler in `nested_samplers` and by their name."""


class SamplerPasses:
    """Iterates over copies of a sampler, and carries over the numbers that it counts from one pass to the next.

    A sampler without `set_epoch` may count its own epochs, or remember an offset. Every earlier
    pass of such a sampler is evaluated once. Any other sampler is evaluated only for its first pass
    and for the requested ones.
    """

    def __init__(self, sampler: Any, dataset: Any, seed: int):
        self._sampler = sampler
        self._dataset = dataset
        self._seed = seed
        self._counters: list[Counters] = [{}]  # at the start of each pass
        self._is_counting = True  # until a pass leaves the counters as they were

    def items(self, number: int) -> list[Any]:
        """Returns what the sampler yields in pass `number`. It borrows the global random state."""
        while self._is_counting and len(self._counters) <= number:
            self._evaluate(len(self._counters) - 1)
        return self._evaluate(number)

    def _evaluate(self, number: int) -> list[Any]:
        seed = self._seed + number
        latest = len(self._counters) - 1
        counters = self._counters[min(number, latest)]
        with use_random_state(seeded_random_state(seed)):
            samplers = nested_samplers(copy_for_pass(self._sampler, self._dataset, number, seed))
            for (position, name), value in counters.items():
                vars(samplers[position])[name] = value
            before = _numbers(samplers)
            items = [_copy_batch(item) for item in samplers[0]]
        if self._is_counting and number == latest:
            changed = {
                key: value for key, value in _numbers(samplers).items() if before.get(key) != value
            }
            self._is_counting = bool(changed)
            self._counters.append(counters | changed)
        return items


def _numbers(samplers: list[Any]) -> Counters:
    return {
        (position, name): value
        for position, sampler in enumerate(samplers)
        if not hasattr(sampler, "set_epoch")
        for name, value in getattr(sampler, "__dict__", {}).items()
        if isinstance(value, int | float)
    }


def _copy_batch(item: Any) -> Any:
    """Copies a mutable batch of indices, because a sampler may clear and refill it after yielding it."""
    if isinstance(item, Tensor):
        return item.clone()
    return copy.copy(item) if isinstance(item, list | np.ndarray) else item
