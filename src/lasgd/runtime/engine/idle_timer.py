"""How long nothing has come: whoever waits for several rounds goes on waiting as long as rounds end."""

from __future__ import annotations

import time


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
