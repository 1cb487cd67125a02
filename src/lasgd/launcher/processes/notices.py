"""Prints the lines of `lasgd run` among a program's output, and logs them for `lasgd watch`.

The launcher and the program's processes append to one file in the user's cache folder.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Literal, NamedTuple

from lasgd.library.common.errors import escape_controls
from lasgd.library.common.rank_state_file import QUIET
from lasgd.library.communication.network.secret import private_folder
from lasgd.library.system import private_files

LOG_VARIABLE = "LASGD_NOTICES"
RETAINED_LOGS = 20

Kind = Literal["start", "notice", "state", "exit"]


class Entry(NamedTuple):
    """One line of a log. The text of "start" is the launcher's PID, and that of "exit" its code."""

    time_s: float
    kind: Kind
    text: str


def print_notice(text: str) -> None:
    """Prints and logs a line. The program must not fail because of it."""
    _print(text)
    record("notice", text)


def print_detail(text: str) -> None:
    """Prints a line if --verbose is given."""
    if not os.environ.get(QUIET):
        _print(text)


def _print(text: str) -> None:
    with contextlib.suppress(OSError, ValueError, AttributeError):
        # On a terminal, the cursor is often at the end of the program's progress bar.
        prefix = "\nlasgd" if sys.stderr.isatty() else "lasgd"
        print(escape_controls(f"{prefix}: {text}"), file=sys.stderr, flush=True)


def record(kind: Kind, text: str) -> None:
    """Appends to the log without printing."""
    with contextlib.suppress(KeyError, OSError), open(os.environ[LOG_VARIABLE], "ab") as log:
        log.write(json.dumps([time.time(), kind, text]).encode() + b"\n")


def start_log() -> Path:
    """Creates a log, and deletes old ones. Put its path into `LOG_VARIABLE` to use it."""
    folder = private_folder() / "notices"
    private_files.create_folder(folder)
    for old in list_logs()[:-RETAINED_LOGS]:
        with contextlib.suppress(OSError):
            old.unlink()
    path = folder / f"{time.time_ns()}.jsonl"
    private_files.write(path, json.dumps([time.time(), "start", str(os.getpid())]) + "\n")
    return path


def list_logs() -> list[Path]:
    """Returns this user's logs, of which the last has the newest entry."""
    logs = []
    for path in (private_folder() / "notices").glob("*.jsonl"):
        with contextlib.suppress(OSError):  # another launcher may have deleted it
            logs.append((path.stat().st_mtime, path))
    return [path for _, path in sorted(logs)]


def read_log(path: Path) -> Iterator[Entry]:
    """Yields the entries that have been written completely."""
    for line in path.read_bytes().splitlines():
        with contextlib.suppress(ValueError, TypeError):
            yield Entry(*json.loads(line))
