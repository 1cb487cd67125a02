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

    def record_heartbeat(self, now_s: float) -> None:
        """Records that a heartbeat is being sent."""
        self._unanswered_s = min(self._unanswered_s, now_s)

    def record_reply(self, now_s: float, is_member: bool) -> None:
        """Records whether the lighthouse counts the rank as a member."""
        self._renewed_s = now_s if is_member else -math.inf
        self._unanswered_s = math.inf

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
