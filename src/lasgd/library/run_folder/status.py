"""Determines from a run folder whether its run is in progress, has ended, or has crashed.

The clocks of the run's host, of a network disk and of the reader may be hours apart, or jump. Only
the first reading therefore compares a file's time with the reader's clock.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.run_folder.lock import is_locked
from lasgd.library.run_folder.progress import PROGRESS_FILE, host_id, read_progress
from lasgd.library.run_folder.records import Status, read_json

HEARTBEAT_TIMEOUT_S = 15.0
"""A run updates its progress every second, and is reported as unresponsive after this long without
an update."""

_RUN_FILES = (PROGRESS_FILE, "run.json", "settings.json")


@dataclass(frozen=True)
class RunStatus:
    """The state of a run, as read from its run folder."""

    status: Status | Literal["running", "vanished"]
    """`vanished` means that all processes exited without writing run.json. Only the run's own host
    can detect it."""
    lines: Sequence[Mapping[str, Any]]
    """The lines of progress.jsonl, if any. The last one is the current state and has the per-rank
    statistics."""
    run: Mapping[str, Any] | None
    """The contents of run.json, once the run has ended."""
    silent_s: float
    """Seconds since the run folder was last updated."""
    modified_at: Sequence[float] = ()
    """The modification times of the run's files."""
    read_s: float = 0.0
    """The `time.perf_counter()` at which they were read."""


def read_status(folder: Path, previous: RunStatus | None = None) -> RunStatus:
    """Returns the current state of the run in `folder`.

    Pass the `previous` result when polling, so that the silence is measured by the reader alone.
    Raises ConfigurationError if it is not a run folder.
    """
    if not any((folder / name).exists() for name in _RUN_FILES):
        problem = "is not a run folder" if folder.is_dir() else "does not exist"
        raise ConfigurationError(f"{folder} {problem}.")
    lines = read_progress(folder)
    latest: Mapping[str, Any] = lines[-1] if lines else {}
    modified_at = [_modified_at(folder / name) for name in _RUN_FILES]
    progress_at, _, settings_at = modified_at
    now_s = time.perf_counter()
    if previous is None:
        silent_s = max(0.0, time.time() - max(modified_at))
    elif modified_at == previous.modified_at:
        silent_s = previous.silent_s + now_s - previous.read_s
    else:
        silent_s = 0.0
    current = RunStatus("running", lines, None, silent_s, modified_at, now_s)

    # A resumed run may find the run.json of its previous attempt, which is older than its own
    # start. `lasgd train` marks that start by writing settings.json.
    started_at = max(settings_at, progress_at - latest.get("attempt_s", math.inf))
    run = _read_record(folder, since=started_at)
    if run is not None:
        return replace(current, status=run["status"], run=run)

    # If the folder is on a network disk, the locks of another host are not visible here.
    is_local = latest.get("host", host_id()) == host_id()
    if silent_s > HEARTBEAT_TIMEOUT_S and is_local and is_locked(folder) is False:
        # A finished run is never resumed, so its record only looks old if the clock was set back.
        run = _read_record(folder, since=0.0)
        if run is not None and run["status"] == "finished":
            return replace(current, status="finished", run=run)
        return replace(current, status="vanished")
    return current


def newest_run(folder: Path) -> Path:
    """Returns the most recently modified run folder in `folder`.

    Raises ConfigurationError if there is none.
    """
    candidates = []
    for name in _RUN_FILES:
        for path in folder.glob(f"*/{name}"):
            candidates.append((path.stat().st_mtime, path.parent))
    if not candidates:
        raise ConfigurationError(
            f"there is no run in {folder.resolve()}. Specify a run folder: lasgd watch DIR."
        )
    _, newest = max(candidates)
    return newest


def _modified_at(path: Path) -> float:
    """Returns the Unix time at which a file was last modified, or 0 if it is missing."""
    if not path.exists():
        return 0.0
    return path.stat().st_mtime


def _read_record(folder: Path, since: float) -> Mapping[str, Any] | None:
    """Returns the contents of run.json, or None if it is missing or older than `since`."""
    path = folder / "run.json"
    with contextlib.suppress(ConfigurationError, OSError):
        if path.stat().st_mtime >= since:
            record = read_json(path)
            if isinstance(record, dict) and "status" in record:
                return record
    return None
