"""Decides when evaluations become due. It is a part of `SharedRunState`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from lasgd.library.core.run_state.run_budget import RunBudget


class Milestones:
    """Numbers the evaluations of a run. A rank evaluates when it sees that the number has grown."""

    def __init__(self, budget: RunBudget, evaluations: int):
        """`SharedRunState` describes the arguments."""
        self.evaluation = 0
        """The number of the newest evaluation that is due; 0 before the first."""
        self._budget = budget
        self._evaluations = evaluations

    def update(self, samples: int, elapsed_s: float) -> None:
        """Makes the evaluation due that the run has reached, if any."""
        reached = self._budget.completed_intervals(samples, elapsed_s, self._evaluations)
        self.evaluation = max(self.evaluation, reached)

    def seconds_to_next(self, samples: int, elapsed_s: float, samples_per_s: float) -> float:
        """Returns the expected seconds until the next evaluation, or the end."""
        budget = self._budget
        remaining = math.inf  # as a fraction of the budget
        for intervals in (1, self._evaluations):
            if intervals:
                used = budget.used(samples, elapsed_s, intervals)
                remaining = min(remaining, (math.floor(used) + 1 - used) / intervals)

        if budget.samples is None:
            assert budget.seconds is not None
            return remaining * budget.seconds
        if not samples_per_s:
            return math.inf
        return remaining * budget.samples / samples_per_s

    def state_dict(self) -> dict[str, Any]:
        """Returns this part's entries of a `RunStateDict`."""
        return {"evaluation": self.evaluation}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads this part's entries of a `RunStateDict`."""
        self.evaluation = state["evaluation"]
