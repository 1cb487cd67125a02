"""What a run folder tells of a training that goes on, has ended, or has vanished."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from lasgd.errors import ConfigurationError
from lasgd.run_folder.lock import is_deserted
from lasgd.run_folder.progress import PROGRESS_FILE, read_progress, this_host
from lasgd.run_folder.records import Status, read_json

HEARTBEAT_TIMEOUT_S = 15.0
"""A running training writes a line every second; a longer silence than this is worth a word."""

_TRACES = (PROGRESS_FILE, "run.json", "settings.json")


@dataclass(frozen=True)
class RunStatus:
    """One look at a run folder."""

    status: Status | Literal["running", "vanished"]
    """`vanished`: no process is at work in the folder any more, and none has said how the run has ended. Other hosts
    cannot tell, and say `running`."""
    lines: Sequence[Mapping[str, Any]]
    """progress.jsonl. The last line is the present state and has the ranks; there may be none."""
    run: Mapping[str, Any] | None
    """run.json, once the run has ended."""
    silent_s: float
    """Seconds since the last sign of life."""


def read_status(folder: Path) -> RunStatus:
    """Looks at a run. Raises ConfigurationError if `folder` is no run folder."""
    if not any((folder / name).exists() for name in _TRACES):
        what = "is not a run folder" if folder.is_dir() else "does not exist"
        raise ConfigurationError(f"{folder} {what}.")
    lines = read_progress(folder)
    latest: Mapping[str, Any] = lines[-1] if lines else {}
    signs = [path.stat().st_mtime for name in _TRACES if (path := folder / name).exists()]
    silent_s = max(0.0, time.time() - max(signs, default=0.0))
    settings = folder / "settings.json"  # written when `lasgd train` starts, also to resume a run
    since = settings.stat().st_mtime if settings.exists() else 0.0
    run = _read_end(folder, since=max(since, latest.get("started_at", 0.0)))
    if run is not None:
        return RunStatus(run["status"], lines, run, silent_s)
    is_here = latest.get("host", this_host()) == this_host()  # else the folder is on a network disk
    is_gone = silent_s > HEARTBEAT_TIMEOUT_S and is_here and is_deserted(folder)
    return RunStatus("vanished" if is_gone else "running", lines, None, silent_s)


def newest_run(folder: Path) -> Path:
    """The run in `folder` in which something has changed last. Raises ConfigurationError if there is none."""
    changed = [(path.stat().st_mtime, path.parent) for name in _TRACES for path in folder.glob(f"*/{name}")]
    if not changed:
        raise ConfigurationError(f"there is no run in {folder.resolve()}. Name a run folder: lasgd watch DIR.")
    return max(changed)[1]


def _read_end(folder: Path, since: float) -> Mapping[str, Any] | None:
    """run.json, unless it is from an earlier part of a run that has been resumed."""
    path = folder / "run.json"
    with contextlib.suppress(ConfigurationError, OSError):
        if path.stat().st_mtime >= since:
            found = read_json(path)
            return found if isinstance(found, dict) and "status" in found else None
    return None
