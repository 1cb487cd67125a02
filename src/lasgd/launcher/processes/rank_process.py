"""Entry point of a supervised rank: `python -m lasgd.launcher.processes.rank_process MODULE ARGUMENTS`.

It runs MODULE and dies with its supervisor. Until MODULE installs a handler, Ctrl-C terminates it
without a traceback. With `-m MODULE` or `-- SCRIPT`, it runs a user's program with the `sys.path`
that Python would give it. An exception is written to TORCHELASTIC_ERROR_FILE in torchelastic's
format, which torchrun can also report.
"""

from __future__ import annotations

import contextlib
import ctypes
import faulthandler
import json
import os
import runpy
import signal
import sys
import time
import traceback
from dataclasses import dataclass
from pathlib import Path

from lasgd.library.common.errors import escape_controls

SUPERVISOR_PID_VARIABLE = "LASGD_SUPERVISOR_PID"
ERROR_FILE = "TORCHELASTIC_ERROR_FILE"

_PR_SET_PDEATHSIG = 1  # linux/prctl.h


@dataclass(frozen=True)
class RankErrorReport:
    """The exception of a failed rank, as read from its error file."""

    kind: str
    """The exception's class name."""
    text: str
    traceback: str
    time_s: float
    """Wall-clock time of the failure; the rank that failed first is probably the cause."""


def pid_file(state_file: Path) -> Path:
    """Returns the file in which the training process of a command stores its process ID."""
    return state_file.with_suffix(".pid")


def die_with_parent(parent: int, signum: int = signal.SIGKILL) -> None:
    """Makes the kernel signal this process when its parent, whose process ID is `parent`, exits.

    Linux only.

    The signal is sent when the *thread* that started this process exits. Child processes do not
    inherit the setting.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signum)
    if os.getppid() != parent:  # the parent exited before this call
        os._exit(1)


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
    with contextlib.suppress(OSError):  # the supervisor still sees the exit code
        temporary = Path(f"{path}.tmp")
        temporary.write_text(json.dumps(report), encoding="utf-8")
        os.replace(temporary, path)


def read_error(path: Path) -> RankErrorReport | None:
    """Returns the exception stored in a rank's error file, or None if the file is missing or incomplete."""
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
    """Runs module `argv[0]` as `__main__` with the remaining arguments, and exits immediately if it fails."""
    supervisor = os.environ.get(SUPERVISOR_PID_VARIABLE)
    if supervisor:
        die_with_parent(int(supervisor))
    # ranks run in the terminal's background, but may write to it
    signal.signal(signal.SIGTTOU, signal.SIG_IGN)
    # before training there is nothing to save: exit without a traceback
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    # the supervisor blocked SIGINT while Python started
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    faulthandler.enable()
    mode, sys.argv = (argv[0], argv[1:]) if argv[0] in ("-m", "--") else ("", list(argv))
    if mode:
        sys.path.insert(
            0, os.getcwd() if mode == "-m" else os.path.dirname(os.path.realpath(sys.argv[0]))
        )
    try:
        if mode == "--":
            runpy.run_path(os.path.abspath(sys.argv[0]), run_name="__main__")
        else:
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        return
    except SystemExit as exit_request:
        code = (
            exit_request.code
            if isinstance(exit_request.code, int)
            else int(exit_request.code is not None)
        )
        if isinstance(exit_request.code, str):
            print(exit_request.code, file=sys.stderr)
        if code == 0:
            raise
    except BaseException as error:
        frames = error.__traceback__
        while frames is not None and frames.tb_frame.f_code.co_filename in (
            __file__,
            "<frozen runpy>",
        ):
            frames = frames.tb_next
        record_error(error.with_traceback(frames))
        code = 1
    # Threads and process groups of a failed rank may never finish, so do not wait for them.
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()
    os._exit(code)


if __name__ == "__main__":
    main(sys.argv[1:])
