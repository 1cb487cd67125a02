"""Detects stalled ranks, which still participate in rounds but take no local steps, for example due to hung I/O.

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
from types import FrameType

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
"""The stall threshold in seconds before a rank's first step, which may include model compilation.
"""


_LIBRARY_PREFIXES = (
    *map(sysconfig.get_path, ("purelib", "platlib", "stdlib")),
    str(Path(__file__).parents[3]),
    "<",
)
"""Path prefixes of library code, which is skipped when reporting where a stalled rank's own code is
stuck."""


class StallDetector:
    """Reports ranks that have stopped taking local steps.

    The communicator updates it; any thread may read it.
    """

    def __init__(self) -> None:
        """Creates the detector.

        Call it on the training thread, whose stack is reported when this rank stalls.
        """
        self.stalled: Mapping[int, float] = {}
        """Maps each stalled rank to its seconds without a local step, as of the latest round."""
        self.limit_s = FIRST_STEP_S
        """The largest stall threshold of any rank, in seconds without a local step."""
        self._warn: Callable[[str], None] = lambda message: None
        self._rank = 0
        self._training_thread = threading.get_ident()
        self._members: Sequence[int] = ()

    def set_logger(self, rank: int, warn: Callable[[str], None]) -> None:
        """Sets the function that receives stall reports, which only the leader and the affected rank emit."""
        self._rank = rank
        self._warn = warn

    def update(self, members: Sequence[int], table: np.ndarray, now_s: float) -> None:
        """Checks the step counts in the status `table` of a round that ended at `now_s` for stalled `members`."""
        steps = table[:, RankStatusField.LOCAL_STEPS]
        step_s = table[:, RankStatusField.STEP_S]
        if members is not self._members:
            self._members = members
            self._steps = steps
            self._latest_s, self._longest_s = (
                np.full(len(members), float(now_s)),
                np.zeros(len(members)),
            )
        pause_s = now_s - self._latest_s
        has_stepped = steps != self._steps
        self._longest_s[has_stepped] = np.maximum(self._longest_s, pause_s)[has_stepped]
        self._latest_s[has_stepped] = now_s
        self._steps = steps
        usual_s = np.where(step_s > 0, STEP_TIME_FACTOR * step_s, FIRST_STEP_S)
        limits_s = np.maximum(np.maximum(MIN_STALL_S, usual_s), PAUSE_FACTOR * self._longest_s)
        self.limit_s = float(limits_s.max())
        is_stalled = (now_s - self._latest_s > limits_s) & (table[:, RankStatusField.LEFT] == 0)
        if self.stalled or is_stalled.any():
            self._report_changes(is_stalled, pause_s)

    def _report_changes(self, is_stalled: np.ndarray, pause_s: np.ndarray) -> None:
        previous = self.stalled
        pauses_s = dict(zip(self._members, pause_s.tolist(), strict=True))
        self.stalled = {
            self._members[row]: pauses_s[self._members[row]]
            for row in is_stalled.nonzero()[0].tolist()
        }
        for rank in self._members:
            has_changed = (rank in previous) != (rank in self.stalled)
            if (
                len(self._members) == 1
                or not has_changed
                or self._rank not in (self._members[0], rank)
            ):
                continue
            if rank in previous:
                self._warn(f"rank {rank} takes local steps again, after {pauses_s[rank]:.0f} s")
                continue
            since = time.strftime("%H:%M:%S", time.localtime(time.time() - pauses_s[rank]))
            location = f". It is stalled at {self._current_line()}" if rank == self._rank else ""
            self._warn(
                f"rank {rank} has taken no local step for {pauses_s[rank]:.0f} s, since "
                f"{since}{location}"
            )

    def _current_line(self) -> str:
        """Returns the file and line that the training thread is executing, preferring user code over libraries."""
        entry = user_frames(sys._current_frames().get(self._training_thread))[-1]
        return f"{entry.filename}, line {entry.lineno}: {entry.line}"


def user_frames(frame: FrameType | None) -> list[traceback.FrameSummary]:
    """Returns the stack of `frame`, outermost call first, without library code unless there is no other."""
    stack = traceback.extract_stack(frame)
    return [entry for entry in stack if not entry.filename.startswith(_LIBRARY_PREFIXES)] or stack
