"""Reads and writes the live statistics for `lasgd watch`.

status.json has the current state of a run and its ranks, and is replaced every second.
progress.jsonl is a history of at most a few thousand lines, without the ranks.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lasgd.library.run_folder.records import append_line, as_json
from lasgd.library.system import files, host

PROGRESS_FILE = "progress.jsonl"
STATE_FILE = "status.json"

MIN_INTERVAL_FRACTION = 1 / 400
"""The minimum spacing of history lines as a fraction of the elapsed time."""


class ProgressWriter:
    """Writes the statistics of the run in the folder `out`. Not thread-safe."""

    def __init__(self, out: Path):
        self._out = out
        self._next_line_s = -math.inf

    def write(self, line: Mapping[str, Any], **details: Any) -> None:
        """Replaces the state by `line` and its `details`, and adds `line` to the history if due.

        Raises OSError or LasgdError.
        """
        temporary = self._out / f".{STATE_FILE}.{os.getpid()}.tmp"
        state = {**line, **details, "host": host_id()}
        temporary.write_text(json.dumps(as_json(state)), encoding="ascii")
        files.replace(temporary, self._out / STATE_FILE)
        if line["elapsed_s"] >= self._next_line_s:
            self._next_line_s = line["elapsed_s"] * (1 + MIN_INTERVAL_FRACTION)
            append_line(self._out / PROGRESS_FILE, line)


def read_state(out: Path) -> dict[str, Any] | None:
    """Returns the contents of status.json, or None before the first step."""
    try:
        return json.loads((out / STATE_FILE).read_bytes())
    except (OSError, ValueError):
        return None


def host_id() -> str:
    """Returns a short hash that identifies this host without revealing its name."""
    # WSL2 and Wine have the name of their host, but do not see its locks.
    identity = f"{socket.gethostname()} {host.NAME}"
    return hashlib.blake2b(identity.encode(), digest_size=4).hexdigest()
