"""Estimates how often a parameter has a gradient, as an expert or a task's head may lack one."""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Iterable, Sequence

from torch import Tensor

RECENT_GRADIENTS = 7
"""The number of recent intervals between a parameter's gradients that the estimate uses."""


class GradientCounter:
    """Tracks the parameters that have lacked a gradient in some step."""

    def __init__(self) -> None:
        self.probabilities: dict[int, float] = {}
        """The probability of a gradient in a step, by the id of a parameter that has lacked one."""
        # The recent numbers of steps between a parameter's gradients. The last is still growing.
        self._intervals: dict[int, deque[int]] = {}

    def count(self, parameters: Iterable[Tensor]) -> None:
        """Counts a step of these parameters."""
        for parameter in parameters:
            key = id(parameter)
            if parameter.grad is not None:
                if key in self._intervals:
                    self.probabilities[key] = _probability(self._intervals[key])
                    self._intervals[key].append(1)
            elif parameter.requires_grad:
                intervals = self._intervals.setdefault(key, deque([1], RECENT_GRADIENTS))
                intervals[-1] += 1
                # No interval is complete yet, but the next gradient needs an estimate too.
                if len(intervals) == 1:
                    self.probabilities[key] = _probability(intervals)


def _probability(intervals: Sequence[int]) -> float:
    # Equal intervals are a schedule that all ranks follow. Under DDP, either all ranks would have a
    # gradient or none, as for an ordinary parameter.
    if len(intervals) > 1 and len(set(intervals)) == 1:
        return 1.0
    median = statistics.median_low(intervals)
    if median == 1:
        return 1.0
    # The intervals are geometrically distributed, so (1 - probability) ** median = 1/2. Each
    # distinct result needs a parameter group of its own, and rounding keeps them few.
    return max(0.01, round(1 - 0.5 ** (1 / median), 2))
