"""A binary log of every local step of a rank, which remains complete if the rank is killed.

Only runs with injected faults write these logs, to logs/steps-RANK.bin. An entry has 32 bytes and
is written without buffering, which takes some tens of microseconds.
"""

from __future__ import annotations

import contextlib
import re
import struct
import time
import weakref
from pathlib import Path
from typing import NamedTuple

from lasgd.library.system.host import CpuWaitMeter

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
        self._file = open(path, "ab", buffering=0)  # noqa: SIM115
        weakref.finalize(self, self._file.close)
        self._cpu_wait = CpuWaitMeter()

    def add(self, samples: int, round_: int) -> None:
        """Logs the local step that has just ended.

        I/O errors are ignored and leave a gap in the log.
        """
        with contextlib.suppress(OSError):
            self._file.write(_ENTRY.pack(time.time(), samples, round_, self._cpu_wait.total_s()))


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
