"""Timeouts for waiting on other ranks and threads."""

from __future__ import annotations

import time

POLL_INTERVAL_S = 0.05
"""How often a thread that waits for another thread checks whether the run has ended or failed."""

ROUND_TIMEOUT_S = 60.0
"""The default timeout of one averaging round."""

THREAD_TIMEOUT_S = 2.0
"""How long closing a run waits for a background thread, unless that thread runs rounds."""

LEADER_TIMEOUT_S = 300.0
"""How long the other ranks wait after training for the leader's script to end. torchrun's exit
barrier has the same limit."""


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


MIN_TIMEOUT_S = 1e-3
MAX_TIMEOUT_S = 30 * 24 * 3600.0
"""The longest accepted duration, thirty days. Much larger timeouts overflow in system calls."""
