"""Decides whether a rank that has finished its share of an epoch waits for the others.

Many trainers take exactly `len(loader)` batches. If such a rank is faster than estimated, it cannot
take over samples of the others. It would reach its last epoch early and end the run, and the rest
of their shares would never be trained. Its own number of steps is fixed, so waiting loses none.

A rank therefore waits before it evaluates or saves, but only for ranks that arrive before the
fastest machine alone would have. The run is then never slower than that machine.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from lasgd.library.core.sample_schedule import SampleSchedule


class EpochTimes:
    """The seconds that the ranks need for an epoch at their current speeds."""

    def __init__(self, shares: Mapping[int, float], schedule: SampleSchedule):
        """`shares` has the planned fraction of an epoch, by rank."""
        epoch_size, _ = schedule.dataset
        self._alone_s = math.inf  # for a whole epoch, on the fastest rank
        self._share_s: dict[int, float] = {}  # for each rank's own share
        for rank, (batch_size, step_s) in schedule.speeds.items():
            whole_s = epoch_size / batch_size * step_s
            self._alone_s = min(self._alone_s, whole_s)
            if rank in shares:
                self._share_s[rank] = shares[rank] * whole_s

    def is_awaited(self, rank: int) -> bool:
        """Returns whether `rank` is fast enough for the others to wait for it."""
        return rank in self._share_s and self._share_s[rank] <= self._alone_s

    def remaining_wait_s(self, rank: int, epochs: Mapping[int, float], waited_s: float) -> float:
        """Returns how much longer `rank` should wait, or 0.

        `epochs` is the progress of every member. `waited_s` is the total of the rank's waits so
        far, so that it also gives up on a rank that has stopped.
        """
        if rank not in self._share_s:
            return 0.0
        lead_s = epochs[rank] * (self._alone_s - self._share_s[rank]) - waited_s
        longest_s = 0.0
        for other in epochs.keys() & self._share_s.keys():
            arrival_s = (epochs[rank] - epochs[other]) * self._share_s[other]
            if arrival_s <= lead_s:
                longest_s = max(longest_s, arrival_s)
        return longest_s
