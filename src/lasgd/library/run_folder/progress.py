"""Reads and writes progress.jsonl, the live statistics for `lasgd watch`.

Each line is a JSON object. The last line is the current state and is overwritten by every update;
only it contains the per-rank statistics. The lines before it are a subsampled history of at most a
few thousand lines.
"""

from __future__ import annotations

import hashlib
import json
import socket
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lasgd.library.common.errors import LasgdError
from lasgd.library.run_folder.records import as_json
from lasgd.library.system import host

PROGRESS_FILE = "progress.jsonl"

MIN_INTERVAL_S = 1.0
MIN_INTERVAL_FRACTION = 1 / 400
"""The minimum spacing of history lines as a fraction of the elapsed time T.

It gives 400 (1 + ln(T / 400 s)) lines."""

_CURRENT_STATE_FIELDS = ("ranks", "lost", "title", "attempt_s", "at", "host")
"""The fields that history lines omit."""


class ProgressWriter:
    """Writes progress.jsonl in the folder `out`, keeping existing lines up to `resumed_samples`.

    Not thread-safe.
    """

    def __init__(self, out: Path, resumed_samples: int = 0):
        self.path = out / PROGRESS_FILE
        self._load_history(resumed_samples)

    def _load_history(self, max_samples: int) -> None:
        lines = read_progress(self.path.parent)
        self.history = [_history_line(line) for line in lines if line["samples"] <= max_samples]
        # The part of the history that is in the file. Updates overwrite only what follows it.
        self._written_lines = 0
        self._written_bytes = 0
        self._file_size: int | None = None  # after this writer's latest update

    def write(self, line: Mapping[str, Any]) -> None:
        """Replaces the current state with `line`, which must contain `samples` and `elapsed_s`.

        Raises LasgdError.
        """
        if not self.path.exists():
            self._written_lines = 0
            self._written_bytes = 0
        elif self._file_size not in (None, self.path.stat().st_size):
            self._load_history(line["samples"])  # another rank was the leader in the meantime

        interval_s = max(MIN_INTERVAL_S, MIN_INTERVAL_FRACTION * line["elapsed_s"])
        if not self.history or line["elapsed_s"] - self.history[-1]["elapsed_s"] >= interval_s:
            self.history.append(_history_line(line))
        pending = b"".join(map(_encode, self.history[self._written_lines :]))

        mode = "r+b" if self._written_bytes else "wb"
        try:
            with open(self.path, mode) as file:
                file.seek(self._written_bytes)
                file.write(pending + _encode({**line, "at": time.time(), "host": host_id()}))
                file.truncate()  # after writing, so that readers always find a complete line
                self._file_size = file.tell()
        except OSError as error:
            raise LasgdError(
                f"{self.path} could not be written: {error.strerror or error}"
            ) from error
        self._written_lines = len(self.history)
        self._written_bytes += len(pending)


def progress_line(stats: Mapping[str, Any]) -> dict[str, Any]:
    """Converts training statistics to a line of progress.jsonl, with lists for per-rank fields."""
    rows = stats["ranks"]
    columns = {}
    for name in rows[0]:
        columns[name] = [_round(row[name]) for row in rows]
    mean_staleness = sum(columns["staleness_steps"]) / len(rows)
    line = {**stats, "ranks": columns, "staleness_steps": mean_staleness}
    return {name: _round(value) for name, value in line.items() if name != "rank"}


def host_id() -> str:
    """Returns a short hash that identifies this host without revealing its name."""
    # WSL2 and Wine have the name of their host, but do not see its locks.
    identity = f"{socket.gethostname()} {host.NAME}"
    return hashlib.blake2b(identity.encode(), digest_size=4).hexdigest()


def read_progress(out: Path) -> list[dict[str, Any]]:
    """Returns the complete lines of a run folder's progress.jsonl, if it has that file."""
    try:
        content = (out / PROGRESS_FILE).read_bytes()
    except OSError:
        return []
    lines = []
    for text in content.splitlines():
        try:
            line = json.loads(text)
        except ValueError:
            continue  # the writer may be overwriting this line right now
        if isinstance(line, dict) and "samples" in line and "elapsed_s" in line:
            lines.append(line)
    return lines


def drop_current_state(out: Path) -> None:
    """Reduces progress.jsonl to its history, so that a run that is extended is not shown as done.

    Raises OSError.
    """
    lines = read_progress(out)
    if lines:
        (out / PROGRESS_FILE).write_bytes(b"".join(_encode(_history_line(line)) for line in lines))


def _history_line(line: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in line.items() if name not in _CURRENT_STATE_FIELDS}


def _round(value: Any) -> Any:
    """Rounds a float to six significant digits, which take a third of the bytes."""
    if isinstance(value, float):
        return float(f"{value:.6g}")
    return value


def _encode(line: Mapping[str, Any]) -> bytes:
    return json.dumps(as_json(line), separators=(",", ":"), allow_nan=False).encode() + b"\n"
