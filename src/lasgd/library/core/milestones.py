"""Decides when checkpoints and evaluations become due. It is a part of `SharedRunState`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from lasgd.library.core.run_budget import RunBudget

FIRST_CHECKPOINT_S = 15.0
"""The seconds until the first time-based checkpoint. The interval then doubles up to
`checkpoint_every_s`."""


class Milestones:
    """Numbers the checkpoints and evaluations of a run as they become due.

    It saves and evaluates nothing itself. A rank acts when it sees that a number has grown.
    """

    def __init__(
        self, budget: RunBudget, checkpoints: int, evaluations: int, checkpoint_every_s: float
    ):
        """`SharedRunState` describes the arguments."""
        self.checkpoint = 0
        """The number of the newest checkpoint that is due; 0 before the first."""
        self.durable_checkpoint = 0
        """Every rank has this checkpoint or a newer one on disk, free of NaN and Inf."""
        self.evaluation = 0
        """The number of the newest evaluation that is due; 0 before the first."""
        self._budget = budget
        self._checkpoints = checkpoints
        self._evaluations = evaluations
        self._passed_checkpoints = 0  # without those that the timer or a stop request has added
        self._checkpoint_every_s = checkpoint_every_s or math.inf
        self._checkpoint_due_s = self._next_checkpoint_s(elapsed_s=0.0)

    def update(self, samples: int, elapsed_s: float) -> None:
        """Makes the checkpoint and the evaluation due that the run has reached, if any."""
        budget = self._budget
        passed = budget.completed_intervals(samples, elapsed_s, self._checkpoints)
        is_timer_due = elapsed_s >= self._checkpoint_due_s and budget.used(samples, elapsed_s) < 1
        # Stop requests and the timer add checkpoints too, so `checkpoint` can exceed `passed`.
        if passed > self._passed_checkpoints or is_timer_due:
            self.checkpoint += 1
            self._passed_checkpoints = passed
            self._checkpoint_due_s = self._next_checkpoint_s(elapsed_s)

        reached = budget.completed_intervals(samples, elapsed_s, self._evaluations)
        self.evaluation = max(self.evaluation, reached)

    def add_checkpoint(self) -> None:
        """Makes a checkpoint due outside the schedule, from which a stopped run can resume."""
        self.checkpoint += 1

    def set_durable_checkpoint(self, number: int) -> None:
        """Records which checkpoint all ranks have on disk."""
        self.durable_checkpoint = number

    def seconds_to_next(self, samples: int, elapsed_s: float, samples_per_s: float) -> float:
        """Returns the expected seconds until the next checkpoint or evaluation, or the end."""
        budget = self._budget
        remaining = math.inf  # as a fraction of the budget
        for intervals in (1, self._checkpoints, self._evaluations):
            if intervals:
                used = budget.used(samples, elapsed_s, intervals)
                remaining = min(remaining, (math.floor(used) + 1 - used) / intervals)

        if budget.samples is None:
            assert budget.seconds is not None
            return remaining * budget.seconds
        if not samples_per_s:
            return math.inf
        return remaining * budget.samples / samples_per_s

    def resume(self, checkpoint: int, evaluation: int, samples: int, elapsed_s: float) -> None:
        """Continues the numbering from a checkpoint that was saved at `samples` and `elapsed_s`."""
        budget = self._budget
        self.checkpoint = checkpoint
        self.durable_checkpoint = checkpoint
        self.evaluation = evaluation
        if self._evaluations:
            # The run may resume with a larger budget, of which fewer intervals have passed.
            reached = budget.completed_intervals(samples, elapsed_s, self._evaluations)
            self.evaluation = min(evaluation, reached)
        self._passed_checkpoints = budget.completed_intervals(samples, elapsed_s, self._checkpoints)
        self._checkpoint_due_s = self._next_checkpoint_s(elapsed_s)

    def state_dict(self) -> dict[str, Any]:
        """Returns this part's entries of a `RunStateDict`."""
        return {
            "checkpoint": self.checkpoint,
            "durable_checkpoint": self.durable_checkpoint,
            "evaluation": self.evaluation,
            "_passed_checkpoints": self._passed_checkpoints,
            "_checkpoint_due_s": self._checkpoint_due_s,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads this part's entries of a `RunStateDict`."""
        self.checkpoint = state["checkpoint"]
        self.durable_checkpoint = state["durable_checkpoint"]
        self.evaluation = state["evaluation"]
        self._passed_checkpoints = state["_passed_checkpoints"]
        self._checkpoint_due_s = state["_checkpoint_due_s"]

    def _next_checkpoint_s(self, elapsed_s: float) -> float:
        """Returns when the timer expires if a checkpoint is saved at `elapsed_s`."""
        if self._checkpoint_every_s == math.inf:
            return math.inf
        interval_s = min(self._checkpoint_every_s, max(FIRST_CHECKPOINT_S, elapsed_s))
        return elapsed_s + interval_s
