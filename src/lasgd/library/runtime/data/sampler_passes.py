"""Evaluates any pass of a sampler, in any order, with the same result on all ranks."""

from __future__ import annotations

import contextlib
import copy
import math
from collections import deque
from collections.abc import Callable, Iterator
from numbers import Integral, Number
from typing import Any

import numpy as np
from torch import Tensor

from lasgd.library.common.errors import DataError
from lasgd.library.runtime.data.random_state import seeded_random_state, use_random_state
from lasgd.library.runtime.data.sampler_tree import (
    copy_attribute,
    copy_for_pass,
    is_sampler_list,
    nested_samplers,
)

State = dict[tuple[int, str], Any]
"""Attributes, by the position of their sampler in `nested_samplers` and by their name."""

Changes = dict[tuple[int, str], tuple[Any, Any]]
"""The attributes that iterating has changed, each with its value in the original sampler and its
latest one."""

_STATE_TYPES = (int, float, list, tuple, deque, set, dict, Tensor, np.ndarray)

KEPT_STATES = 4
"""Ranks return only to recent passes. An older one is evaluated again, from the first pass on."""

COMPARED_ITEMS = 1000
"""How many of the first indices or batches show whether a pass can be repeated."""


class SamplerPasses:
    """Iterates over copies of a sampler, and carries what that changes from one pass to the next.

    A sampler without `set_epoch` may count its own epochs, remember an offset, or prepare the order
    of the next pass. Every earlier pass of such a sampler is evaluated once. Any other sampler is
    evaluated only for its first pass and for the requested ones.
    """

    def __init__(self, source: Callable[[], tuple[Any, Any]], seed: int):
        """`source` returns the sampler and its dataset, which this object does not keep alive."""
        self._source = source
        self._seed = seed
        self._states: dict[int, Changes] = {0: {}}  # at the start of a pass
        self._steady_pass = math.inf  # the first one that leaves the attributes as they were

    def items(self, number: int) -> list[Any]:
        """Returns what the sampler yields in pass `number`. It borrows the global random state."""
        # The state at the start of a pass is known only after the pass before it has run.
        known = self._latest_known(number)
        while known < min(number, self._steady_pass):
            self._evaluate(known)
            known = self._latest_known(number)
        return self._evaluate(number)

    def check_repeatable(self, first_pass: list[Any]) -> None:
        """Raises DataError unless another evaluation of pass 0 yields `first_pass` again.

        Otherwise the order of a pass would depend on which passes a rank has evaluated before, and
        ranks that join, resume or skip a pass would omit some samples and repeat others.
        """
        repeated = self._evaluate(0)
        if _indices(repeated[:COMPARED_ITEMS]) != _indices(first_pass[:COMPARED_ITEMS]):
            sampler, _ = self._source()
            raise DataError(
                f"{type(sampler).__name__} yields another order each time that the same pass "
                "is evaluated, so the ranks cannot divide its samples. Keep its index lists and "
                "random number generators in attributes of the sampler itself, or derive its order "
                "from the argument of set_epoch"
            )

    def _latest_known(self, number: int) -> int:
        return max(known for known in self._states if known <= number)

    def _evaluate(self, number: int) -> list[Any]:
        state = self._states[self._latest_known(number)]
        with self._copy(number, state) as samplers:
            items = [_copy_batch(item) for item in samplers[0]]
        if number >= self._steady_pass or number + 1 in self._states:
            return items

        with self._copy(number, {}) as unused:
            original = _read_state(unused)
        before = original | _carried_values(state, original)
        changes: Changes = {}
        for key, value in _read_state(samplers).items():
            if not _is_equal(before.get(key), value):
                changes[key] = original.get(key), value
        if changes:
            self._states[number + 1] = state | changes
            if number >= KEPT_STATES:  # that of the first pass always stays
                self._states.pop(number + 1 - KEPT_STATES, None)
        else:
            self._steady_pass = number
        return items

    @contextlib.contextmanager
    def _copy(self, number: int, state: Changes) -> Iterator[list[Any]]:
        """Provides copies of the `nested_samplers` at the start of a pass, and its random state."""
        original, dataset = self._source()
        seed = (self._seed + number) % 2**63
        with use_random_state(seeded_random_state(seed)):
            sampler = copy_for_pass(original, dataset, number, seed)
            samplers = nested_samplers(sampler)
            for (position, name), value in _carried_values(state, _read_state(samplers)).items():
                vars(samplers[position])[name] = copy_attribute(value, dataset, number, seed)
            yield samplers


def _carried_values(changes: Changes, original: State) -> State:
    """Returns the latest values, except of attributes that the script has set since."""
    carried: State = {}
    for key, (initial, latest) in changes.items():
        if _is_equal(initial, original.get(key)):
            carried[key] = latest
    return carried


def _read_state(samplers: list[Any]) -> State:
    state: State = {}
    for position, sampler in enumerate(samplers):
        if hasattr(sampler, "set_epoch"):
            continue  # `copy_for_pass` tells it the pass
        for name, value in getattr(sampler, "__dict__", {}).items():
            if isinstance(value, _STATE_TYPES) and not is_sampler_list(value):
                state[position, name] = value
    return state


def _is_equal(first: Any, second: Any) -> bool:
    """Compares the numbers in two attributes. Other objects, such as generators, count as equal."""
    if first is second:
        return True
    if type(first) is not type(second):
        return False
    if isinstance(first, Tensor | np.ndarray):
        return first.shape == second.shape and bool((first == second).all())
    if isinstance(first, dict):
        return _is_equal(list(first.items()), list(second.items()))
    if isinstance(first, list | tuple | deque):
        return len(first) == len(second) and all(map(_is_equal, first, second))
    return not isinstance(first, Number | str | set) or bool(first == second)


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
