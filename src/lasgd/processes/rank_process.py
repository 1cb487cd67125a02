"""The process of one rank, started by a supervisor: `python -m lasgd.processes.rank_process MODULE ARGUMENTS`.

It runs MODULE, and ends when its supervisor does. Until MODULE installs its own handler, Ctrl-C ends it without a
traceback. If MODULE fails, the process writes the reason into an error file. That file has torchelastic's format and
place (TORCHELASTIC_ERROR_FILE), so under torchrun the reason appears in torchrun's own report.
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

from lasgd.processes.output import escape_controls

SUPERVISOR_PID_VARIABLE = "LASGD_SUPERVISOR_PID"
ERROR_FILE = "TORCHELASTIC_ERROR_FILE"
INTERRUPTED = 130
"""Exit code of a rank, or of a command, that ended cleanly after Ctrl-C; the same as in a shell."""

_PR_SET_PDEATHSIG = 1  # linux/prctl.h


@dataclass(frozen=True)
class RecordedError:
    """The contents of a failed rank's error file."""

    kind: str
    """The exception's class name."""
    text: str
    traceback: str
    time_s: float
    """Wall-clock time of the failure; the rank that failed first is probably the cause."""


def die_with_parent(parent: int) -> None:
    """Makes the kernel kill this process when process `parent`, which started it, ends. Linux only.

    What counts is the end of the *thread* that started this process, so that thread should live as long as the parent.
    Children do not inherit this; DataLoader workers can call it in `worker_init_fn`.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:  # the parent ended before this call
        os._exit(1)


def record_error(error: BaseException) -> None:
    """Writes `error` into the error file, if the environment names one; never raises. Torchrun prints it as it is."""
    path = os.environ.get(ERROR_FILE)
    if not path:
        return
    now_s = time.time()
    text, callstack = escape_controls(str(error)), escape_controls("".join(traceback.format_exception(error)))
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


def read_error(path: Path) -> RecordedError | None:
    """The error that `record_error` wrote; None if the rank could not write one."""
    try:
        report = json.loads(path.read_text(encoding="utf-8"))
        ours = report["lasgd"]
        return RecordedError(
            ours["kind"], ours["text"], report["message"]["extraInfo"]["py_callstack"], time_s=ours["time_s"]
        )
    except (OSError, ValueError, KeyError, TypeError):
        return None


def main(argv: list[str]) -> None:
    """Runs module `argv[0]` as `__main__` with the remaining arguments, and ends the process if the module fails."""
    supervisor = os.environ.get(SUPERVISOR_PID_VARIABLE)
    if supervisor:
        die_with_parent(int(supervisor))
    signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # ranks run in the terminal's background, but may write to it
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # before training there is nothing to save: end without a traceback
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})  # the supervisor blocked SIGINT while Python started
    faulthandler.enable()
    sys.argv = list(argv)
    try:
        runpy.run_module(argv[0], run_name="__main__", alter_sys=True)
        return
    except SystemExit as stop:
        code = stop.code if isinstance(stop.code, int) else int(stop.code is not None)
        if isinstance(stop.code, str):
            print(stop.code, file=sys.stderr)
        if code == 0:
            raise
    except BaseException as error:
        record_error(error)
        code = 1
    # Threads and process groups of a failed rank may never finish, so do not wait for them.
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()
    os._exit(code)


if __name__ == "__main__":
    main(sys.argv[1:])
