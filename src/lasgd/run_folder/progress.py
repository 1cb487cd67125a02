"""The file progress.jsonl in a run folder: what is known while the run lasts, for `lasgd watch` and the report.

Each line is an object. The last line is written over until it is old enough to stay, so the file always ends with the
newest state and still has a few thousand lines at most, however long the run takes. Only the last line has the ranks.
"""

from __future__ import annotations

import hashlib
import json
import socket
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lasgd.errors import LasgdError
from lasgd.run_folder.records import as_json

PROGRESS_FILE = "progress.jsonl"

MIN_APART_S = 1.0
MIN_SHARE = 1 / 400
"""Lines that stay are apart by at least this share of the time so far: 400 (1 + ln(T / 400 s)) lines in T seconds."""


class ProgressWriter:
    """Writes the file. Used by one thread."""

    def __init__(self, out: Path, resumed_samples: int = 0):
        """A run that continues from `resumed_samples` keeps the lines up to there; any others are lost."""
        self.path = out / PROGRESS_FILE
        self._begin(resumed_samples)

    def _begin(self, samples: int) -> None:
        earlier = [line for line in read_progress(self.path.parent) if line["samples"] <= samples]
        self._kept_s = earlier[-1]["elapsed_s"] if earlier else float("-inf")
        self._kept = "".join(_encoded(_of_history(line)) for line in earlier).encode()  # until it has been written
        self._kept_bytes = 0
        self._size: int | None = None  # of the file, as this process has left it

    def write(self, line: Mapping[str, Any]) -> None:
        """Adds a line, in place of the last one if that was too young to stay. Raises LasgdError.

        `line` has at least `samples` and `elapsed_s`, the seconds since the start of the run.
        """
        if self._size is not None and self.path.exists() and self.path.stat().st_size != self._size:
            self._begin(line["samples"])  # another rank has taken this one for lost, and written
        stays = line["elapsed_s"] - self._kept_s >= max(MIN_APART_S, MIN_SHARE * line["elapsed_s"])
        if stays:
            self._kept += _encoded(_of_history(line)).encode()
            self._kept_s = line["elapsed_s"]
        if not self.path.exists():
            self._kept_bytes = 0
        try:
            with open(self.path, "r+b" if self._kept_bytes else "wb") as file:
                file.seek(self._kept_bytes)
                file.write(self._kept + _encoded({**line, "at": time.time(), "host": this_host()}).encode())
                file.truncate()  # afterwards, so that readers find a whole line at any moment
                self._size = file.tell()
        except OSError as error:
            raise LasgdError(f"{self.path} could not be written: {error.strerror or error}") from error
        self._kept_bytes += len(self._kept)
        self._kept = b""


def this_host() -> str:
    """Tells this host from others, without its name."""
    return hashlib.blake2b(socket.gethostname().encode(), digest_size=4).hexdigest()


def read_progress(out: Path) -> list[dict[str, Any]]:
    """The lines of a run folder's progress.jsonl; none without the file. Leaves out a line that is being written."""
    try:
        text = (out / PROGRESS_FILE).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return []
    lines = []
    for line in text.splitlines():
        try:
            found = json.loads(line)
        except ValueError:
            continue
        if isinstance(found, dict) and {"samples", "elapsed_s"} <= found.keys():
            lines.append(found)
    return lines


def _of_history(line: Mapping[str, Any]) -> dict[str, Any]:
    """What stays of a line that others follow."""
    return {name: value for name, value in line.items() if name not in ("ranks", "title", "started_at", "at", "host")}


def _encoded(line: Mapping[str, Any]) -> str:
    return json.dumps(as_json(line), separators=(",", ":"), allow_nan=False) + "\n"
