"""Notices ranks that take no local steps any more, although they answer in rounds: a forward pass is stuck, or a disk.

Nobody waits for such a rank, so it ends nothing. It may be back at any moment, after a long evaluation or a breakpoint
perhaps. People are told which rank it is, since when, and in its own log also where in the code it stands.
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

from lasgd.core.header import Column

MIN_S = 30.0
"""No rank stands still before so many seconds without a local step."""
TIMES = 20.0
"""Nor before so many times the duration of its steps."""
AS_BEFORE = 2.0
"""Nor before so many times its longest pause so far, which may have been an evaluation."""
FIRST_STEP_S = 300.0
"""As long as a rank has not taken a step, it may be compiling its model."""


_NOT_THE_USERS = (*map(sysconfig.get_path, ("purelib", "platlib", "stdlib")), str(Path(__file__).parents[1]), "<")
"""How the names of files begin that hold torch, lasgd, Python and the like."""


class StallDetector:
    """Which ranks stand still. The communicator takes in each round; any thread may read the plain attributes."""

    def __init__(self) -> None:
        """To be made on the training thread."""
        self.standing: Mapping[int, float] = {}
        """By rank: seconds without a local step, as of the latest round. Only ranks that stand still are in it."""
        self.limit_s = FIRST_STEP_S
        """A rank that stands still has taken no local step for longer than this."""
        self._tell: Callable[[str], None] = lambda text: None
        self._rank = 0
        self._training_thread = threading.get_ident()
        self._members: Sequence[int] = ()

    def tell(self, rank: int, note: Callable[[str], None]) -> None:
        """Calls `note` when a rank stands still, and when it goes on: on the first rank, and on the one concerned."""
        self._rank, self._tell = rank, note

    def update(self, members: Sequence[int], table: np.ndarray, now_s: float) -> None:
        """Takes in what all `members` said in a round that ended at `now_s`, (members, columns)."""
        steps, step_s = table[:, Column.LOCAL_STEPS], table[:, Column.STEP_S]
        if members is not self._members:
            self._members, self._steps = members, steps
            self._latest_s, self._longest_s = np.full(len(members), float(now_s)), np.zeros(len(members))
        pause_s, has_moved = now_s - self._latest_s, steps != self._steps
        self._longest_s[has_moved] = np.maximum(self._longest_s, pause_s)[has_moved]
        self._latest_s[has_moved], self._steps = now_s, steps
        usual_s = np.where(step_s > 0, TIMES * step_s, FIRST_STEP_S)
        limits_s = np.maximum(np.maximum(MIN_S, usual_s), AS_BEFORE * self._longest_s)
        self.limit_s = float(limits_s.max())
        is_standing = (now_s - self._latest_s > limits_s) & (table[:, Column.LEFT] == 0)
        if self.standing or is_standing.any():
            self._note(is_standing, pause_s)

    def _note(self, is_standing: np.ndarray, pause_s: np.ndarray) -> None:
        before, pauses_s = self.standing, dict(zip(self._members, pause_s.tolist(), strict=True))
        self.standing = {self._members[row]: pauses_s[self._members[row]] for row in is_standing.nonzero()[0].tolist()}
        for rank in self._members:
            has_changed = (rank in before) != (rank in self.standing)
            if len(self._members) == 1 or not has_changed or self._rank not in (self._members[0], rank):
                continue
            if rank in before:
                self._tell(f"rank {rank} takes local steps again, after {pauses_s[rank]:.0f} s")
                continue
            since = time.strftime("%H:%M:%S", time.localtime(time.time() - pauses_s[rank]))
            where = f". It stands in {self._place()}" if rank == self._rank else ""
            self._tell(f"rank {rank} has taken no local step for {pauses_s[rank]:.0f} s, since {since}{where}")

    def _place(self) -> str:
        """Where the training thread is: the innermost line of the user's own code, if there is any."""
        frame = sys._current_frames().get(self._training_thread)
        stack = traceback.extract_stack(frame)
        own = [place for place in stack if not place.filename.startswith(_NOT_THE_USERS)]
        place = (own or stack)[-1]
        return f"{place.filename}, line {place.lineno}: {place.line}"
