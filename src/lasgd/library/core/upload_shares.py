"""Decides which ranks have a thin uplink, and how much of each compressed round they send.

A thin rank reduces no chunk. Of every chunk it sends one of P parts, in rotation, where the period
P is the factor by which its uplink is too slow. core/compressed_all_reduce.py has the arithmetic,
and docs/design/0033-sparse-averaging.md the reasons.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

THIN_RATIO = 3.0
RECOVERED_RATIO = 1.75
"""A rank becomes thin when its uploads take THIN_RATIO times as long as allowed. It stays thin
until that ratio falls below RECOVERED_RATIO."""
TOLERANCE = 1.3
"""A period is kept while it is within this factor of the measured ratio."""
HOLD_S = 2.5
"""A period grows at once, but at most halves in this time, because short messages can overstate a
link's rate."""
MAX_PERIOD = 256


@dataclass(frozen=True)
class RoundShares:
    """What each member sends in one round. It must be equal on all of them."""

    periods: Sequence[int]
    """For each member, 0 if it reduces a chunk. Otherwise it sends one of this many parts of every
    chunk."""
    turn: int = 0
    """Selects the part. It grows by one between two rounds of the same fragment."""
    parameters: int = 0
    """The number of leading elements that may be sent late. The others are buffers, of which no
    parts are sent."""


class UploadShares:
    """Derives the periods from the upload times in the status header.

    The communicator thread updates it.
    """

    def __init__(self, state: Sequence[Sequence[float]] = ()):
        """`state` is the result of another member's `state_dict`."""
        self.periods = {int(rank): int(period) for rank, period, _ in state}
        """The period of each thin rank. At least half of the members are not thin."""
        self._changed_s = {int(rank): changed_s for rank, _, changed_s in state}

    def state_dict(self) -> list[tuple[int, int, float]]:
        """Returns the state in a JSON-serializable form."""
        return [(rank, period, self._changed_s[rank]) for rank, period in self.periods.items()]

    def set_members(self, members: Sequence[int]) -> None:
        """Forgets the ranks that have left. If most others are thin, all shares become equal."""
        periods = {rank: period for rank, period in self.periods.items() if rank in members}
        self.periods = periods if 2 * len(periods) <= len(members) else {}

    def update(self, uploads_s: dict[int, float], harmless_s: float, now_s: float) -> None:
        """Adapts the periods to the time in which each member could upload its share of the model.

        A rank may take as long as the median rank, or `harmless_s` if that is longer.
        """
        # Thin ranks count as infinitely slow, so the median is that of a rank that is not thin.
        comparable_s = dict(uploads_s)
        for rank in self.periods.keys() & uploads_s.keys():
            comparable_s[rank] = math.inf
        allowed_s = max(statistics.median_low(comparable_s.values()), harmless_s)

        periods = {}
        for rank, upload_s in uploads_s.items():
            ratio = min(MAX_PERIOD, upload_s / allowed_s)
            period = self.periods.get(rank, 1)
            may_shrink = period > 1 and now_s >= self._changed_s[rank] + HOLD_S
            if ratio > max(THIN_RATIO, TOLERANCE * period):
                period = round(ratio)
                self._changed_s[rank] = now_s
            elif may_shrink and ratio < max(RECOVERED_RATIO, period / TOLERANCE):
                target = round(ratio) if ratio >= RECOVERED_RATIO else 1
                period = max(period // 2, target)
                self._changed_s[rank] = now_s
            if period > 1:
                periods[rank] = period
        self.periods = periods
