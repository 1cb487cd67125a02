"""The local steps of each rank, written one by one: what a rank that is killed has still to say for itself.

Only runs with faults on purpose keep these logs, in logs/steps-RANK.bin. An entry has 32 bytes, and takes some tens of
microseconds to hand to the system, which keeps it when the rank is gone.
"""

from __future__ import annotations

import contextlib
import os
import re
import struct
import threading
import time
import weakref
from pathlib import Path
from typing import NamedTuple

_ENTRY = struct.Struct("<dqqd")
_NAME = re.compile(r"steps-(\d+)\.bin")


class StepRecord(NamedTuple):
    """One local step, as the rank saw it at the step boundary."""

    at: float
    """Wall-clock time."""
    samples: int
    """Samples that the rank has processed by then."""
    round: int
    """Rounds that were finished by then."""
    cpu_wait_s: float = 0.0
    """Seconds for which its threads could have gone on by then, but had no core, added up. 0 where no Linux tells.

    All that run Python count, because the training thread also waits for those that hold the interpreter's lock."""


class StepLog:
    """Writes the log of one rank."""

    def __init__(self, out: Path, rank: int):
        self._file = os.open(out / "logs" / f"steps-{rank}.bin", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        weakref.finalize(self, os.close, self._file)
        self._files: dict[int, int] = {}
        self._no_core_ns: dict[int, int] = {}  # of each thread that runs Python, since it began

    def add(self, samples: int, round_: int) -> None:
        """Adds a step that has just been taken. For one thread.

        Errors of the disk do not end the run: the log has a gap then.
        """
        with contextlib.suppress(OSError):
            os.write(self._file, _ENTRY.pack(time.time(), samples, round_, self._no_core_s()))

    def _no_core_s(self) -> float:
        # Of itself the thread asks the system: after a fork, `native_id` is still that of the parent's thread.
        for number in {threading.get_native_id(), *(thread.native_id or 0 for thread in threading.enumerate())}:
            with contextlib.suppress(OSError, IndexError, ValueError):  # it has just ended, or this is no Linux
                self._no_core_ns[number] = int(os.pread(self._waits_of(number), 100, 0).split()[1])
        return sum(self._no_core_ns.values()) / 1e9

    def _waits_of(self, thread: int) -> int:
        """The file in which the system says how long a thread has waited for a core."""
        if thread not in self._files:
            self._files[thread] = os.open(f"/proc/self/task/{thread}/schedstat", os.O_RDONLY)
            weakref.finalize(self, os.close, self._files[thread])
        return self._files[thread]


def read_steps(out: Path) -> dict[int, list[StepRecord]]:
    """The steps of every rank that has taken any, by rank."""
    found = {}
    for path in (out / "logs").glob("steps-*.bin"):
        name, data = _NAME.fullmatch(path.name), path.read_bytes()
        whole = len(data) // _ENTRY.size * _ENTRY.size
        if name is not None and whole:
            found[int(name[1])] = [StepRecord(*entry) for entry in _ENTRY.iter_unpack(data[:whole])]
    return dict(sorted(found.items()))


def remove_step_logs(out: Path) -> None:
    """Removes the logs of an earlier run in this folder."""
    for path in (out / "logs").glob("steps-*.bin"):
        path.unlink(missing_ok=True)
