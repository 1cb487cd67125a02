"""What an elastic run does when it has fewer ranks than its user wants."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence

POLL_INTERVAL_S = 0.5
"""While a rank waits for others to join, how often it looks whether something has gone wrong."""


class MinRanksGuard:
    """Says so when ranks are too few, and holds the training up until they are not, if it is asked to."""

    def __init__(self, least: int, waits: bool, say: Callable[[str], None]):
        """`say` notes a line in the run's record."""
        self._least, self._waits, self._say = least, waits, say
        self._are_there = threading.Event()
        self._are_there.set()

    def set_members(self, members: Sequence[int]) -> None:
        """From now on these ranks take part. Called by the communicator."""
        has_enough = len(members) >= self._least
        if has_enough != self._are_there.is_set():
            what = "goes on" if has_enough else "waits for others to join" if self._waits else "goes on with fewer"
            self._say(f"{len(members)} of at least {self._least} ranks take part: the run {what}")
        if has_enough:
            self._are_there.set()
        else:
            self._are_there.clear()

    def wait(self, is_over: Callable[[], bool]) -> float:
        """Returns at once unless ranks are missing and the run waits for them; then when they are there.

        Called by the training thread after a local step. Returns the seconds for which it has waited. `is_over` ends
        the wait early, and may raise what has gone wrong.
        """
        if not self._waits or self._are_there.is_set():
            return 0.0
        begin_s = time.monotonic()
        while not (self._are_there.wait(POLL_INTERVAL_S) or is_over()):
            pass
        return time.monotonic() - begin_s
