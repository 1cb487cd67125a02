"""Tells a rank whether the other ranks may have continued without it."""

from __future__ import annotations

import math


class MembershipLease:
    """The period after a heartbeat in which the lighthouse does not evict its sender.

    A rank that was frozen or disconnected for longer may be evicted, although it still has the old
    list of members. One thread records, and any thread may read.
    """

    def __init__(self) -> None:
        self._renewed_s = -math.inf
        self._unanswered_s = math.inf  # when the oldest heartbeat without a reply was sent
        self._expired_s = math.inf  # when it was first found expired

    def record_heartbeat(self, now_s: float) -> None:
        """Records that a heartbeat is being sent."""
        self._unanswered_s = min(self._unanswered_s, now_s)

    def record_reply(self, now_s: float, is_member: bool) -> None:
        """Records whether the lighthouse counts the rank as a member."""
        self._renewed_s = now_s if is_member else -math.inf
        self._unanswered_s = self._expired_s = math.inf

    def has_just_expired(self, now_s: float, timeout_s: float) -> bool:
        """Returns whether the lease has expired in a pause of this process, for up to `timeout_s`.

        If a thread has only held the GIL, the next reply renews it.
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
