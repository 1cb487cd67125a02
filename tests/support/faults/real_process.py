"""The program of the real launchers and ranks that `real_cluster` starts.

python -m faults.real_process launcher ARGUMENTS
    is `lasgd run ARGUMENTS`
python -m faults.real_process rank FOLDER MACHINE
    trains, and writes its events to FOLDER/history
"""

import errno
import json
import logging
import os
import sys
import time
from pathlib import Path
from typing import Any, TextIO
from unittest import mock

import simulated_device
from faults.invariants import WarningRecorder
from faults.virtual_modules import replaced_globals
from faults.workload import LIBRARY_CONSTANTS, MAX_PROCESSES, STEP_SETS, Workload, train
from lasgd.commands import app

DEVICE_LOG = "devices.jsonl"
"""The file in which simulated devices record their use and their hazards."""
SLOW_DOWN = "slow-down"
"""While this file exists, a step takes ten times as long."""


def run_rank(folder: Path, machine: int) -> None:
    settings = json.loads((folder / "settings.json").read_text())
    number, log = _open_log(folder / "history")
    fsync = os.fsync
    kind = settings["devices"][machine % len(settings["devices"])]
    if kind != "cpu":
        rounding = "flushing" if kind == "mps" else "other"
        simulated_device.install(kind, rounding=rounding, log_file=str(folder / DEVICE_LOG))

    def record(kind: str, **details: Any) -> None:
        details |= {name: hex(details[name]) for name in STEP_SETS if name in details}
        log.write(json.dumps([time.monotonic(), number, kind, details]) + "\n")
        if kind == "stepped":
            (folder / "began").touch()
        if details.get("has_ended"):
            (folder / "ended").touch()

    def fsync_unless_full(descriptor: int) -> None:
        if (folder / f"full-{machine}").exists():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        fsync(descriptor)

    def compute() -> None:
        slowdown = 10 if (folder / SLOW_DOWN).exists() else 1
        time.sleep(slowdown * settings["step_s"][machine])

    record("started", machine=machine, pid=os.getpid())
    logging.getLogger("lasgd").addHandler(
        WarningRecorder(lambda message: record("warning", message=message))
    )
    with mock.patch.object(os, "fsync", fsync_unless_full):
        train(Workload(**settings["workload"]), number, folder / str(machine), record, compute)


def _open_log(folder: Path) -> tuple[int, TextIO]:
    """Returns the lowest number that no process of the run has taken yet, and its file."""
    for number in range(MAX_PROCESSES):
        try:
            return number, (folder / f"{number}.jsonl").open("x", buffering=1)
        except FileExistsError:
            continue
    raise RuntimeError(f"the run has started more than {MAX_PROCESSES} ranks")


if __name__ == "__main__":
    role, *arguments = sys.argv[1:]
    with replaced_globals(LIBRARY_CONSTANTS):
        if role == "launcher":
            sys.exit(app.main(["run", *arguments]))
        run_rank(Path(arguments[0]), int(arguments[1]))
