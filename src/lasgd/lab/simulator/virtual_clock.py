"""The simulator's event queue, which advances virtual time from one scheduled call to the next."""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable
from typing import Any

from lasgd.errors import ConfigurationError


class ScheduledCall:
    """An event that calls `function(*arguments)` at its scheduled time, unless it is cancelled."""

    def __init__(self, function: Callable[..., object], *arguments: Any):
        self._function = function
        self._arguments = arguments
        self._is_cancelled = False

    def __call__(self) -> None:
        """Calls the function, unless the event was cancelled."""
        if not self._is_cancelled:
            self._function(*self._arguments)

    def cancel(self) -> None:
        """Turns the scheduled call into a no-op."""
        self._is_cancelled = True


class EventClock:
    """The current virtual time in seconds, and a heap of events, as in SimPy."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self._heap: list[tuple[float, int, ScheduledCall]] = []
        self._counter = itertools.count()

    def at(self, time_s: float, event: ScheduledCall) -> None:
        """Schedules `event` for `time_s`, after the events already scheduled for that time.

        Raises ConfigurationError if `time_s` is in the past or not finite.
        """
        if not self.now_s <= time_s < math.inf:
            raise ConfigurationError(
                f"virtual time {self.now_s:g} s: an event cannot be scheduled for {time_s:g} "
                "s. Expected step times from 0 s on, and links on which every round ends."
            )
        heapq.heappush(self._heap, (time_s, next(self._counter), event))

    def run(self) -> None:
        """Runs the scheduled events in time order, until none is left."""
        while self._heap:
            self.now_s, _, event = heapq.heappop(self._heap)
            event()
