"""The length of a run, in samples or in seconds."""

from __future__ import annotations

import math
from dataclasses import dataclass

from lasgd.library.common.errors import ConfigurationError

UNLIMITED_SAMPLES = 10**15
"""The budget of a run whose end only its program knows."""


@dataclass(frozen=True)
class RunBudget:
    """Either `samples`, summed over all ranks, or `seconds`. The other one is None."""

    samples: int | None
    seconds: float | None

    def __post_init__(self) -> None:
        if (self.samples is None) == (self.seconds is None):
            raise ConfigurationError(
                "the budget is either a number of samples or one of seconds; give one of the two"
            )

    @property
    def is_unlimited(self) -> bool:
        """Whether only the program knows when the run ends."""
        return self.samples == UNLIMITED_SAMPLES

    def used(self, samples: int, elapsed_s: float) -> float:
        """Returns the fraction of the budget that has been used, which may exceed 1."""
        if self.samples is not None:
            return samples / self.samples
        assert self.seconds is not None
        return elapsed_s / self.seconds

    def remaining_s(self, samples: int, elapsed_s: float, samples_per_s: float) -> float:
        """Returns the expected seconds until the budget is used."""
        if self.seconds is not None:
            return self.seconds - elapsed_s
        assert self.samples is not None
        if not samples_per_s:
            return math.inf
        return (self.samples - samples) / samples_per_s

    def completed_intervals(self, samples: int, elapsed_s: float, intervals: int) -> int:
        """Returns how many of the budget's equal `intervals` are complete, except the last one."""
        if self.samples is not None:
            completed = samples * intervals // self.samples
        else:
            completed = int(intervals * self.used(samples, elapsed_s))
        return min(max(intervals - 1, 0), completed)
