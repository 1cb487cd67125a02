"""Detects the local steps that accumulate while a round is held up.

A round needs all ranks, so one that starts late or is frozen holds it up, as does an outage. The
other ranks keep training. The weights of the ranks do not reflect this *backlog* yet, so averaging
it at once would dilute it with the replica of a rank that has not trained. A rank with a backlog
therefore sends no update in the next round, whose status table shows its steps to all ranks. It
also estimates the run's progress by itself, so that its schedule does not stall.
"""

from __future__ import annotations

from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.recent_steps import RecentSteps

MIN_STEPS = 30.0
COUNT_FACTOR = 3.0
"""The steps between two rounds are a backlog if they exceed MIN_STEPS, and this multiple of the
highest recent count, which spans at least four rounds."""


class Backlog:
    """Compares a rank's steps with those in the latest status table. Any thread may use it."""

    def __init__(self, recent: RecentSteps, steps_per_round: float, is_enabled: bool):
        """Only reads `recent`."""
        self._recent = recent
        self._min_steps = max(MIN_STEPS, COUNT_FACTOR * steps_per_round)
        self._is_enabled = is_enabled

    def steps_of(self, counters: RankCounters) -> int:
        """Returns a rank's steps since the latest status table if they are a backlog, or else 0."""
        totals = self._recent.totals or {counters.rank: 0}
        # A rank that the table lacks is joining or returning, and recovers instead.
        reported = totals.get(counters.rank, counters.local_steps)
        steps = counters.local_steps - round(reported)
        if not self._is_enabled or steps <= self._min_steps:
            return 0
        usual_steps = max(self._recent.counts.values(), default=0.0)
        return steps if steps > COUNT_FACTOR * usual_steps else 0

    def weight_of(self, counters: RankCounters) -> float:
        """Returns the factor of a rank's weight if it must send a backlog that no table has shown.

        That happens if the round that was held up ends the run.
        """
        return max(1.0, self.steps_of(counters) / self._min_steps)
