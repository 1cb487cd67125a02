"""Runs one training command of an experiment as a child process, and reads its log."""

from __future__ import annotations

import math
import os
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from lasgd.launcher.processes.child import POLL_INTERVAL_S, ChildProcess, wait_stopped
from lasgd.library.common.signals import InterruptCounter
from lasgd.library.system.signals import SIGKILL

LOG_TAIL_BYTES = 4096
FORWARDED_INTERRUPTS = 2
"""`run_child` forwards this many interrupts as SIGINT, and kills the child at the next one."""
LIMIT_GRACE_S = 30.0
"""How long a child gets to exit after it has reached its time limit."""
ERROR_GRACE_S = 5.0
"""The same after an error in the parent."""

_TORCHRUN_VARIABLES = (
    "RANK",
    "WORLD_SIZE",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "MASTER_ADDR",
    "MASTER_PORT",
)


def run_child(
    argv: Sequence[str],
    log: Path,
    interrupts: InterruptCounter,
    watch: Callable[[], None] = lambda: None,
    keep_open: Sequence[int] = (),
    limit_s: float | None = None,
) -> int:
    """Runs a command with its output in `log`, and returns its exit code or negated signal.

    The first two `interrupts` are forwarded as SIGINT and the third as SIGKILL. `watch` is called
    ten times per second. The child inherits the file descriptors `keep_open`. After `limit_s`
    seconds it is interrupted, and killed 30 s later. Raises LasgdError if the command cannot be
    started.
    """
    # The child starts a run of its own, so it must not take itself for a part of the parent's.
    environment = {
        name: value for name, value in os.environ.items() if name not in _TORCHRUN_VARIABLES
    }
    environment.pop("LASGD_INVITATION", None)
    log.unlink(missing_ok=True)
    child = ChildProcess(argv, log, env=environment, is_detached=True, keep_open=keep_open)
    deadline_s = math.inf if limit_s is None else time.perf_counter() + limit_s
    forwarded = 0
    try:
        while time.perf_counter() < deadline_s:
            if forwarded < interrupts.count:
                forwarded += 1
                if forwarded <= FORWARDED_INTERRUPTS:
                    child.send_signal(signal.SIGINT)
                else:
                    child.send_signal(SIGKILL)
            with suppress(subprocess.TimeoutExpired):
                return child.wait(2 * POLL_INTERVAL_S)
            watch()
        wait_stopped([child], signal.SIGINT, LIMIT_GRACE_S, lambda: interrupts.count > forwarded)
        return child.wait()
    finally:
        # An error in this process must not leave the child running.
        wait_stopped([child], signal.SIGINT, ERROR_GRACE_S)


def last_line(log: Path) -> str:
    """Returns the last non-blank line of a log file, or an empty string if there is none."""
    try:
        with open(log, "rb") as file:
            file.seek(max(0, log.stat().st_size - LOG_TAIL_BYTES))
            lines = file.read().decode(errors="replace").strip().splitlines()
    except OSError:
        return ""
    return lines[-1].strip() if lines else ""
