"""How long a rank waits for a round before it takes another one for lost: measured, not guessed."""

from __future__ import annotations

import statistics
import time
from collections import deque

KNOWN_ROUNDS = 5
"""Rounds of a kind, after which their duration is known."""
RECENT_ROUNDS = 50
TIMES = 10.0
"""A round may take so many times its median, and so many times its usual deviation more."""
MIN_S = 2.0


class AdaptiveTimeout:
    """Takes in how long rounds last, by kind: the number of fragments and the wire format, which decide their bytes."""

    def __init__(self, longest_s: float):
        """`longest_s` holds for rounds whose duration is not known yet, and is never exceeded."""
        self._longest_s = longest_s
        self._kind: object = None
        self._recent: deque[float] = deque(maxlen=RECENT_ROUNDS)

    def take(self, kind: object, round_s: float) -> None:
        """Takes in one finished round."""
        if kind != self._kind:
            self._kind = kind
            self._recent.clear()
        self._recent.append(round_s)

    def forget(self) -> None:
        """Takes in a failed round, which may only have been slow: the next ones get as much time as any."""
        self._recent.clear()

    def limit_s(self, kind: object) -> float:
        """The seconds that the next round may take."""
        if kind != self._kind or len(self._recent) < KNOWN_ROUNDS:
            return self._longest_s
        usual = statistics.median(self._recent)
        deviation = statistics.median(abs(seconds - usual) for seconds in self._recent)
        return min(self._longest_s, max(MIN_S, TIMES * (usual + deviation)))


class IdleTimer:
    """Begins anew whenever `sign` changes, a number that counts what has come."""

    def __init__(self, limit_s: float, sign: int):
        self._limit_s, self._sign, self._since_s = limit_s, sign, time.monotonic()

    def is_too_long(self, sign: int) -> bool:
        """Whether nothing has come for more than `limit_s` seconds."""
        now_s = time.monotonic()
        if sign != self._sign:
            self._sign, self._since_s = sign, now_s
        return now_s - self._since_s > self._limit_s
