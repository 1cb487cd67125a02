"""Decides whether a rank that has finished its share of an epoch waits for the others.

Many trainers take exactly `len(loader)` batches. If such a rank is faster than estimated, and its
batches cannot grow enough (batch_growth.py), it would reach its last epoch early and end the run.
The rest of the others' shares would never be trained. Its own number of steps is fixed, so waiting
loses none.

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
        self.schedule = schedule
        self._shares = shares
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

    def may_lead(self, rank: int) -> bool:
        """Returns whether `rank` may end an epoch before the others have taken their steps.

        It may not if it awaits a rank with a larger share, whose schedule all ranks follow.
        """
        larger = [other for other, share in self._shares.items() if share > self._shares[rank]]
        return not any(map(self.is_awaited, larger))

    def remaining_wait_s(
        self, rank: int, epochs: Mapping[int, float], waited_s: float, is_covered: bool = False
    ) -> float:
        """Returns how much longer `rank` should wait, or 0.

        `epochs` is the progress of every member. `waited_s` is the total of the rank's waits so
        far, so that it also gives up on a rank that has stopped. If the epoch `is_covered` already,
        it waits only for ranks with a larger share, as in `may_lead`.
        """
        if rank not in self._share_s:
            return 0.0
        lead_s = epochs[rank] * (self._alone_s - self._share_s[rank]) - waited_s
        longest_s = 0.0
        for other in epochs.keys() & self._share_s.keys():
            if is_covered and self._shares[other] <= self._shares[rank]:
                continue
            arrival_s = (epochs[rank] - epochs[other]) * self._share_s[other]
            if arrival_s <= lead_s:
                longest_s = max(longest_s, arrival_s)
        return longest_s
