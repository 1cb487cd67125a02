"""Evaluates any pass of a sampler, in any order, with the same result on all ranks."""

from __future__ import annotations

import copy
from collections.abc import Callable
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

    A sampler may also prepare the order of its next pass, so that every new copy yields the first
    one. A single copy then runs through all passes, as the sampler would in a DataLoader. That is
    not done otherwise, because such a copy misses what the script changes between two epochs.
    """

    def __init__(self, source: Callable[[], tuple[Any, Any]], seed: int):
        """`source` returns the sampler and its dataset, which this object does not keep alive."""
        self._source = source
        self._seed = seed
        self._counters: list[Counters] = [{}]  # at the start of each pass
        self._is_counting = True  # until a pass leaves the counters as they were
        self._first_summary: Any = None
        self._may_prepare_order = True
        self._continued: Any = None  # the copy that runs through all passes
        self._continued_passes = 0

    def items(self, number: int) -> list[Any]:
        """Returns what the sampler yields in pass `number`. It borrows the global random state."""
        # The counters at the start of a pass are known only after the pass before it has run.
        while self._is_counting and len(self._counters) <= number:
            self._evaluate(len(self._counters) - 1)
        items = self._evaluate(number)
        if number and self._may_prepare_order and _summarize(items) == self._first_summary:
            return self._continue_to(number) or items
        return items

    def check_repeatable(self, first_pass: list[Any]) -> None:
        """Raises DataError unless another evaluation of pass 0 yields `first_pass` again.

        Otherwise the order of a pass would depend on which passes a rank has evaluated before, and
        ranks that join, resume or skip a pass would omit some samples and repeat others.
        """
        repeated = self._evaluate(0)
        if _summarize(repeated) != _summarize(first_pass):
            sampler, _ = self._source()
            raise DataError(
                f"{type(sampler).__name__} yields another order each time that the same pass "
                "is evaluated, so the ranks cannot divide its samples. Keep its index lists and "
                "random number generators in attributes of the sampler itself, or derive its order "
                "from the argument of set_epoch"
            )

    def _continue_to(self, number: int) -> list[Any]:
        """Returns pass `number` of the continued copy, or nothing if that does not advance."""
        if self._continued is None or self._continued_passes > number:
            with use_random_state(seeded_random_state(self._seed_of(0))):
                self._continued = copy_for_pass(*self._source(), 0, self._seed_of(0))
            self._continued_passes = 0
        items = []
        for current in range(self._continued_passes, number + 1):
            with use_random_state(seeded_random_state(self._seed_of(current))):
                items = [_copy_batch(item) for item in self._continued]
            # Its order may be fixed, or it may be used up until the script refills it.
            if current == 1 and (not items or _summarize(items) == self._first_summary):
                self._may_prepare_order = False
                self._continued = None
                return []
        self._continued_passes = number + 1
        return items

    def _seed_of(self, number: int) -> int:
        return (self._seed + number) % 2**63

    def _evaluate(self, number: int) -> list[Any]:
        seed = self._seed_of(number)
        latest = len(self._counters) - 1
        counters = self._counters[min(number, latest)]
        with use_random_state(seeded_random_state(seed)):
            sampler = copy_for_pass(*self._source(), number, seed)
            samplers = nested_samplers(sampler)
            for (position, name), value in counters.items():
                vars(samplers[position])[name] = value
            before = _read_counters(samplers)
            items = [_copy_batch(item) for item in sampler]

        if self._first_summary is None:
            self._first_summary = _summarize(items)
            self._may_prepare_order = not any(hasattr(each, "set_epoch") for each in samplers)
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


def _summarize(items: list[Any]) -> tuple[int, Any]:
    return len(items), _indices(items[:COMPARED_ITEMS])


def _indices(item: Any) -> Any:
    """Returns the integers in `item` as nested lists. Other keys may not be comparable."""
    if type(item) is int:  # by far the most common case, for which the tests below are slow
        return item
    if hasattr(item, "tolist"):
        return item.tolist()
    if isinstance(item, list | tuple | range):
        return [_indices(element) for element in item]
    if isinstance(item, Integral):
        return item
    return None
