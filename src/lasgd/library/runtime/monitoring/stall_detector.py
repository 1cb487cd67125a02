"""Detects stalled ranks, which take part in rounds but take no local steps, as with hung I/O.

A stalled rank blocks no other rank and may resume at any time, so it is only reported: which rank
it is, since when, and, in its own log, the line of code that it is executing.
"""

from __future__ import annotations

import sys
import sysconfig
import threading
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import numpy as np

from lasgd.library.core.status_header import RankStatusField

MIN_STALL_S = 30.0
"""The minimum seconds without a local step before a rank counts as stalled."""
STEP_TIME_FACTOR = 20.0
"""A rank counts as stalled only after this multiple of its usual step time."""
PAUSE_FACTOR = 2.0
"""A rank counts as stalled only after this multiple of its longest earlier pause, such as an
evaluation."""
FIRST_STEP_S = 300.0
"""The stall threshold before a rank's first step, which may include compiling the model."""

COLLECTIVE_ADVICE = (
    "Ranks take different numbers of steps, so they cannot call collectives of torch.distributed "
    "inside the training loop. For a scalar, use averaging.all_reduce. Move other collectives "
    "after the loop over the batches, and replace SyncBatchNorm with BatchNorm"
)

_LIBRARY_PREFIXES = (
    *map(sysconfig.get_path, ("purelib", "platlib", "stdlib")),
    str(Path(__file__).parents[3]),  # the lasgd package
    "<",  # frozen modules and generated code
)
"""The path prefixes of library code, which reports skip in order to point at the user's code."""


class StallDetector:
    """Reports ranks that have stopped taking local steps.

    The communicator updates it; any thread may read it.
    """

    def __init__(self, rank: int, warn: Callable[[str], None]):
        """Creates the detector.

        Call it on the training thread, whose stack is reported when this rank stalls.
        """
        self.stalled: Mapping[int, float] = {}
        """Maps each stalled rank to its seconds without a local step, as of the latest round."""
        self.limit_s = FIRST_STEP_S
        """The largest stall threshold of any rank, in seconds without a local step."""
        self._rank = rank
        self._warn = warn
        self._training_thread = threading.get_ident()

        self._members: Sequence[int] = ()
        # These have one element per member.
        self._steps = np.zeros(0)
        self._last_step_s = np.zeros(0)  # the end of the round that last showed a new step
        self._longest_pause_s = np.zeros(0)

    def update(self, members: Sequence[int], table: np.ndarray, now_s: float) -> None:
        """Checks the step counts in the status `table` of a round that ended at `now_s`."""
        steps = table[:, RankStatusField.LOCAL_STEPS]
        if members is not self._members:  # a membership change restarts all measurements
            self._members = members
            self._steps = steps
            self._last_step_s = np.full(len(members), float(now_s))
            self._longest_pause_s = np.zeros(len(members))

        pauses_s = now_s - self._last_step_s
        has_stepped = steps != self._steps
        self._steps = steps
        self._last_step_s[has_stepped] = now_s
        # A pause counts only once it has ended, or a stalled rank would raise its own threshold.
        longest_s = np.maximum(self._longest_pause_s, pauses_s)
        self._longest_pause_s[has_stepped] = longest_s[has_stepped]

        limits_s = self._limits_s(table[:, RankStatusField.STEP_S])
        self.limit_s = float(limits_s.max())
        is_in_loop = table[:, RankStatusField.LEFT] == 0
        is_stalled = is_in_loop & (now_s - self._last_step_s > limits_s)
        if self.stalled or is_stalled.any():
            self._report_changes(is_stalled, pauses_s)

    def _limits_s(self, step_s: np.ndarray) -> np.ndarray:
        """Returns each member's stall threshold. Its `step_s` is 0 before its first step."""
        by_step_time_s = np.where(step_s > 0, STEP_TIME_FACTOR * step_s, FIRST_STEP_S)
        by_pauses_s = PAUSE_FACTOR * self._longest_pause_s
        return np.maximum(np.maximum(MIN_STALL_S, by_step_time_s), by_pauses_s)

    def _report_changes(self, is_stalled: np.ndarray, pauses_s: np.ndarray) -> None:
        members = self._members
        pause_of = dict(zip(members, pauses_s.tolist(), strict=True))
        stalled_ranks = [members[row] for row in is_stalled.nonzero()[0].tolist()]
        previous = self.stalled
        # The mapping is replaced and never modified, because other threads read it.
        self.stalled = {rank: pause_of[rank] for rank in stalled_ranks}
        if len(members) == 1:
            return
        for rank in members:
            # All ranks see the change, but only the leader and the affected rank report it.
            if self._rank not in (members[0], rank):
                continue
            if rank in self.stalled and rank not in previous:
                self._warn(self._describe_stall(rank, pause_of[rank]))
            elif rank in previous and rank not in self.stalled:
                self._warn(f"rank {rank} takes local steps again, after {pause_of[rank]:.0f} s")

    def _describe_stall(self, rank: int, pause_s: float) -> str:
        since = time.strftime("%H:%M:%S", time.localtime(time.time() - pause_s))
        message = f"rank {rank} has taken no local step for {pause_s:.0f} s, since {since}"
        if rank != self._rank:
            return message
        stack = traceback.extract_stack(sys._current_frames().get(self._training_thread))
        own = [entry for entry in stack if not entry.filename.startswith(_LIBRARY_PREFIXES)]
        frame = (own or stack)[-1]
        message += f". It is stalled at {frame.filename}, line {frame.lineno}: {frame.line}"
        if any(entry.filename.endswith("distributed_c10d.py") for entry in stack):
            message += f". {COLLECTIVE_ADVICE}"
        return message
