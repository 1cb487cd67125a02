"""The shared memory in which a rank of a DDP program shows its progress to its launcher.

A *position* numbers the step boundaries. All ranks of a start have the same position at the same
place in the program, so positions order the events of different machines without a clock. Whatever
a program saves after the step at position p is written before that rank reaches p + 1.
"""

from __future__ import annotations

import mmap
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

HOLD = -1
"""The `StopRequest.position` that makes a rank wait until the real one is known."""


class Progress(NamedTuple):
    """What a rank has reached."""

    position: int = 0
    settled: int = 0
    """The latest position at which no other thread or process of the rank was at work."""
    steps: int = 0
    stopped: int = 0
    """The position at which the rank has followed a `StopRequest`, negated if it was unsettled."""
    parameters: int = 0
    """The number of trained parameters, divided by the number of ranks."""
    pid: int = 0
    saved: int = 0
    """The position of the latest `torch.save`."""


class StopRequest(NamedTuple):
    """Asks a rank to send itself a signal at its first step after `position`."""

    signum: int = 0
    position: int = 0


class MachineProgress(NamedTuple):
    """What the ranks of one machine have reached."""

    ranks: Sequence[Progress]

    @property
    def earliest(self) -> int:
        """The position of the slowest rank."""
        return min(rank.position for rank in self.ranks)

    @property
    def latest(self) -> int:
        """The position of the fastest rank."""
        return max(rank.position for rank in self.ranks)

    @property
    def steps(self) -> int:
        """The optimizer steps of the fastest rank."""
        return max(rank.steps for rank in self.ranks)

    @property
    def settled(self) -> int:
        """The position before which all ranks have written whatever they had begun to write."""
        return min(rank.settled for rank in self.ranks)

    @property
    def saved(self) -> int:
        """The position of the latest `torch.save` of any rank."""
        return max(rank.saved for rank in self.ranks)

    @property
    def checkpoint_bytes(self) -> int:
        """A lower bound on this machine's share of a checkpoint: a byte for each parameter."""
        return max(rank.parameters for rank in self.ranks)


class ProgressFile:
    """The rank writes the `Progress`, and the launcher writes the `StopRequest`."""

    def __init__(self, path: Path):
        """Opens a file that `create` has made."""
        with open(path, "rb+") as file:
            memory = mmap.mmap(file.fileno(), 0)
        # Each aligned integer is read and written in one piece.
        self._integers = memoryview(memory).cast("q")

    @staticmethod
    def create(path: Path) -> ProgressFile:
        """Returns the file of a rank that has not started yet."""
        path.write_bytes(bytes(8 * len(Progress._fields + StopRequest._fields)))
        return ProgressFile(path)

    def detach(self) -> None:
        """Keeps the last values in place of the file, which Windows cannot delete while mapped."""
        self._integers = memoryview(bytearray(self._integers)).cast("q")

    def read_progress(self) -> Progress:
        """Returns what the rank has written last."""
        return Progress(*self._integers[: len(Progress._fields)])

    def write_progress(self, progress: Progress) -> None:
        """Shows `progress` to the launcher, apart from `saved`."""
        for index, value in enumerate(progress[:-1]):
            self._integers[index] = value

    def write_saved(self, position: int) -> None:
        """Shows `Progress.saved`, which other threads than the training thread may write."""
        self._integers[len(Progress._fields) - 1] = position

    def read_request(self) -> StopRequest:
        """Returns what the launcher has written last."""
        return StopRequest(*self._integers[len(Progress._fields) :])

    def write_request(self, request: StopRequest) -> None:
        """Shows `request` to the rank."""
        # The rank reads the signal first, so it never sees a signal without its position.
        self._integers[-1] = request.position
        self._integers[-2] = request.signum


def progress_path(folder: str | Path, rank: int) -> Path:
    """Returns the file of `rank` in its launcher's folder. It exists only if it is needed."""
    return Path(folder, f"{rank}.progress")
