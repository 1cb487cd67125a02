"""Notices that torchrun was killed. It ends its ranks when it ends in any other way; now nobody would."""

from __future__ import annotations

import logging
import os

from lasgd.core.counters import RankCounters
from lasgd.runtime.lifecycle.component import Component


class ParentWatchdog(Component):
    """The torchrun that has started this rank, if one has."""

    def __init__(self, counters: RankCounters, rank: int):
        self._counters, self._rank = counters, rank
        self._pid = os.getppid() if "TORCHELASTIC_RUN_ID" in os.environ else None

    def step_done(self) -> None:
        """If torchrun is gone, asks all ranks to end in the same round, as `Averaging.stop` does."""
        if self._pid is None or os.getppid() == self._pid:
            return
        self._pid = None
        self._counters.wants_stop = True
        logging.getLogger("lasgd").warning(
            f"rank {self._rank}: torchrun, which has started it, was killed; all ranks end their training early"
        )
