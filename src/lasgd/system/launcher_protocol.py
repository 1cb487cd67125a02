"""The files through which a rank and its launcher inform each other.

A rank writes its state, its process ID and that it has called `attach`. The launcher marks that the
run is over.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
from pathlib import Path
from typing import NoReturn

from lasgd.system.signals import receive_signals

STATE_FILE = "LASGD_STATE_FILE"
"""The environment variable with the path of the file that says whether a rank is training."""

RUN_OVER_FILE = "over"
"""The name of the file that the launcher creates beside the state files once the run is over."""


def is_run_over() -> bool:
    """Returns whether this rank's launcher has learned that other machines have ended the run."""
    state_file = os.environ.get(STATE_FILE)
    if not state_file:
        return False
    return Path(state_file).with_name(RUN_OVER_FILE).exists()


def announce_attach() -> None:
    """Tells all processes of this rank that the program has called `attach` or `connect`."""
    if os.environ.get(STATE_FILE):
        with contextlib.suppress(OSError):
            _attach_file().touch()


def is_attach_missing() -> bool:
    """Returns whether this rank has a launcher, but no process has called `announce_attach`."""
    if not os.environ.get(STATE_FILE):
        return False
    # A process that outlives the launcher finds the whole folder gone.
    return _attach_file().parent.exists() and not _attach_file().exists()


def _attach_file() -> Path:
    return Path(os.environ[STATE_FILE]).with_suffix(".attached")


def pid_file(state_file: Path) -> Path:
    """Returns the file that holds the ID of a rank's training process until it exits normally."""
    return state_file.with_suffix(".pid")


def announce_process() -> None:
    """Tells the launcher to send the rank's stop signals to this process."""
    receive_signals()
    with contextlib.suppress(OSError):
        pid_file(Path(os.environ[STATE_FILE])).write_bytes(b"%d" % os.getpid())
    atexit.register(withdraw_process)


def exit_immediately(code: int) -> NoReturn:
    """Flushes the output, and ends the process without running its exit handlers."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()
    withdraw_process()
    os._exit(code)


def withdraw_process() -> None:
    """Undoes `announce_process`, and so shows that this process exits by itself.

    Call it before `os._exit`, which skips the exit handlers. It does nothing in a process that has
    not announced itself.
    """
    with contextlib.suppress(KeyError, OSError, ValueError):
        path = pid_file(Path(os.environ[STATE_FILE]))
        if int(path.read_bytes()) == os.getpid():
            path.unlink()
