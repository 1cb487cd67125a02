"""Delay-based congestion control, which keeps the queues in routers short.

TCP alone fills a router's buffer, and every heartbeat then waits behind seconds of bulk data. The
window here grows while the one-way delay is near its recent minimum, and shrinks when a queue
builds up:

    window <- window + acknowledged * clamp((target - queueing delay) / round trip, -1/2, 1)

Source: S. Shalunov et al., "Low Extra Delay Background Transport (LEDBAT)", RFC 6817. Differences:
the target grows with the round trip and the minimum is forgotten within seconds, so that competing
traffic cannot starve the sender.
"""

from __future__ import annotations

import math

MIN_WINDOW_BYTES = 2**12
INITIAL_WINDOW_BYTES = 2**15
MAX_WINDOW_BYTES = 2**24
"""The largest window, which also bounds the bytes that the relay holds for a pair of processes."""
TARGET_DELAY_S = 0.4
"""The accepted queueing delay, in addition to one round trip. It includes TCP's own pacing and
retransmissions, so a lower target leaves the link idle."""
DRAIN_INTERVAL_S = 10.0
"""A long transfer pauses this often for one round trip, so that its own queue never counts as the
minimum delay."""
DELAY_HISTORY_S = DRAIN_INTERVAL_S + 1
"""How long delays are remembered. The period includes one of the pauses that drain the queue."""
RATE_WINDOW_S = 5.0
ROUND_TRIP_SMOOTHING = 0.125
"""The weight of a new sample in the moving average of the round trip, as in TCP (RFC 6298)."""


class RecentRange:
    """The minimum and the maximum of the samples of the last one to two periods.

    Both are 0 without samples.
    """

    def __init__(self, period_s: float):
        self.min = self.max = 0.0
        self._period_s = period_s
        self._begin_s = -math.inf
        self._current: tuple[float, ...] = ()  # the minimum and the maximum of this period

    def set_period(self, period_s: float) -> None:
        """Changes the length of the current period and of later ones."""
        self._period_s = period_s

    def add(self, sample: float, now_s: float) -> None:
        """Records a sample that was taken at `now_s`."""
        if now_s > self._begin_s + self._period_s:
            self.min, self.max = self._current or (sample, sample)
            self._current = ()
            self._begin_s = now_s
        self._current = min((sample, *self._current)), max((sample, *self._current))
        self.min = min(self.min, sample)
        self.max = max(self.max, sample)


class RateMeter:
    """Measures the recent rate at which a peer's data arrives, excluding latency and idle time."""

    def __init__(self) -> None:
        self.bytes_per_s = self._arrived_s = self._busy_s = self._bytes = 0.0
        self._delays = RecentRange(DELAY_HISTORY_S)

    def add(self, n_bytes: int, one_way_s: float, now_s: float) -> None:
        """Records the arrival of a packet.

        `one_way_s` may include a constant offset between the two clocks.
        """
        self._delays.add(one_way_s, now_s)
        if n_bytes:
            decay = math.exp((self._arrived_s - now_s) / RATE_WINDOW_S)
            # The link was busy with this packet for no longer than the time since the previous one,
            # and no longer than the packet's delay in excess of the latency.
            busy_s = min(now_s - self._arrived_s, one_way_s - self._delays.min)
            self._busy_s = decay * self._busy_s + max(1e-5, busy_s)
            self._bytes = decay * self._bytes + n_bytes
            self._arrived_s = now_s
            self.bytes_per_s = self._bytes / self._busy_s


class CongestionWindow:
    """Measures the round trip to one peer, and decides how many bytes may be in flight."""

    def __init__(self) -> None:
        self.size_bytes = float(INITIAL_WINDOW_BYTES)
        self.round_trip_s = 0.0
        """The moving average of the round trip, including queueing. It is 0 until it has been
        measured."""
        self._max_queueing_s = math.inf
        self._drained_s = self._queueing_s = 0.0
        self.change_path()

    def change_path(self) -> None:
        """Forgets the measured delays, because the route has changed."""
        self.round_trips = RecentRange(DELAY_HISTORY_S)
        self._delays = RecentRange(DELAY_HISTORY_S)

    def limit_queueing(self, max_s: float) -> None:
        """Lowers the accepted queueing delay, so that this path yields to others on its link."""
        self._max_queueing_s = max_s

    def allows(self, in_flight_bytes: int, now_s: float) -> bool:
        """Returns whether another packet may be sent."""
        # If the path has not been empty for DRAIN_INTERVAL_S, nothing is sent until it is.
        if in_flight_bytes < MIN_WINDOW_BYTES:
            self._drained_s = now_s
        return in_flight_bytes < self.size_bytes and now_s - self._drained_s < DRAIN_INTERVAL_S

    def add_delays(self, round_trip_s: float, one_way_s: float, now_s: float) -> None:
        """Records the delays of a packet.

        `one_way_s` may include a constant offset between the two clocks.
        """
        weight = ROUND_TRIP_SMOOTHING if self.round_trip_s else 1.0
        self.round_trip_s += (round_trip_s - self.round_trip_s) * weight
        # The history must include the end of a pause, which comes later on a slow path.
        period_s = DELAY_HISTORY_S + 2 * round_trip_s
        self.round_trips.set_period(period_s)
        self._delays.set_period(period_s)
        self.round_trips.add(round_trip_s, now_s)
        self._delays.add(one_way_s, now_s)
        self._queueing_s = one_way_s - self._delays.min

    def acknowledge(self, n_bytes: int, is_limiting: bool) -> None:
        """Adjusts the window after the peer has acknowledged `n_bytes`.

        The window grows only if `is_limiting`, which means that the window limits the sender.
        """
        base_s = self.round_trips.min
        target_s = min(TARGET_DELAY_S + base_s, self._max_queueing_s)
        gain = (target_s - self._queueing_s) / (base_s + self._queueing_s + 1e-3)
        gain = min(1.0, max(-0.5, gain))  # at most doubles or halves the window per round trip
        # The additive term makes the flows that share a link converge to equal windows.
        if is_limiting or gain < 0:
            size = self.size_bytes + n_bytes * (gain + MIN_WINDOW_BYTES / 2 / self.size_bytes)
            self.size_bytes = min(MAX_WINDOW_BYTES, max(MIN_WINDOW_BYTES, size))
