"""Detects stalled ranks, as with hung I/O, and ranks whose torchrun process was killed."""

from __future__ import annotations

import logging
import os
import sysconfig
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np

from lasgd.averaging.interface.status import RankCounters, RankRequestFlags, RankStatusField
from lasgd.system.process_trees import is_parent_alive
from lasgd.system.threads import TrainingThread

MIN_STALL_S = 60.0
"""The minimum seconds without a local step before a rank counts as stalled."""
STEP_TIME_FACTOR = 20.0
"""A rank counts as stalled only after this multiple of its usual step time."""

COLLECTIVE_ADVICE = (
    "Ranks take different numbers of steps, so they cannot call collectives of torch.distributed "
    "inside the training loop. Move them "
    "after the loop over the batches, and replace SyncBatchNorm with BatchNorm"
)

_LIBRARY_PREFIXES = (
    *map(sysconfig.get_path, ("purelib", "platlib", "stdlib")),
    str(Path(__file__).parents[2]),  # the lasgd package
    "<",  # frozen modules and generated code
)
"""The path prefixes of library code, which reports skip in order to point at the user's code."""


class StallDetector:
    """Reports ranks that have stopped taking local steps.

    The communicator updates the detector, and any thread may read it.
    """

    def __init__(self, rank: int, warn: Callable[[str], None]):
        self.thread = TrainingThread()
        """The thread whose stack is reported when this rank stalls."""
        self.stalled: frozenset[int] = frozenset()
        """The ranks that were stalled in the latest round."""
        self._rank = rank
        self._warn = warn
        self._last_steps: dict[int, tuple[float, float]] = {}  # by rank: the count, and since when
        self._reported: set[str] = set()

    def update(self, members: Sequence[int], table: np.ndarray, now_s: float) -> None:
        """Checks the step counts in the status `table` of a round that ended at `now_s`."""
        stalled = set()
        for rank, row in zip(members, table.tolist(), strict=True):
            steps, since_s = self._last_steps.get(rank, (-1, now_s))
            if row[RankStatusField.LOCAL_STEPS] != steps or row[RankStatusField.LEFT]:
                self._last_steps[rank] = row[RankStatusField.LOCAL_STEPS], now_s
            elif now_s - since_s > max(MIN_STALL_S, STEP_TIME_FACTOR * row[RankStatusField.STEP_S]):
                stalled.add(rank)
        for rank in stalled - self.stalled:
            # All ranks see the change, but only the leader and the affected rank report it.
            if len(members) > 1 and self._rank in (members[0], rank):
                self._report(rank)
        self.stalled = frozenset(stalled)

    def _report(self, rank: int) -> None:
        message = f"rank {rank} has taken no local step for a long time"
        if rank == self._rank:
            stack = traceback.extract_stack(self.thread.read_frame())
            own = [entry for entry in stack if not entry.filename.startswith(_LIBRARY_PREFIXES)]
            frame = (own or stack)[-1]
            message += f". It is stalled at {frame.filename}, line {frame.lineno}: {frame.line}"
            if any(entry.filename.endswith("distributed_c10d.py") for entry in stack):
                message += f". {COLLECTIVE_ADVICE}"
        # A pause that recurs, such as an evaluation, is reported only once.
        if message not in self._reported:
            self._reported.add(message)
            self._warn(message)


class ParentWatchdog:
    """Stops the run if the torchrun process that launched this rank has died.

    If torchrun is killed with SIGKILL, its ranks would otherwise keep running as orphans.
    """

    def __init__(self, counters: RankCounters, rank: int, leave: Callable[[], None] | None = None):
        """An elastic run passes `leave`, which is called instead of stopping all ranks."""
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
