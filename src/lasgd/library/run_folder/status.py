"""Determines from a run folder whether its run is in progress, has ended, or has crashed."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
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


def read_status(folder: Path) -> RunStatus:
    """Returns the current state of the run in `folder`.

    Raises ConfigurationError if it is not a run folder.
    """
    if not any((folder / name).exists() for name in _RUN_FILES):
        problem = "is not a run folder" if folder.is_dir() else "does not exist"
        raise ConfigurationError(f"{folder} {problem}.")
    lines = read_progress(folder)
    latest: Mapping[str, Any] = lines[-1] if lines else {}
    mtimes = [path.stat().st_mtime for name in _RUN_FILES if (path := folder / name).exists()]
    silent_s = max(0.0, time.time() - max(mtimes, default=0.0))
    settings = folder / "settings.json"  # written when `lasgd train` starts, also to resume a run
    since = settings.stat().st_mtime if settings.exists() else 0.0
    run = _read_record(folder, since=max(since, latest.get("started_at", 0.0)))
    if run is not None:
        return RunStatus(run["status"], lines, run, silent_s)
    # otherwise the folder is on a network disk
    is_local = latest.get("host", host_id()) == host_id()
    has_vanished = silent_s > HEARTBEAT_TIMEOUT_S and is_local and is_locked(folder) is False
    return RunStatus("vanished" if has_vanished else "running", lines, None, silent_s)


def newest_run(folder: Path) -> Path:
    """Returns the most recently modified run folder in `folder`.

    Raises ConfigurationError if there is none.
    """
    candidates = [
        (path.stat().st_mtime, path.parent)
        for name in _RUN_FILES
        for path in folder.glob(f"*/{name}")
    ]
    if not candidates:
        raise ConfigurationError(
            f"there is no run in {folder.resolve()}. Specify a run folder: lasgd watch DIR."
        )
    return max(candidates)[1]


def _read_record(folder: Path, since: float) -> Mapping[str, Any] | None:
    """Returns the contents of run.json, or None if it is missing or was written before the run was resumed."""
    path = folder / "run.json"
    with contextlib.suppress(ConfigurationError, OSError):
        if path.stat().st_mtime >= since:
            record = read_json(path)
            return record if isinstance(record, dict) and "status" in record else None
    return None
