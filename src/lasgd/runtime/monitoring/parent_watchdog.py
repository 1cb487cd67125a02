"""Notices that torchrun was killed. It ends its ranks when it ends in any other way; now nobody would."""

from __future__ import annotations

import logging
import os

from lasgd.core.counters import Tally
from lasgd.runtime.lifecycle.component import Part


class Launcher(Part):
    """The torchrun that has started this rank, if one has."""

    def __init__(self, tally: Tally, rank: int):
        self._tally, self._rank = tally, rank
        self._pid = os.getppid() if "TORCHELASTIC_RUN_ID" in os.environ else None

    def step_done(self) -> None:
        """If torchrun is gone, asks all ranks to end in the same round, as `Averaging.stop` does."""
        if self._pid is None or os.getppid() == self._pid:
            return
        self._pid = None
        self._tally.wants_stop = True
        logging.getLogger("lasgd").warning(
            f"rank {self._rank}: torchrun, which has started it, was killed; all ranks end their training early"
        )
