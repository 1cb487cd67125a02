"""Timeouts that adapt to measured round durations, or that restart whenever there is progress."""

from __future__ import annotations

import statistics
import time
from collections import deque

MIN_MEASUREMENTS = 5
"""The number of measured rounds that an estimate needs."""
RECENT_ROUNDS = 50
SAFETY_FACTOR = 10.0
"""The timeout is this multiple of the median duration plus the median absolute deviation."""
MIN_S = 2.0

LEADER_TIMEOUT_S = 300.0
"""How long others wait after training for the leader's script to end. torchrun's exit barrier has
the same limit."""


class AdaptiveTimeout:
    """Estimates an all-reduce timeout from recent rounds of the same `kind` (payload size)."""

    def __init__(self, max_s: float):
        """`max_s` is the upper limit, and the timeout until enough rounds have been measured."""
        self._max_s = max_s
        self._kind: object = None
        self._recent: deque[float] = deque(maxlen=RECENT_ROUNDS)

    def record(self, kind: object, round_s: float) -> None:
        """Records the duration of a completed round."""
        if kind != self._kind:
            self._kind = kind
            self._recent.clear()
        self._recent.append(round_s)

    def reset(self) -> None:
        """Discards the measurements after a failed round, as the link may have become slower."""
        self._recent.clear()

    def limit_s(self, kind: object) -> float:
        """Returns the timeout for the next round."""
        if kind != self._kind or len(self._recent) < MIN_MEASUREMENTS:
            return self._max_s
        median = statistics.median(self._recent)
        deviation = statistics.median(abs(seconds - median) for seconds in self._recent)
        return min(self._max_s, max(MIN_S, SAFETY_FACTOR * (median + deviation)))


class NoProgressTimeout:
    """Detects that a progress counter has not changed for `limit_s` seconds."""

    def __init__(self, limit_s: float, progress: int):
        self._limit_s = limit_s
        self._progress = progress
        self._since_s = time.perf_counter()

    def has_expired(self, progress: int) -> bool:
        """Returns whether the progress counter has been unchanged for longer than the limit."""
        now_s = time.perf_counter()
        if progress != self._progress:
            self._progress = progress
            self._since_s = now_s
        return now_s - self._since_s > self._limit_s
