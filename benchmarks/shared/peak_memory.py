"""Measures the peak memory of this process on Linux."""

from __future__ import annotations

import threading
import time
from pathlib import Path

MEMORY_POLL_S = 0.2


class PeakMemory:
    """Samples this process's anonymous memory, which excludes mapped files such as libraries."""

    def __init__(self) -> None:
        self.peak_bytes = self.current_bytes()
        threading.Thread(target=self._sample, daemon=True).start()

    @staticmethod
    def current_bytes() -> int:
        """Returns the resident bytes that no file backs."""
        status = Path("/proc/self/status").read_text()
        return 1024 * int(status.partition("RssAnon:")[2].split()[0])

    def _sample(self) -> None:
        while True:
            self.peak_bytes = max(self.peak_bytes, self.current_bytes())
            time.sleep(MEMORY_POLL_S)
