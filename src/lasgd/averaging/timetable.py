"""Decides when the communicator begins a round.

A round sends the copy of the latest step boundary. Waiting any longer with that copy only makes the
mean older, so a round begins at the last boundary before it is due. The rounds remain due at the
agreed pace, and so take no more CPU time. Ranks whose steps end together gain most, as they do if
the program has a collective in each step.
"""

from __future__ import annotations

import math
import threading
import time

from lasgd.averaging.model.fragment_cycle import MAX_STEP_GROWTH


class Timetable:
    """The communicator calls `schedule` and `wait_due`. All times are `time.perf_counter()`."""

    def __init__(self) -> None:
        self._due_s = -math.inf
        self._is_waiting = False
        self._alarm = threading.Event()

    def schedule(self, earliest_s: float, interval_s: float) -> float:
        """Returns when the next round is due. An interval of 0 lets it follow without a pause."""
        after_previous_s = self._due_s + interval_s if interval_s else earliest_s
        self._due_s = max(earliest_s, after_previous_s)
        self._alarm.clear()
        self._is_waiting = True
        return self._due_s

    def wait_due(self) -> float:
        """Sleeps until the round is due, or until `wake`. Returns the earlier of the two times."""
        self._alarm.wait(max(0.0, self._due_s - time.perf_counter()))
        self._is_waiting = False
        return min(self._due_s, time.perf_counter())

    def add_boundary(self, step_s: float) -> None:
        """Begins the round if it may be due before the next boundary. Training thread only."""
        if self._is_waiting and self._due_s < time.perf_counter() + MAX_STEP_GROWTH * step_s:
            self.wake()

    def wake(self) -> None:
        """Ends the sleep before the round that has been scheduled. Thread-safe."""
        self._alarm.set()
