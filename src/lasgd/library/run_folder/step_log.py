"""A binary log of every local step of a rank, which remains complete if the rank is killed.

Only runs with injected faults write these logs, to logs/steps-RANK.bin. An entry has 32 bytes and
is written without buffering, which takes some tens of microseconds.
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

_ENTRY = struct.Struct("<dqqd")  # the fields of a StepRecord
_NAME = re.compile(r"steps-(\d+)\.bin")


class StepRecord(NamedTuple):
    """The time and the progress of a rank at the end of one local step."""

    at: float
    """Unix time at which the step ended."""
    samples: int
    """Number of samples that the rank has processed so far."""
    round: int
    """Number of averaging rounds completed so far."""
    cpu_wait_s: float = 0.0
    """Total seconds that the rank's Python threads, which share the GIL, have waited for a CPU. 0
    except on Linux."""


class StepLog:
    """Appends a record of each local step to the step log of one rank. Not thread-safe."""

    def __init__(self, out: Path, rank: int):
        path = out / "logs" / f"steps-{rank}.bin"
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        weakref.finalize(self, os.close, self._file)
        self._schedstats: dict[int, int] = {}  # file descriptors, by thread id
        self._cpu_wait_ns: dict[int, int] = {}  # cumulative, by thread id

    def add(self, samples: int, round_: int) -> None:
        """Logs the local step that has just ended.

        I/O errors are ignored and leave a gap in the log.
        """
        with contextlib.suppress(OSError):
            os.write(self._file, _ENTRY.pack(time.time(), samples, round_, self._cpu_wait_s()))

    def _cpu_wait_s(self) -> float:
        # After a fork, `native_id` still refers to the parent's thread, so query the current
        # thread's id.
        thread_ids = {threading.get_native_id()}
        thread_ids.update(thread.native_id or 0 for thread in threading.enumerate())
        for thread_id in thread_ids:
            # This fails if the thread has exited, or on another system than Linux.
            with contextlib.suppress(OSError, IndexError, ValueError):
                fields = os.pread(self._schedstat(thread_id), 100, 0).split()
                self._cpu_wait_ns[thread_id] = int(fields[1])  # the time spent on a run queue
        return sum(self._cpu_wait_ns.values()) / 1e9

    def _schedstat(self, thread: int) -> int:
        """Returns a descriptor of the file in which Linux reports a thread's scheduling times."""
        if thread not in self._schedstats:
            self._schedstats[thread] = os.open(f"/proc/self/task/{thread}/schedstat", os.O_RDONLY)
            weakref.finalize(self, os.close, self._schedstats[thread])
        return self._schedstats[thread]


def read_steps(out: Path) -> dict[int, list[StepRecord]]:
    """Returns the logged local steps in the run folder `out`, by rank."""
    steps = {}
    for path in (out / "logs").glob("steps-*.bin"):
        name = _NAME.fullmatch(path.name)
        data = path.read_bytes()
        # A failed write may have left an incomplete entry at the end.
        size = len(data) // _ENTRY.size * _ENTRY.size
        if name is not None and size:
            steps[int(name[1])] = [StepRecord(*entry) for entry in _ENTRY.iter_unpack(data[:size])]
    return dict(sorted(steps.items()))


def remove_step_logs(out: Path) -> None:
    """Deletes the step logs that an earlier run has left in the run folder `out`."""
    for path in (out / "logs").glob("steps-*.bin"):
        path.unlink(missing_ok=True)
