"""Counts each rank's recent local steps from the totals in the status table."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

MIN_DECAY = 0.75
"""However long a round is, it keeps this share of the counts, so that they span about a cycle."""


class RecentSteps:
    """Step counts with exponential forgetting, which are equal on all ranks.

    Time is measured in steps, so nothing is forgotten while all ranks pause.
    """

    def __init__(self, window_steps: float, initial_steps: float = 0.0):
        """The counts span `window_steps` of the average rank, and start at `initial_steps`."""
        self._window_steps = window_steps
        self._initial_steps = initial_steps
        self.totals: dict[int, float] = {}
        """The steps of each rank in the latest status table."""
        self.counts: dict[int, float] = {}
        """The recent steps of each rank."""

    def update(self, totals: Mapping[int, float]) -> dict[int, float]:
        """Takes the `totals` of the ranks that count, and returns the steps since the last call."""
        new_steps = {}
        for rank, total in totals.items():
            new_steps[rank] = max(0.0, total - self.totals.get(rank, total))
        mean_steps = math.fsum(new_steps.values()) / len(new_steps)
        decay = max(MIN_DECAY, self._window_steps / (self._window_steps + mean_steps))

        # A new member starts with the average of the others.
        typical = self._initial_steps
        if self.counts:
            typical = math.fsum(self.counts.values()) / len(self.counts)
        self.totals = dict(totals)
        self.counts = {
            rank: decay * self.counts.get(rank, typical) + steps
            for rank, steps in new_steps.items()
        }
        return new_steps

    def state_dict(self) -> list[tuple[int, float, float]]:
        """Returns each rank with its total and its recent steps."""
        # A node's training thread may call this during an `update` that changes the members.
        counts = self.counts
        return [(rank, total, counts.get(rank, 0.0)) for rank, total in self.totals.items()]

    def load_state_dict(self, state: Sequence[Sequence[float]]) -> None:
        """Loads another member's `state_dict`."""
        self.totals = {int(rank): total for rank, total, _ in state}
        self.counts = {int(rank): count for rank, _, count in state}
