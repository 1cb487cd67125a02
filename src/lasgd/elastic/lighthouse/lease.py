"""A rank's eviction timeout, and the lease that shows that the rank is still a member.

`EvictionTimeout` derives from the rank's measured delays how long it may be silent.
`MembershipLease` tells the rank whether the other ranks may have continued without it.
"""

from __future__ import annotations

import math

from lasgd.network.messaging.congestion import RecentRange

MIN_EVICTION_S = 1.2
MAX_EVICTION_S = 30.0
BASE_ROUND_TRIPS = 40.0
MAX_BASE_S = 7.0
"""The limit of the base timeout, which grows by `BASE_ROUND_TRIPS` times the shortest round trip to
allow for lost packets."""
PEAK_ROUND_TRIPS = 3.0
HEARTBEAT_MARGIN_S = 0.6
"""The eviction timeout is at least this margin plus `PEAK_ROUND_TRIPS` times the longest recent
round trip."""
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


class MembershipLease:
    """The period after a heartbeat in which the lighthouse does not evict its sender.

    A rank that was frozen or disconnected for longer may be evicted, although it still has the old
    list of members. One thread records, and any thread may read.
    """

    def __init__(self) -> None:
        self._renewed_s = -math.inf
        self._unanswered_s = math.inf  # when the oldest heartbeat without a reply was sent
        self._expired_s = math.inf  # when the lease was first found expired

    def record_heartbeat(self, now_s: float) -> None:
        """Records that a heartbeat is being sent."""
        self._unanswered_s = min(self._unanswered_s, now_s)

    def record_reply(self, now_s: float, is_member: bool) -> None:
        """Records whether the lighthouse counts the rank as a member."""
        self._renewed_s = now_s if is_member else -math.inf
        self._unanswered_s = self._expired_s = math.inf

    def has_just_expired(self, now_s: float, timeout_s: float) -> bool:
        """Returns whether the lease has just expired because this process was paused.

        The result stays True for up to `timeout_s`. If the pause was only a thread that held the
        GIL, the next reply renews the lease.
        """
        if not -math.inf < self._renewed_s + timeout_s < min(now_s, self._unanswered_s):
            return False
        self._expired_s = min(self._expired_s, now_s)
        return now_s < self._expired_s + timeout_s

    def is_valid(self, now_s: float, timeout_s: float, is_connected: bool) -> bool:
        """Returns whether the rank is still a member.

        `timeout_s` is its eviction timeout, and `is_connected` says whether its rounds succeed.
        """
        expires_s = self._renewed_s + timeout_s
        if now_s <= expires_s:
            return True
        # If the rank has sent its heartbeat in time and still averages, the lighthouse is down and
        # evicts nobody.
        return is_connected and self._unanswered_s <= expires_s
