"""Detects that torchrun was killed with SIGKILL, which would otherwise leave its ranks running as orphans."""

from __future__ import annotations

import logging
import os

from lasgd.core.rank_counters import RankCounters
from lasgd.runtime.lifecycle.component import RuntimeComponent


class ParentWatchdog(RuntimeComponent):
    """Stops the run if the torchrun process that launched this rank has died."""

    def __init__(self, counters: RankCounters, rank: int):
        self._counters, self._rank = counters, rank
        self._pid = os.getppid() if "TORCHELASTIC_RUN_ID" in os.environ else None

    def step_done(self) -> None:
        """Requests an early stop of all ranks, like `Averaging.stop`, if the parent torchrun process has died."""
        if self._pid is None or os.getppid() == self._pid:
            return
        self._pid = None
        self._counters.wants_stop = True
        logging.getLogger("lasgd").warning(
            f"rank {self._rank}: torchrun, which has started it, was killed; all ranks end their training early"
        )
