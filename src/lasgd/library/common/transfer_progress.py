"""Reports the progress of a long transfer in the log."""

from __future__ import annotations

import logging
import time

QUIET_S = 2.0
"""A transfer is reported only once it has taken this long."""

LOG_INTERVAL_S = 10.0


class TransferProgress:
    """The progress of one transfer. `label` describes it, as in "rank 1 receives weights"."""

    def __init__(self, label: str, total_bytes: int):
        self._label = label
        self._total_bytes = total_bytes
        self._done_bytes = 0
        self._begin_s = time.perf_counter()
        self._is_shown = False  # whether the latest report was of an unfinished transfer
        self._due_s = self._begin_s + QUIET_S

    def advance(self, n_bytes: int) -> None:
        """Counts `n_bytes` more as transferred."""
        self._done_bytes += n_bytes
        now_s = time.perf_counter()
        is_complete = self._done_bytes >= self._total_bytes
        if is_complete and not self._is_shown:
            return  # the end is reported only if the transfer was, and only once
        if not is_complete and now_s < self._due_s:
            return
        self._is_shown = not is_complete

        text = self._describe(now_s - self._begin_s, is_complete)
        self._due_s = now_s + LOG_INTERVAL_S
        logging.getLogger("lasgd").warning(f"{self._label}: {text}")

    def _describe(self, elapsed_s: float, is_complete: bool) -> str:
        amount = f"{self._done_bytes / 1e6:,.1f} of {self._total_bytes / 1e6:,.1f} MB"
        if not self._done_bytes:
            return amount
        if is_complete:
            return f"{amount} in {elapsed_s:,.1f} s"
        remaining_s = elapsed_s * (self._total_bytes / self._done_bytes - 1)
        return f"{amount}, {remaining_s:,.0f} s left"
