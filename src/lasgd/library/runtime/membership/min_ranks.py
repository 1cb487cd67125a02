"""Implements the options `min_ranks` and `wait_for_ranks`."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence

POLL_INTERVAL_S = 0.5


class MinRanksGuard:
    """Warns if the run has fewer than `min_ranks` ranks, and can pause it until more join."""

    def __init__(self, min_ranks: int, pauses: bool, warn: Callable[[str], None]):
        self._min_ranks = min_ranks
        self._pauses = pauses
        self._warn = warn
        self._has_enough = threading.Event()
        self._has_enough.set()

    def set_members(self, members: Sequence[int]) -> None:
        """Compares the number of members with the minimum after a membership change."""
        has_enough = len(members) >= self._min_ranks
        if has_enough == self._has_enough.is_set():
            return
        action = "continues"
        if self._pauses and not has_enough:
            action = "waits for others to join"
        count = f"{len(members)} of at least {self._min_ranks} ranks"
        self._warn(f"{count} take part: the run {action}")
        if has_enough:
            self._has_enough.set()
        else:
            self._has_enough.clear()

    def stop_pausing(self) -> None:
        """Ends the current pause, and prevents later ones. Signal-safe."""
        self._pauses = False

    def wait(self, is_over: Callable[[], bool]) -> float:
        """Blocks the training thread while the run is paused and `is_over()` is false.

        Returns the seconds waited.
        """
        if not self._pauses or self._has_enough.is_set():
            return 0.0
        begin_s = time.perf_counter()
        # This polls, because `stop_pausing` runs in a signal handler and must not take a lock.
        while self._pauses:
            if self._has_enough.wait(POLL_INTERVAL_S) or is_over():
                break
        return time.perf_counter() - begin_s
