"""Starts, signals and stops child processes: ranks, and the runs of `lasgd compare` and `chaos`.

Each child has its own process group, so the terminal's Ctrl-C reaches only the parent, which
forwards it.
"""

from __future__ import annotations

import math
import os
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from lasgd.library.common.errors import LasgdError
from lasgd.library.common.signals import InterruptCounter, signal_handler

POLL_INTERVAL_S = 0.05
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


class ChildProcess(subprocess.Popen[bytes]):
    """A subprocess without stdin whose output is appended to `log`, or inherited if `log` is None.

    `options` are passed to `Popen` and must create a process group. Raises LasgdError if the
    command cannot be started.
    """

    def __init__(self, argv: Sequence[str], log: Path | None, **options: Any) -> None:
        # The child must receive SIGINT even if this process ignores it (`nohup ... &`). exec resets
        # only handlers.
        with signal_handler(lambda *_: None, [signal.SIGINT], replaces=signal.SIG_IGN):
            try:
                with ExitStack() as stack:
                    output = None
                    if log:
                        output = stack.enter_context(open(log, "ab"))
                    super().__init__(
                        argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output, **options
                    )
            except OSError as error:
                raise LasgdError(f"{argv[0]} could not be started: {error}.") from error

    def signal_group(self, signum: int) -> None:
        """Sends a signal to every process in the child's process group, if any is left."""
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signum)


def wait_stopped(
    children: Collection[ChildProcess],
    signum: int,
    grace_s: float,
    should_kill: Callable[[], bool] = lambda: False,
) -> None:
    """Sends `signum` to the children, and waits until they have exited.

    It kills those that are still running after `grace_s`, or once `should_kill()` is true.
    """
    for child in children:
        child.send_signal(signum)
    deadline_s = time.monotonic() + grace_s
    while any(child.poll() is None for child in children):
        if time.monotonic() >= deadline_s or should_kill():
            break
        time.sleep(POLL_INTERVAL_S)
    for child in children:
        child.kill()
        with suppress(subprocess.TimeoutExpired):  # a process can be stuck in the kernel
            child.wait(grace_s)


def describe_exit(code: int) -> str:
    """Formats a return code as `exited with code 3`, or a negative one as `was killed by ...`."""
    if code >= 0:
        return f"exited with code {code}"
    names = {-signum: signum.name for signum in signal.Signals}
    name = names.get(code, f"signal {-code}")
    return f"was killed by {name}"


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
    child = ChildProcess(argv, log, env=environment, start_new_session=True, pass_fds=keep_open)
    deadline_s = math.inf if limit_s is None else time.monotonic() + limit_s
    forwarded = 0
    try:
        while time.monotonic() < deadline_s:
            if forwarded < interrupts.count:
                forwarded += 1
                if forwarded <= FORWARDED_INTERRUPTS:
                    child.send_signal(signal.SIGINT)
                else:
                    child.send_signal(signal.SIGKILL)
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
