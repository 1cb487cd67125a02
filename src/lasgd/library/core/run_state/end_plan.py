"""Decides why a run ends, and how its replicas become equal. It is a part of `SharedRunState`."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Any

import numpy as np

from lasgd.library.core.status.rank_counters import RankCounters, RankRequestFlags
from lasgd.library.core.status.replica_health import Health
from lasgd.library.core.status.status_header import RankStatusField
from lasgd.library.core.status.status_table import has_health, has_mean, is_requested

END_SHARE = 0.04
MIN_END_S = 2.0
"""After sparse rounds, an exact final average may take this share of the run's duration, and always
this many seconds. If it would take longer, the run ends with the latest mean."""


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

    def decide_locally(self, counters: RankCounters, is_budget_used: bool) -> None:
        """Replaces `decide` for ranks that never communicate, and know only their `counters`."""
        if counters.has_requested(RankRequestFlags.END):
            self.reason = EndReason.STOP
        elif counters.has_left:
            self.reason = EndReason.LEFT
        elif is_budget_used:
            self.reason = EndReason.SAMPLES
        elif counters.has_requested(RankRequestFlags.FINISH):
            self.reason = EndReason.EARLY

    def limit_final_average(self, exact_average_s: float, elapsed_s: float) -> None:
        """Replaces the exact final average with the latest mean if it would take too long."""
        self.uses_latest_mean = exact_average_s > max(MIN_END_S, END_SHARE * elapsed_s)

    def require_exact_average(self) -> None:
        """Returns to the exact final average."""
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
    # Preempted ranks depart instead of finishing the run, even the last one, so that it can be
    # resumed.
    have_all_left = bool(table[:, RankStatusField.LEFT].all())
    return have_all_left and not is_requested(table, RankRequestFlags.LEAVING)
