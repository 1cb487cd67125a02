"""The clock of virtual time: it jumps from one scheduled moment to the next and lets the actors of each act.

Actors of the same moment act in the order in which they were scheduled. The heap of moments is an idea of SimPy
(simpy.readthedocs.io). Here it holds each moment once, as a number, and a dictionary holds its actors, because
thousands of equal ranks act at the same moment.

With thousands of unequal ranks, a heap of all moments would not fit into the processor's cache. So time is divided into
windows: the heap holds the moments of the present window, and each later window is an unordered list, as in a calendar
queue (R. Brown (1988), Calendar queues, Communications of the ACM 31(10)).
"""

from __future__ import annotations

import math
from heapq import heapify, heappop, heappush
from typing import Any, Protocol

from lasgd.errors import ConfigurationError

NEAR = 128
"""The number of moments that a window should hold: about as many as fit into the processor's nearest cache."""

MAX_NEAR = 1024
"""When the present window holds more moments than this, windows are made narrower."""


class Actor(Protocol):
    """Something that is scheduled to act at a moment."""

    act: Any
    """The function that the clock calls at that moment, with the actor as its argument."""


class EventClock:
    """Virtual time in seconds, and the actors that are scheduled."""

    __slots__ = ("_at", "_later", "_moments", "_width_s", "_window", "_windows", "is_stopped", "now_s")

    def __init__(self) -> None:
        self.now_s = 0.0
        self.is_stopped = False
        self._moments: list[float] = []
        self._at: dict[float, Any] = {}  # by moment: one actor, or a list of several
        self._width_s = 0.0  # of a window; 0: one window holds all moments
        self._window = 0  # the number of the present window
        self._later: dict[int, list[float]] = {}  # the moments of later windows, by the window's number
        self._windows: list[int] = []  # a heap of the numbers in _later

    def at(self, time_s: float, actor: Actor) -> None:
        """Schedules `actor` for `time_s`, after the actors that are scheduled for the same moment already.

        Raises ConfigurationError where `time_s` is in the past or not finite.
        """
        there = self._at.setdefault(time_s, actor)
        if there is actor:
            if not self.now_s <= time_s < math.inf:
                raise ConfigurationError(
                    f"virtual time {self.now_s:g} s: an event cannot be scheduled for {time_s:g} s. Expected step "
                    "times from 0 s on, and links on which every round ends."
                )
            if self._width_s and int(time_s / self._width_s) > self._window:
                self._keep(int(time_s / self._width_s), time_s)
            else:
                heappush(self._moments, time_s)
        elif type(there) is list:
            there.append(actor)
        else:
            self._at[time_s] = [there, actor]

    def run(self) -> None:
        """Lets the actors act in the order of time, until none is left or `stop` is called."""
        moments, at = self._moments, self._at
        while not self.is_stopped:
            if not moments and not self._open_window():
                return
            if len(moments) > MAX_NEAR:
                self._divide()
            self.now_s = time_s = heappop(moments)
            actors = at.pop(time_s)
            if type(actors) is list:
                for actor in actors:
                    if self.is_stopped:
                        return
                    actor.act(actor)
            else:
                actors.act(actors)

    def _open_window(self) -> bool:
        """Moves the moments of the next window into the heap; returns False if there is none."""
        if not self._windows:
            return False
        self._window = heappop(self._windows)
        self._moments += self._later.pop(self._window)
        heapify(self._moments)
        return True

    def _divide(self) -> None:
        """Chooses the width of the windows anew, so that the nearest ones hold about NEAR moments each."""
        moments = sorted(self._moments)
        for later in self._later.values():
            moments += later
        self._later, self._windows = {}, []
        middle = MAX_NEAR // 2
        self._width_s = (moments[middle] - moments[0]) / middle * NEAR
        self._window = int(moments[0] / self._width_s)
        self._moments.clear()
        for time_s in moments:
            window = int(time_s / self._width_s)
            if window > self._window:
                self._keep(window, time_s)
            else:
                self._moments.append(time_s)
        heapify(self._moments)

    def _keep(self, window: int, time_s: float) -> None:
        if window not in self._later:
            self._later[window] = []
            heappush(self._windows, window)
        self._later[window].append(time_s)

    def stop(self) -> None:
        """Ends `run` after the actor that is acting now. A signal handler may call this."""
        self.is_stopped = True
