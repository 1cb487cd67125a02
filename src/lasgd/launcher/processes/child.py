"""Starts, signals and stops child processes.

Each child has its own process group, so the terminal's Ctrl-C reaches only the parent, which
forwards it.
"""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from lasgd.errors import LasgdError
from lasgd.system.interrupts import signal_handler
from lasgd.system.process_trees import ProcessGroup
from lasgd.system.signals import SIGKILL, signal_name
from lasgd.system.timeouts import POLL_INTERVAL_S

MIN_KILL_WAIT_S = 1.0
"""A kill takes a moment, and the rest of a group is killed only once its leader has exited."""


class ChildProcess(ProcessGroup):
    """A subprocess without stdin whose output is appended to `log`, or inherited if `log` is None.

    `options` are passed to `ProcessGroup`, and may replace these streams. Raises LasgdError if the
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
                    streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
                    super().__init__(argv, **(streams | options))
            except OSError as error:
                raise LasgdError(f"{argv[0]} could not be started: {error}.") from error

    def wait_killed(self) -> None:
        """Kills the process and the rest of its group."""
        self.signal_group(SIGKILL)
        wait_stopped([self], SIGKILL, grace_s=MIN_KILL_WAIT_S)


def wait_stopped(
    children: Collection[ChildProcess],
    signum: int,
    grace_s: float,
    should_kill: Callable[[], bool] = lambda: False,
) -> None:
    """Sends `signum` to the children, and waits until they have exited.

    Children that are still running are killed after `grace_s`, or once `should_kill()` is true.
    """
    for child in children:
        child.send_signal(signum)
    deadline_s = time.perf_counter() + grace_s
    while any(child.poll() is None for child in children):
        if time.perf_counter() >= deadline_s or should_kill():
            break
        time.sleep(POLL_INTERVAL_S)
    for child in children:
        child.kill()
        with suppress(subprocess.TimeoutExpired):  # a process can be stuck in the kernel
            child.wait(max(grace_s, MIN_KILL_WAIT_S))


def describe_exit(code: int) -> str:
    """Formats a return code as `exited with code 3`, or as `was killed by ...` if negative."""
    if code >= 0:
        return f"exited with code {code}"
    return f"was killed by {signal_name(-code)}"
