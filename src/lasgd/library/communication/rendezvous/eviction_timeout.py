"""Derives from a rank's measured delays how long it may be silent before it is evicted."""

from __future__ import annotations

from lasgd.library.communication.network.congestion import RecentRange

MIN_EVICTION_S = 1.2
MAX_EVICTION_S = 30.0
BASE_ROUND_TRIPS = 40.0
MAX_BASE_S = 7.0
"""The timeout grows by this many of the shortest round trips, up to this limit, to allow for lost
packets."""
PEAK_ROUND_TRIPS = 3.0
HEARTBEAT_MARGIN_S = 0.6
"""The timeout is at least this many of the longest recent round trips, plus the margin."""
HISTORY_S = 30.0


class EvictionTimeout:
    """Computes one rank's eviction timeout from the round trips of its heartbeats.

    The timeout is 1.2 s on loopback and 7 s at 200 ms. It exceeds 7 s only while round trips above
    a second are measured. One thread records, and any thread may read.
    """

    def __init__(self) -> None:
        self._round_trips = RecentRange(HISTORY_S)
        self.pause_s = 0.0
        """How much longer than on a fast link the rank waits between heartbeats."""

    def set_pause(self, pause_s: float) -> None:
        """Records that the rank waits `pause_s` longer between heartbeats than on a fast link."""
        self.pause_s = pause_s

    def record(self, round_trip_s: float, now_s: float) -> None:
        """Records the duration of a heartbeat request.

        A single outage at most triples the timeout.
        """
        self._round_trips.add(min(round_trip_s, self.timeout_s()), now_s)

    def timeout_s(self, unanswered_s: float = 0.0) -> float:
        """Returns the timeout, given how long the current heartbeat has waited for its reply."""
        # Until a round trip has been measured, assume a slow link.
        shortest_s = self._round_trips.min or MAX_BASE_S
        longest_s = max(self._round_trips.max, unanswered_s)
        base_s = min(MAX_BASE_S, MIN_EVICTION_S + BASE_ROUND_TRIPS * shortest_s + 2 * self.pause_s)
        peak_s = HEARTBEAT_MARGIN_S + self.pause_s + PEAK_ROUND_TRIPS * longest_s
        return min(MAX_EVICTION_S, max(base_s, peak_s))

    @property
    def extension_s(self) -> float:
        """How much longer than on loopback a request to the lighthouse may take."""
        return PEAK_ROUND_TRIPS * self._round_trips.max
