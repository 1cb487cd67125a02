"""Converts a difference in the final loss into a difference in time."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable
from typing import NamedTuple


class Estimate(NamedTuple):
    """A positive value, or a bound on it."""

    value: float
    relation: str = ""
    """`<` or `>` if the true value is lower or higher."""

    def divided_by(self, divisor: float) -> Estimate:
        """Returns the estimate of `self / divisor`."""
        return Estimate(self.value / divisor, self.relation)

    def inverse(self) -> Estimate:
        """Returns the estimate of `1 / self`."""
        return Estimate(1 / self.value, {"<": ">", ">": "<", "": ""}[self.relation])

    def __str__(self) -> str:
        return f"{self.relation} {self.value:.2f}".strip()


def time_to_reach(loss: float, runs: Iterable[tuple[float, float]]) -> Estimate:
    """Returns the duration of a run that would end with `loss`.

    `runs` has the duration and the final loss of complete runs. The logarithm of the duration is
    interpolated between them, and nothing is extrapolated.
    """
    runs = sorted(runs)
    shortest, first_loss = runs[0]
    if first_loss <= loss:
        return Estimate(shortest, "<" if first_loss < loss else "")
    for (shorter, higher), (longer, lower) in itertools.pairwise(runs):
        if lower <= loss and math.isinf(higher):
            return Estimate(longer, "<")
        if lower <= loss:
            fraction = (higher - loss) / (higher - lower)
            return Estimate(shorter * (longer / shorter) ** fraction)
    longest, _ = runs[-1]
    return Estimate(longest, ">")
