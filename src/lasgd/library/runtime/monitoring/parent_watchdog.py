"""Detects that torchrun was killed with SIGKILL, which would otherwise leave its ranks running as orphans."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable

from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.runtime.lifecycle.component import RuntimeComponent


class ParentWatchdog(RuntimeComponent):
    """Stops the run if the torchrun process that launched this rank has died."""

    def __init__(self, counters: RankCounters, rank: int, leave: Callable[[], None] | None = None):
        """In an elastic run, the rank calls `leave` instead, so that the other machines continue."""
        self._counters = counters
        self._rank = rank
        self._leave = leave
        self._pid = os.getppid() if "TORCHELASTIC_RUN_ID" in os.environ else None

    def step_done(self) -> None:
        """Requests an early stop of all ranks, like `Averaging.stop`, if the parent torchrun process has died."""
        if self._pid is None or os.getppid() == self._pid:
            return
        self._pid = None
        if self._leave is None:
            self._counters.wants_stop = True
        else:
            self._leave()
        outcome = "it leaves the run" if self._leave else "all ranks end their training early"
        logging.getLogger("lasgd").warning(
            f"rank {self._rank}: torchrun, which has started it, was killed; {outcome}"
        )
