"""Evaluates any pass of a sampler, in any order, with the same result on all ranks."""

from __future__ import annotations

import copy
from numbers import Integral
from typing import Any

import numpy as np
from torch import Tensor

from lasgd.library.common.errors import DataError
from lasgd.library.runtime.data.random_state import seeded_random_state, use_random_state
from lasgd.library.runtime.data.sampler_tree import copy_for_pass, nested_samplers

Counters = dict[tuple[int, str], int | float]
"""Numeric attributes, by the position of their sampler in `nested_samplers` and by their name."""

COMPARED_ITEMS = 1000
"""How many of the first indices or batches show whether a pass can be repeated."""


class SamplerPasses:
    """Iterates over copies of a sampler, and carries its counters from one pass to the next.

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
        # The counters at the start of a pass are known only after the pass before it has run.
        while self._is_counting and len(self._counters) <= number:
            self._evaluate(len(self._counters) - 1)
        return self._evaluate(number)

    def check_repeatable(self, first_pass: list[Any]) -> None:
        """Raises DataError unless another evaluation of pass 0 yields `first_pass` again.

        Otherwise the order of a pass would depend on which passes a rank has evaluated before, and
        ranks that join, resume or skip a pass would omit some samples and repeat others.
        """
        repeated = self._evaluate(0)
        if _indices(repeated[:COMPARED_ITEMS]) != _indices(first_pass[:COMPARED_ITEMS]):
            raise DataError(
                f"{type(self._sampler).__name__} yields another order each time that the same pass "
                "is evaluated, so the ranks cannot divide its samples. Keep its index lists and "
                "random number generators in attributes of the sampler itself, or derive its order "
                "from the argument of set_epoch"
            )

    def _evaluate(self, number: int) -> list[Any]:
        seed = self._seed + number
        latest = len(self._counters) - 1
        counters = self._counters[min(number, latest)]
        with use_random_state(seeded_random_state(seed)):
            sampler = copy_for_pass(self._sampler, self._dataset, number, seed)
            samplers = nested_samplers(sampler)
            for (position, name), value in counters.items():
                vars(samplers[position])[name] = value
            before = _read_counters(samplers)
            items = [_copy_batch(item) for item in sampler]

        if self._is_counting and number == latest:
            after = _read_counters(samplers)
            changed = {key: value for key, value in after.items() if before.get(key) != value}
            self._is_counting = bool(changed)
            self._counters.append(counters | changed)
        return items


def _read_counters(samplers: list[Any]) -> Counters:
    counters: Counters = {}
    for position, sampler in enumerate(samplers):
        if hasattr(sampler, "set_epoch"):
            continue  # `copy_for_pass` tells it the pass
        for name, value in getattr(sampler, "__dict__", {}).items():
            if isinstance(value, int | float):
                counters[position, name] = value
    return counters


def _copy_batch(item: Any) -> Any:
    """Copies a mutable batch of indices, which a sampler may clear and refill after yielding it."""
    if isinstance(item, Tensor):
        return item.clone()
    if isinstance(item, list | np.ndarray):
        return copy.copy(item)
    return item


def _indices(item: Any) -> Any:
    """Returns the integers in `item` as nested lists. Other keys may not be comparable."""
    if hasattr(item, "tolist"):
        return item.tolist()
    if isinstance(item, list | tuple | range):
        return [_indices(element) for element in item]
    if isinstance(item, Integral):
        return item
    return None
