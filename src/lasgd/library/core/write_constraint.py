"""Preserves masks and clamps between a rank's last step and the final average.

A rank whose loop has ended still receives corrections from the others, but its script no longer
masks or clamps. Without these constraints, the final model would have small values where every rank
has a zero, and values just outside the range to which every rank clamps.
"""

from __future__ import annotations

import math

from torch import Tensor


class WriteConstraint:
    """The zeros and the bounds of some rows of a parameter that the script writes in every step."""

    def __init__(self, parameter: Tensor, rows: Tensor):
        """Reads the bounds from the whole `parameter`, and the zeros from a copy of its `rows`.

        Synchronizes.
        """
        self._is_zero = rows == 0
        self._lower = _shared_value(parameter, parameter.amin(), default=-math.inf)
        self._upper = _shared_value(parameter, parameter.amax(), default=math.inf)

    def apply(self, rows: Tensor) -> None:
        """Masks and clamps corrected `rows` in place."""
        rows.clamp_(self._lower, self._upper)
        rows.masked_fill_(self._is_zero, 0.0)


def _shared_value(parameter: Tensor, extreme: Tensor, default: float) -> float:
    """Returns `extreme` if it is the bound of a clamp, and otherwise `default`."""
    # Training alone hardly ever gives two elements exactly the same extreme value.
    if (parameter == extreme).sum() > 1:
        return extreme.item()
    return default
