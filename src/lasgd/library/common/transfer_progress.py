"""Reports the progress of a long transfer: as a bar on a terminal, and otherwise as occasional log lines."""

from __future__ import annotations

import logging
import sys
import time

QUIET_S = 2.0
QUIET_BYTES = 10**6
"""A smaller transfer is reported only once it has taken this long."""
LOG_INTERVAL_S = 15.0
BAR_WIDTH = 20


class TransferProgress:
    """The progress of a transfer of `total_bytes`, which `label` describes, as in "rank 1 receives weights"."""

    def __init__(self, label: str, total_bytes: int):
        self._label = label
        self._total_bytes = total_bytes
        self._done_bytes = 0
        self._begin_s = time.monotonic()
        self._is_shown = False
        self._due_s = self._begin_s + (QUIET_S if total_bytes < QUIET_BYTES else 0.0)
        self._is_terminal = sys.stderr is not None and sys.stderr.isatty()
        self.advance(0)

    def advance(self, n_bytes: int) -> None:
        """Counts `n_bytes` more as transferred."""
        self._done_bytes += n_bytes
        now_s = time.monotonic()
        done = self._done_bytes
        total = self._total_bytes
        if not (self._is_shown if done >= total else now_s >= self._due_s):
            return
        self._is_shown, self._due_s = (
            done < total,
            now_s + (0.1 if self._is_terminal else LOG_INTERVAL_S),
        )
        text = f"{done / 1e6:,.1f} of {total / 1e6:,.1f} MB"
        elapsed_s = now_s - self._begin_s
        if done:
            text += (
                f", {elapsed_s * (total / done - 1):,.0f} s left"
                if done < total
                else f" in {elapsed_s:,.1f} s"
            )
        if self._is_terminal:
            bar = "#" * (BAR_WIDTH * done // total)
            end = "" if done < total else "\n"
            print(
                f"\r{self._label} [{bar:{BAR_WIDTH}}] {text}\x1b[K",
                end=end,
                file=sys.stderr,
                flush=True,
            )
        else:
            logging.getLogger("lasgd").warning(f"{self._label}: {text}")

    def close(self) -> None:
        """Ends the line of an unfinished bar."""
        if self._is_terminal and self._is_shown:
            print(file=sys.stderr)
        self._is_shown = False
