"""Determines from a run folder whether its run is in progress, has ended, or has crashed."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Literal

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.run_folder.lock import is_locked
from lasgd.library.run_folder.progress import PROGRESS_FILE, STATE_FILE, host_id, read_state
from lasgd.library.run_folder.records import Status, read_run

HEARTBEAT_TIMEOUT_S = 15.0
"""A run updates its state every second, and is reported as unresponsive after this long without an
update."""

_RUN_FILES = (STATE_FILE, PROGRESS_FILE, "run.json", "settings.json")


def read_status(folder: Path) -> Status | Literal["running", "vanished"]:
    """Returns the status of the run in `folder`. Raises ConfigurationError if there is none.

    `vanished` means that all processes have exited without writing run.json. Only the run's own
    host can detect that, because the locks of other hosts are not visible on a network disk.
    """
    modified_at = _modified_at(folder)
    if not modified_at:
        raise ConfigurationError(f"{folder} is not a run folder.")
    if (folder / "run.json").exists():
        return read_run(folder).status
    state = read_state(folder)
    is_local = state is None or state["host"] == host_id()
    is_silent = time.time() - modified_at > HEARTBEAT_TIMEOUT_S
    if is_local and is_silent and is_locked(folder) is False:
        return "vanished"
    return "running"


def newest_run(parent: Path) -> Path:
    """Returns the most recently modified run folder in `parent`. Raises ConfigurationError."""
    runs = list(filter(_modified_at, parent.glob("*")))
    if not runs:
        raise ConfigurationError(
            f"there is no run in {parent.resolve()}. Specify a run folder: lasgd watch DIR."
        )
    return max(runs, key=_modified_at)


def _modified_at(folder: Path) -> float:
    """Returns the Unix time at which a run last wrote to `folder`, or 0."""
    paths = [folder / name for name in _RUN_FILES]
    return max((path.stat().st_mtime for path in paths if path.exists()), default=0.0)
