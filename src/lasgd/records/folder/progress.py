"""Reads and writes the live statistics for `lasgd watch`, and determines the status of a run.

status.json has the current state of a run and its ranks, and is replaced every second.
progress.jsonl is a history of at most a few thousand lines, without the ranks.
`read_status` tells from a run folder whether its run is in progress, has ended, or has crashed.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import socket
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

from lasgd.errors import ConfigurationError
from lasgd.records.folder.lock import is_locked
from lasgd.records.folder.run_info import (
    JOB_FILE,
    PROGRESS_FILE,
    SETTINGS_FILE,
    STATE_FILE,
    Status,
    append_line,
    as_json,
    check_format,
    read_run,
    read_versioned,
)
from lasgd.records.folder.versions import with_version
from lasgd.system import files, host

MIN_INTERVAL_FRACTION = 1 / 400
"""The minimum spacing of history lines as a fraction of the elapsed time."""


class ProgressWriter:
    """Writes the statistics of the run in the folder `out`. Not thread-safe."""

    def __init__(self, out: Path):
        self._out = out
        self._next_line_s = -math.inf

    def write(self, line: Mapping[str, Any], **details: Any) -> None:
        """Writes `line` and `details` to status.json, and appends `line` to progress.jsonl if due.

        Raises OSError or LasgdError.
        """
        write_state(self._out, {**line, **details})
        if line["elapsed_s"] >= self._next_line_s:
            self._next_line_s = line["elapsed_s"] * (1 + MIN_INTERVAL_FRACTION)
            append_line(self._out / PROGRESS_FILE, line)


def write_state(out: Path, values: Mapping[str, Any]) -> None:
    """Replaces status.json. Raises OSError."""
    temporary = out / f".{STATE_FILE}.{os.getpid()}.tmp"
    state = with_version({**values, "host": host_id()})
    temporary.write_text(json.dumps(as_json(state)), encoding="ascii")
    files.replace(temporary, out / STATE_FILE)


def read_state(out: Path) -> dict[str, Any] | None:
    """Returns the contents of status.json, or None before the first step."""
    try:
        return read_versioned(out / STATE_FILE)
    except ConfigurationError:
        return None


def host_id() -> str:
    """Returns a short hash that identifies this host without revealing its name."""
    # WSL2 and Wine have the name of their host, but do not see its locks.
    identity = f"{socket.gethostname()} {host.NAME}"
    return hashlib.blake2b(identity.encode(), digest_size=4).hexdigest()


# The status of a run


HEARTBEAT_TIMEOUT_S = 15.0
"""A run updates its state every second, and is reported as unresponsive after this long without an
update."""

_RUN_FILES = (STATE_FILE, JOB_FILE, PROGRESS_FILE, "run.json", SETTINGS_FILE)


def read_status(folder: Path) -> Status | Literal["running", "vanished"]:
    """Returns the status of the run in `folder`. Raises ConfigurationError if there is none.

    `vanished` means that all processes have exited without writing run.json. Only the run's own
    host can detect that, because the locks of other hosts are not visible on a network disk.
    """
    modified_at = _modified_at(folder)
    if not modified_at:
        raise ConfigurationError(f"{folder} is not a run folder.")
    check_format(folder)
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
