"""Chooses by how many passes a rank may be ahead of the slowest one while the ranks average.

Under DDP, ranks that act on a signal or a clock have taken the same steps. A lead spoils that, so
it is only as long as the latency requires. It has no I/O, and all ranks choose the same.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable

from lasgd.ddp.choice.decision import MIN_SHARE
from lasgd.ddp.ranks.reports import MAX_LEAD

WINDOW_PASSES = 8
RETRY_WINDOWS = 64
"""The latency may fall unnoticed, so a shorter lead is tried after this many windows."""


class Lead:
    """Begins without a lead, and lengthens it while every node waits for statuses."""

    def __init__(self) -> None:
        self.passes = 0
        self._ratios: list[list[float]] = []  # by pass and node
        self._windows = 0  # since the latest change

    def add_pass(self, wait_ratios: Iterable[float]) -> None:
        """Adds each node's `Status.wait_ratio`."""
        self._ratios.append(list(wait_ratios))
        if len(self._ratios) < WINDOW_PASSES + self.passes:
            return
        # The first ones may have been measured with the previous lead.
        window = self._ratios[-WINDOW_PASSES:]
        ratio = statistics.median(map(min, window))
        # Any latency takes a lead of one to hide. Without it, nodes that are late in turn wait too.
        all_wait = min(map(statistics.fmean, zip(*window, strict=True))) > MIN_SHARE / 2
        self._ratios.clear()
        self._windows += 1
        if ratio > MIN_SHARE / 2 or (all_wait and not self.passes):
            # With a lead of k, the latency is that of k + 1 waits and k passes.
            missing = max(1, math.ceil(ratio * (self.passes + 1)))
            self.passes = min(MAX_LEAD, self.passes + missing)
            self._windows = 0
        elif self._windows == RETRY_WINDOWS:
            self.passes = max(0, self.passes - 1)
            self._windows = 0
