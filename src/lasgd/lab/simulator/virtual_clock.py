"""The simulator's event queue, which advances virtual time from one scheduled event to the next.

As in SimPy, timestamps are kept in a heap. Each is stored only once, and a dictionary maps it to
its events, because thousands of identical ranks have simultaneous events.

With thousands of unequal ranks, a heap of all timestamps would not fit into the CPU cache. Time is
therefore divided into windows: the heap holds the current window, and each later window is an
unordered list, as in a calendar queue (R. Brown (1988), Calendar queues, Communications of the ACM
31(10)).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from heapq import heapify, heappop, heappush
from typing import Any, Protocol

from lasgd.library.common.errors import ConfigurationError

TARGET_WINDOW_SIZE = 128
"""The number of timestamps that a window should hold: about as many as fit into the L1 cache."""

MAX_WINDOW_SIZE = 1024
"""Windows are narrowed when the current one holds more timestamps than this."""


class ScheduledEvent(Protocol):
    """Any object that can be scheduled on the simulator's clock."""

    callback: Any
    """The function that the clock calls at the scheduled time, with the event as its argument."""


class ScheduledCall:
    """An event that calls `function(*arguments)` at its scheduled time, unless it is cancelled."""

    __slots__ = ("arguments", "callback")

    def __init__(self, function: Callable[..., object], *arguments: Any):
        self.arguments = arguments
        self.callback: Any = lambda _: function(*arguments)

    def cancel(self) -> None:
        """Turns the scheduled call into a no-op."""
        self.callback = lambda _: None


class EventClock:
    """The current virtual time in seconds, and the queue of scheduled events."""

    __slots__ = (
        "_events",
        "_heap",
        "_later",
        "_width_s",
        "_window",
        "_windows",
        "is_stopped",
        "now_s",
    )

    def __init__(self) -> None:
        self.now_s = 0.0
        self.is_stopped = False
        self._heap: list[float] = []
        self._events: dict[float, Any] = {}  # by timestamp: one event, or a list of several
        self._width_s = 0.0  # of a window; 0: one window holds all timestamps
        self._window = 0  # the index of the current window
        self._later: dict[int, list[float]] = {}  # the timestamps of later windows, by window index
        self._windows: list[int] = []  # a heap of the keys of _later

    def at(self, time_s: float, event: ScheduledEvent) -> None:
        """Schedules `event` for `time_s`, after the events already scheduled for that time.

        Raises ConfigurationError if `time_s` is in the past or not finite.
        """
        scheduled = self._events.setdefault(time_s, event)
        # Only a new timestamp has to be validated and queued.
        if scheduled is event:
            if not self.now_s <= time_s < math.inf:
                raise ConfigurationError(
                    f"virtual time {self.now_s:g} s: an event cannot be scheduled for {time_s:g} "
                    "s. Expected step times from 0 s on, and links on which every round ends."
                )
            if self._width_s and int(time_s / self._width_s) > self._window:
                self._add_to_window(int(time_s / self._width_s), time_s)
            else:
                heappush(self._heap, time_s)
        elif type(scheduled) is list:
            scheduled.append(event)
        else:
            self._events[time_s] = [scheduled, event]

    def postpone(self, event: ScheduledEvent, delay_s: float) -> None:
        """Delays the next occurrence of a scheduled event by `delay_s`."""
        callback = event.callback

        def reschedule(event: ScheduledEvent) -> None:
            event.callback = callback
            self.at(self.now_s + delay_s, event)

        event.callback = reschedule

    def run(self) -> None:
        """Runs the scheduled events in time order, until none is left or `stop` is called."""
        times = self._heap
        events_by_time = self._events
        while not self.is_stopped:
            if not times and not self._open_window():
                return
            if len(times) > MAX_WINDOW_SIZE:
                self._resize_windows()
            time_s = heappop(times)
            self.now_s = time_s
            # Events that a callback schedules for this same time get a new entry, and run next.
            events = events_by_time.pop(time_s)
            if type(events) is list:
                for event in events:
                    if self.is_stopped:
                        return
                    event.callback(event)
            else:
                events.callback(events)

    def _open_window(self) -> bool:
        """Moves the timestamps of the calendar queue's next window into the heap.

        Returns False if there is none.
        """
        if not self._windows:
            return False
        self._window = heappop(self._windows)
        self._heap += self._later.pop(self._window)
        heapify(self._heap)
        return True

    def _resize_windows(self) -> None:
        """Rebuilds the windows so that the nearest hold about TARGET_WINDOW_SIZE timestamps."""
        times = sorted(self._heap)
        for later in self._later.values():
            times += later
        self._later = {}
        self._windows = []
        middle = MAX_WINDOW_SIZE // 2
        self._width_s = (times[middle] - times[0]) / middle * TARGET_WINDOW_SIZE
        self._window = int(times[0] / self._width_s)
        # The heap is changed in place, because `run` holds a reference to it.
        self._heap.clear()
        for time_s in times:
            window = int(time_s / self._width_s)
            if window > self._window:
                self._add_to_window(window, time_s)
            else:
                self._heap.append(time_s)
        heapify(self._heap)

    def _add_to_window(self, window: int, time_s: float) -> None:
        if window not in self._later:
            self._later[window] = []
            heappush(self._windows, window)
        self._later[window].append(time_s)

    def stop(self) -> None:
        """Stops the event loop after the current event. Safe to call from a signal handler."""
        self.is_stopped = True
