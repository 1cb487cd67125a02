"""Entry point of a rank that is a Python module or script.

Usage: `python -m lasgd.launcher.processes.rank_main MODULE ARGUMENTS`.

It runs MODULE and dies with its supervisor. Until MODULE installs a handler, Ctrl-C terminates it
without a traceback. With `-m MODULE` or `-- SCRIPT`, it runs a user's program with the `sys.path`
that Python would give it. An exception is written to TORCHELASTIC_ERROR_FILE in torchelastic's
format, which torchrun can also report.
"""

from __future__ import annotations

import contextlib
import faulthandler
import json
import os
import signal
import sys
import time
import traceback
from dataclasses import dataclass
from pathlib import Path

from lasgd.errors import escape_controls
from lasgd.system.files import atomic_write
from lasgd.system.launcher_protocol import exit_immediately
from lasgd.system.process_trees import die_with_parent
from lasgd.system.programs import program_frames, run_module, run_script
from lasgd.system.signals import accept_signals_as_child

SUPERVISOR_PID_VARIABLE = "LASGD_SUPERVISOR_PID"
ERROR_FILE = "TORCHELASTIC_ERROR_FILE"


@dataclass(frozen=True)
class RankErrorReport:
    """The exception of a failed rank, as read from its error file."""

    kind: str
    """The exception's class name."""
    text: str
    traceback: str
    time_s: float
    """Wall-clock time of the failure; the rank that failed first is probably the cause."""


def record_error(error: BaseException) -> None:
    """Writes `error` to the file named by TORCHELASTIC_ERROR_FILE, if that is set. Never raises."""
    path = os.environ.get(ERROR_FILE)
    if not path:
        return
    now_s = time.time()
    text = escape_controls(str(error))
    callstack = escape_controls("".join(traceback.format_exception(error)))
    report = {
        "message": {
            "message": f"{type(error).__name__}: {text}",
            "extraInfo": {"py_callstack": callstack, "timestamp": str(int(now_s))},
        },
        "lasgd": {"kind": type(error).__name__, "text": text, "time_s": now_s},
    }
    # If this fails, the supervisor still sees the exit code.
    with contextlib.suppress(OSError), atomic_write(Path(path)) as temporary:
        temporary.write_text(json.dumps(report), encoding="utf-8")


def read_error(path: Path) -> RankErrorReport | None:
    """Returns the exception in a rank's error file, or None if it is missing or incomplete."""
    try:
        report = json.loads(path.read_text(encoding="utf-8"))
        details = report["lasgd"]
        return RankErrorReport(
            details["kind"],
            details["text"],
            report["message"]["extraInfo"]["py_callstack"],
            time_s=details["time_s"],
        )
    except (OSError, ValueError, KeyError, TypeError):
        return None


def main(argv: list[str]) -> None:
    """Runs the program in `argv` as `__main__`, and exits immediately if it fails."""
    supervisor = os.environ.get(SUPERVISOR_PID_VARIABLE)
    if supervisor:
        die_with_parent(int(supervisor))
    # Before training there is nothing to save, so Ctrl-C exits without a traceback.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    accept_signals_as_child()
    faulthandler.enable()
    try:
        _run_program(argv)
    # Threads and process groups of a failed rank may never finish, so do not wait for them.
    except SystemExit as exit_request:
        if exit_request.code in (None, 0):
            raise
        if isinstance(exit_request.code, int):
            exit_immediately(exit_request.code)
        print(exit_request.code, file=sys.stderr)
        exit_immediately(1)
    except BaseException as error:
        record_error(error.with_traceback(program_frames(error)))
        exit_immediately(1)


def _run_program(argv: list[str]) -> None:
    if argv[0] == "--":
        run_script(argv[1:])
    elif argv[0] == "-m":
        sys.path.insert(0, os.getcwd())
        run_module(argv[1:])
    else:  # a module of lasgd, which needs no entry in `sys.path`
        run_module(argv)


if __name__ == "__main__":
    main(sys.argv[1:])
