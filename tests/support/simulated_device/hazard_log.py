"""Records what could corrupt data or crash on a real device."""

import json
import os
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from simulated_device import callers
from simulated_device.costs import call_site
from simulated_device.state import lock, settings


class Hazard(NamedTuple):
    """Two call sites that conflict. `earlier` is empty if one call is wrong by itself."""

    kind: str
    earlier: str
    later: str


class Log(NamedTuple):
    """What the processes with one `log_file` have recorded."""

    kinds: list[str]
    """The device of each process that has used one."""
    hazards: list[Hazard]


hazards: Counter[Hazard] = Counter()
"""How often each hazard has occurred in this process."""


def record(kind: str, earlier: str, later: str) -> None:
    hazard = Hazard(kind, earlier, later)
    with lock:
        if hazard not in hazards:
            _append_to_file({"hazard": hazard})
        hazards[hazard] += 1


def note_use() -> None:
    """Notes that the calling thread uses the device. MPS tolerates only one thread."""
    thread = callers.current_thread().origin
    process = thread.process
    with lock:
        if process.first_thread is None:
            process.first_thread = thread
            _append_to_file({"kind": settings.kind})
    if settings.is_mps and thread is not process.first_thread:
        record("second thread on MPS", "", call_site())


def reset() -> None:
    """Forgets the hazards, and which thread has used the device."""
    callers.real_process.first_thread = None
    hazards.clear()


def read_log(path: str | os.PathLike[str]) -> Log:
    log = Log([], [])
    if not Path(path).exists():
        return log
    for line in Path(path).read_text().splitlines():
        entry = json.loads(line)
        if "hazard" in entry:
            log.hazards.append(Hazard(*entry["hazard"]))
        else:
            log.kinds.append(entry["kind"])
    return log


def _append_to_file(entry: dict[str, object]) -> None:
    if settings.log_file is not None:
        with open(settings.log_file, "a") as file:
            file.write(json.dumps(entry) + "\n")
