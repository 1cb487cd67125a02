"""Handles the local steps that accumulate while a round is held up.

A round needs all ranks, so one that starts late or is frozen holds it up, as does an outage. The
other ranks keep training. Averaging this *backlog* like any other update would do harm in two ways:
the weights of the ranks do not reflect it yet, and outer momentum or the sparse gain would repeat
hundreds of steps several times. Instead:

 1. A rank with a backlog trains as it would alone, and estimates the run's progress by itself.
 2. It sends no update in the next round, whose status table tells all ranks of the backlog.
 3. The following rounds amplify nothing, until they have carried it.

It is a part of `SharedRunState`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.recent_steps import RecentSteps
from lasgd.library.core.status_header import RankStatusField

MIN_STEPS = 30.0
COUNT_FACTOR = 3.0
"""The steps between two rounds are a backlog if they exceed MIN_STEPS, and this multiple of the
highest recent count, which spans at least four rounds."""

MAX_UNAMPLIFIED_STEPS = 250.0
"""Sparse rounds amplify nothing for as many steps as the backlog has, but at most for this many."""


class Backlog:
    """Detects a backlog. One thread updates it, and any thread may read it."""

    def __init__(self, recent: RecentSteps, steps_per_round: float, is_enabled: bool):
        """Only reads `recent`, which its owner must update after each `update` of this object."""
        self._recent = recent
        self._min_steps = max(MIN_STEPS, COUNT_FACTOR * steps_per_round)
        self._is_enabled = is_enabled
        self._steps = 1.0  # of the latest backlog
        self._remaining = 0.0  # the fraction of it that rounds have yet to carry

    @property
    def is_being_averaged(self) -> bool:
        """Whether the next round may carry a backlog. This is equal on all ranks."""
        return self._remaining > 1e-9  # the shares of a cycle have rounding errors

    def steps_of(self, counters: RankCounters) -> int:
        """Returns a rank's steps since the latest status table if they are a backlog, or else 0."""
        totals = self._recent.totals or {counters.rank: 0}
        # A rank that the table lacks is joining or returning, and recovers instead.
        reported = totals.get(counters.rank, counters.local_steps)
        steps = counters.local_steps - round(reported)
        return steps if self._is_backlog(steps) else 0

    def weight_of(self, counters: RankCounters) -> float:
        """Returns the factor of a rank's weight if it must send a backlog that no table has shown.

        That happens if the round that was held up ends the run.
        """
        return max(1.0, self.steps_of(counters) / self._min_steps)

    def _is_backlog(self, steps: float) -> bool:
        if not self._is_enabled or steps <= self._min_steps:
            return False
        return steps > COUNT_FACTOR * max(self._recent.counts.values(), default=0.0)

    def update(
        self, members: Sequence[int], table: np.ndarray, cycle_share: float | None, is_first: bool
    ) -> None:
        """Counts the round that has carried `table`, which `is_first` in a new run.

        `cycle_share` is the fraction of the model that it has averaged, or None if it was sparse.
        """
        if not self._is_enabled:
            return
        steps = self._most_new_steps(members, table, is_first)
        if self._is_backlog(steps):
            self._steps = min(steps, MAX_UNAMPLIFIED_STEPS)
            self._remaining = 1.0
        elif self.is_being_averaged:
            share = steps / self._steps if cycle_share is None else cycle_share
            self._remaining = max(0.0, self._remaining - share)

    def _most_new_steps(self, members: Sequence[int], table: np.ndarray, is_first: bool) -> float:
        totals = table[:, RankStatusField.LOCAL_STEPS]
        previous = self._recent.totals
        # The first table has a backlog if earlier rounds have failed. That of a resumed run does
        # not say which steps are new.
        if is_first:
            return float(totals.max())
        pairs = zip(members, totals.tolist(), strict=True)
        return max(0.0, *(total - previous.get(rank, total) for rank, total in pairs))

    def state_dict(self) -> dict[str, Any]:
        """Returns this part's entries of a `RunStateDict`."""
        return {"backlog": [self._steps, self._remaining]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads this part's entries of a `RunStateDict`."""
        self._steps, self._remaining = state["backlog"]
