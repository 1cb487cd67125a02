"""Judges whether the updates of the mean are as small as the main program's own ones imply.

All ranks of `lasgd run` step with the same hyperparameters on similar data. Their mean therefore
moves no further than one of them, apart from noise. `PeakLimit` finds a single huge update, and
`SustainedLimit` moderately large ones that continue. The verdicts rely on nothing that a helper
reports.
"""

from __future__ import annotations

import math

from torch import Tensor

MAX_PEAK_RATIO = 3.0
PEAK_DECAY = 0.99
"""An update of the mean may be this many times the main program's largest one, which decays by this
factor with each further one."""
MAX_FIRST_UPDATE = 0.1
"""Until the main program has an update, the limit is this fraction of the norm of the weights."""

MAX_SUSTAINED_RATIO = 1.6
SUSTAINED_DECAY = 0.85
MIN_ROUNDS = 4
"""The limit for the ratio of the moving averages, their decay, and the rounds that they need."""
MOMENTUM_FLOOR = 0.1
"""This fraction of the main program's outer momentum counts, in case little else remains."""


class PeakLimit:
    """The largest plausible update of one kind of tensors."""

    def __init__(self) -> None:
        self._largest = 0.0

    def excessive_ratio(self, own: float, update: float, previous: Tensor) -> float:
        """Takes the norms of a round's updates of the main program, and of the `previous` mean.

        Returns 0 if the latter is plausible, and otherwise how many times too large it is.
        """
        if own:
            self._largest = max(own, PEAK_DECAY * self._largest)
        if not update:
            return 0.0
        usual = self._largest or MAX_FIRST_UPDATE * float(previous.norm()) / MAX_PEAK_RATIO
        if not usual or math.isnan(update):
            return math.inf
        return update / usual if update > MAX_PEAK_RATIO * usual else 0.0


class SustainedLimit:
    """Compares moving averages of the updates, on a sample of the parameters."""

    def __init__(self, has_momentum: bool):
        self._has_momentum = has_momentum
        self._previous_updates: dict[object, Tensor] = {}
        self._own = 0.0
        self._mean = 0.0
        self._rounds = 0

    def excessive_ratio(
        self, fragment: object, own: Tensor, update: Tensor, has_stepped: bool
    ) -> float:
        """Takes a round's updates of the main program and of the mean, and owns the latter.

        Returns 0 if they are plausible, and otherwise the ratio of the averages. A round counts
        only if the main program `has_stepped` since the previous one.
        """
        previous = self._previous_updates.get(fragment)
        if self._has_momentum:
            self._previous_updates[fragment] = update
        if not has_stepped or not own.any():
            return 0.0
        # Outer momentum repeats the previous update on all ranks, and would hide their own steps.
        own_size = max(_norm_without(own, previous), MOMENTUM_FLOOR * float(own.norm()))
        self._own = SUSTAINED_DECAY * self._own + own_size
        self._mean = SUSTAINED_DECAY * self._mean + _norm_without(update, previous)
        self._rounds += 1
        if self._rounds >= MIN_ROUNDS and self._mean > MAX_SUSTAINED_RATIO * self._own:
            return self._mean / self._own
        return 0.0


def _norm_without(vector: Tensor, direction: Tensor | None) -> float:
    """Returns the norm of the part of `vector` that is orthogonal to `direction`."""
    if direction is not None and direction.any():
        unit = direction / direction.norm()
        vector = vector - unit * unit.dot(vector)
    return float(vector.norm())
