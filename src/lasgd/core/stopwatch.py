"""How a training thread spends its time, on real ranks and in virtual time.

    |── compute ──|── wait ──|── update ──|              a local step in which the thread waits once
                                          |── wait ──|   between two steps, and part of neither

Every interval is passed to a recorder. The seconds spent waiting are added up in the rank's tally.
"""

from __future__ import annotations

from collections.abc import Callable

from lasgd.core.counters import RankCounters

Record = Callable[[str, float, float], None]
"""Called with (kind, begin_s, end_s) of an interval, on the driver's clock."""


class Stopwatch:
    """Divides the time of one training thread into intervals. For that thread alone."""

    __slots__ = ("_record", "_since_s", "counters", "has_gradient")

    def __init__(self, counters: RankCounters, record: Record | None):
        self.counters = counters
        self.has_gradient = False
        """The gradient of the present local step is complete, but not its update."""
        self._record = record
        self._since_s: float | None = None  # the end of the latest wait within the present step

    def waited(self, begin_s: float, end_s: float, before: str | None = None, *, drops_step: bool = False) -> None:
        """Counts the time from `begin_s` to `end_s` as waiting.

        `before` names the interval before it, if not as in the picture above. `drops_step` says that the present local
        step will not be finished.
        """
        self.counters.waited_s += end_s - begin_s
        if self.has_gradient:
            self._note_until(begin_s, before)
            self._since_s = end_s
        if self._record is not None:
            self._record("wait", begin_s, end_s)
        if drops_step or not self.has_gradient:
            self.has_gradient, self._since_s = False, None
            self.counters.start_clock(end_s)

    def step_done(self, now_s: float) -> None:
        """Counts a local step that ends at `now_s`."""
        self._note_until(now_s)
        self.has_gradient, self._since_s = False, None
        self.counters.count_step(now_s)

    def _note_until(self, now_s: float, kind: str | None = None) -> None:
        if self._record is None:
            return
        if self._since_s is None:
            self._record(kind or "compute", self.counters.boundary_s, now_s)
        else:
            self._record(kind or "update", self._since_s, now_s)
