"""Detects that torchrun was killed with SIGKILL, which leaves its ranks running as orphans."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable

from lasgd.library.core.status.rank_counters import RankCounters, RankRequestFlags
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.system.process_groups import is_parent_alive


class ParentWatchdog(RuntimeComponent):
    """Stops the run if the torchrun process that launched this rank has died."""

    def __init__(self, counters: RankCounters, rank: int, leave: Callable[[], None] | None = None):
        """In an elastic run, the rank calls `leave` instead, so that other machines continue."""
        self._counters = counters
        self._rank = rank
        self._leave = leave
        self._parent_pid: int | None = None  # None if there is nothing to watch
        if "TORCHELASTIC_RUN_ID" in os.environ:
            self._parent_pid = os.getppid()

    def step_done(self) -> None:
        """Asks all ranks to stop, like `Averaging.stop`, if torchrun has died."""
        if self._parent_pid is None or is_parent_alive(self._parent_pid):
            return
        self._parent_pid = None
        if self._leave is None:
            self._counters.request(RankRequestFlags.END)
            outcome = "all ranks end their training early"
        else:
            self._leave()
            outcome = "it leaves the run"
        logging.getLogger("lasgd").warning(
            f"rank {self._rank}: torchrun, which has started it, was killed; {outcome}"
        )
