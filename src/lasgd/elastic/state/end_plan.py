"""Decides when and why a run ends, and how its replicas become equal.

`RunBudget` is the length of the run, in samples or in seconds. `EndPlan`, a part of
`SharedRunState`, holds the decision.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any

import numpy as np

from lasgd.averaging.interface.rank_counters import RankRequestFlags
from lasgd.averaging.interface.status import RankStatusField, has_health, has_mean, is_requested
from lasgd.averaging.model.health import Health
from lasgd.errors import ConfigurationError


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


class EndReason(Enum):
    """The reason why a training run ended."""

    SAMPLES = "the budget of samples or seconds is reached"
    LEFT = "every rank has left"
    STOP = "a rank requested an early stop"
    DIVERGED = "every rank holds NaN or Inf"
    DEPARTED = "this rank has left, and the others continue"
    EARLY = "a rank requested an early stop with a final average"


class EndPlan:
    """Whether and why the run has ended, and which final average follows."""

    def __init__(self) -> None:
        self.reason: EndReason | None = None
        """Why the run has ended, or None while it continues."""
        self.uses_latest_mean = False
        """Whether the latest mean replaces the exact final average."""

    @property
    def has_final_average(self) -> bool:
        """Whether the run has ended in a way after which all ranks compute the final average."""
        return self.reason in (EndReason.SAMPLES, EndReason.LEFT, EndReason.EARLY)

    def decide(self, table: np.ndarray, is_budget_used: bool) -> None:
        """Ends the run if a round's status `table` calls for it."""
        # The samples of a returning rank count already, but the final average would leave its
        # progress out.
        awaits_progress = has_health(table, Health.RETURNING)

        # Every branch sets `reason` last, because other threads act as soon as they see it.
        if _is_model_lost(table):
            self.reason = EndReason.DIVERGED
        elif is_requested(table, RankRequestFlags.END):
            self.reason = EndReason.STOP
        elif is_budget_used and not awaits_progress:
            self.reason = EndReason.SAMPLES
        elif is_requested(table, RankRequestFlags.FINISH) and not awaits_progress:
            self.reason = EndReason.EARLY
        elif _have_all_finished(table) and not awaits_progress:
            self.reason = EndReason.LEFT

    def limit_final_average(self, exact_average_s: float, elapsed_s: float) -> None:
        """Replaces the exact final average with the latest mean if it would take too long."""
        self.uses_latest_mean = exact_average_s > max(MIN_END_S, END_SHARE * elapsed_s)

    def require_exact_average(self) -> None:
        """Makes the run end with the exact final average, and not with the latest mean."""
        self.uses_latest_mean = False

    def state_dict(self) -> dict[str, Any]:
        """Returns this part's entries of a `RunStateDict`."""
        # `uses_latest_mean` is left out, because the membership change that follows resets it.
        return {"end": None if self.reason is None else self.reason.name}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads this part's entries of a `RunStateDict`."""
        self.reason = EndReason[state["end"]] if state["end"] else None


def _is_model_lost(table: np.ndarray) -> bool:
    # Diverged and returning ranks contribute nothing, but their weights are still finite.
    is_usable = has_health(table, Health.DIVERGED, Health.WRITTEN, Health.RETURNING)
    return not has_mean(table) and not is_usable


def _have_all_finished(table: np.ndarray) -> bool:
    # Preempted ranks depart instead of finishing the run, even the last rank, so that the run can
    # be resumed.
    have_all_left = bool(table[:, RankStatusField.LEFT].all())
    return have_all_left and not is_requested(table, RankRequestFlags.LEAVING)
