"""The budget of a run, and the decisions on when it ends and how its replicas become equal."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from lasgd.averaging.agreement.run_state import EndReason
from lasgd.averaging.interface.status import (
    Health,
    RankRequestFlags,
    RankStatusField,
    has_health,
    is_requested,
)
from lasgd.errors import ConfigurationError, format_count


@dataclass(frozen=True)
class RunBudget:
    """The length of a run: `samples`, summed over all ranks, or `seconds`. One of them is None."""

    samples: int | None
    seconds: float | None

    def __post_init__(self) -> None:
        if (self.samples is None) == (self.seconds is None):
            raise ConfigurationError(
                "the budget is either a number of samples or one of seconds; give one of the two"
            )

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
        """Returns how many of the budget's equal `intervals` are complete, excluding the last."""
        if self.samples is not None:
            completed = samples * intervals // self.samples
        else:
            completed = int(intervals * self.used(samples, elapsed_s))
        return min(max(intervals - 1, 0), completed)


END_SHARE = 0.04
MIN_END_S = 2.0
"""After sparse rounds, an exact final average may take END_SHARE of the run's duration, and always
MIN_END_S seconds. If it would take longer, the run ends with the latest mean."""


def decide_end(table: np.ndarray, is_budget_used: bool) -> EndReason | None:
    """Returns why the run ends after the round of this status `table`, or None."""
    if is_requested(table, RankRequestFlags.END):
        return EndReason.STOP
    # The samples of a returning rank count already, but the final average would leave its progress
    # out.
    if has_health(table, Health.RETURNING):
        return None
    if is_budget_used:
        return EndReason.SAMPLES
    if is_requested(table, RankRequestFlags.FINISH):
        return EndReason.EARLY
    return EndReason.LEFT if _have_all_finished(table) else None


def is_too_slow(exact_average_s: float, elapsed_s: float) -> bool:
    """Returns whether the latest mean should replace an exact final average of this duration."""
    return exact_average_s > max(MIN_END_S, END_SHARE * elapsed_s)


def _have_all_finished(table: np.ndarray) -> bool:
    # Preempted ranks depart instead of finishing the run, even the last rank, so that the run can
    # be resumed.
    have_all_left = bool(table[:, RankStatusField.LEFT].all())
    return have_all_left and not is_requested(table, RankRequestFlags.LEAVING)


def check_budget(subject: str, samples: int, world_size: int, batch_size: int) -> None:
    """Raises ConfigurationError if `samples` is less than one batch per rank.

    The message starts with `subject`.
    """
    minimum = world_size * batch_size
    if samples < minimum:
        raise ConfigurationError(
            f"{subject} is less than one batch on every rank: {format_count(world_size, 'rank')} "
            f"times a batch of {batch_size} need at least {minimum:,}."
        )
