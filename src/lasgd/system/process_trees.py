"""Child processes that can be signalled with their descendants, and that end with their parent.

Linux and macOS have process groups. On Windows, a job object takes their place.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from typing import Any

import psutil

from lasgd.system import host, signals

if sys.platform == "win32":
    from lasgd.system import win32

PARENT_POLL_INTERVAL_S = 0.2

_PR_SET_PDEATHSIG = 1  # linux/prctl.h
_CREATE_SUSPENDED = 4  # WinBase.h


class ProcessGroup(subprocess.Popen[bytes]):
    """A subprocess that leads a group of its own, which the terminal's Ctrl-C does not reach.

    If a signal kills it, its return code is the negated number of the signal, on every system.

    Args:
        argv: The command line.
        options: Further arguments of `Popen`.
    """

    def __init__(
        self,
        argv: Sequence[str],
        **options: Any,
    ) -> None:
        if sys.platform == "win32":
            # The process must be in the job before it can start another one.
            flags = subprocess.CREATE_NEW_PROCESS_GROUP | _CREATE_SUSPENDED
            super().__init__(argv, creationflags=flags, **options)
            try:
                self._job = win32.Job(self.pid)
            except OSError:
                super().kill()
                raise
            psutil.Process(self.pid).resume()
        elif options.get("stdin", subprocess.DEVNULL) == subprocess.DEVNULL:
            super().__init__(argv, process_group=0, **options)
        else:  # in this session, reading the terminal would suspend the group
            super().__init__(argv, start_new_session=True, **options)

    def poll(self) -> int | None:
        """Returns the return code, or None if the process is running."""
        exit_code = super().poll()
        if exit_code is None:
            return None
        return signals.return_code(exit_code)

    def wait(self, timeout: float | None = None) -> int:
        """Waits for the return code. Raises TimeoutExpired after `timeout` seconds."""
        return signals.return_code(super().wait(timeout))

    def send_signal(self, sig: int) -> None:
        """Sends SIGINT, SIGTERM or SIGKILL to the process alone, if it is running."""
        if self.poll() is None:
            with contextlib.suppress(OSError):  # it has just exited
                signals.send_signal(self.pid, sig)

    def kill(self) -> None:
        """Kills the process alone, if it is running."""
        self.send_signal(signals.SIGKILL)

    def signal_group(self, signum: int) -> None:
        """Sends `signum` to every process that is left in the group.

        On Windows, only SIGKILL has an effect.
        """
        if sys.platform != "win32":
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signum)
        elif signum == signals.SIGKILL:
            self._job.terminate(-signum)


def die_with_parent(parent: int, with_group: bool = False) -> None:
    """Kills this process when the process `parent` exits.

    If `with_group` is True, the whole process group is killed.

    On Linux, the process is killed when the *thread* that started this process exits. Windows needs
    nothing, if this process belongs to a `ProcessGroup`.
    """
    if sys.platform == "win32":
        return

    def die(*_: object) -> None:
        if with_group:
            os.killpg(0, signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)

    def watch_parent() -> None:
        while is_parent_alive(parent):
            time.sleep(PARENT_POLL_INTERVAL_S)
        die()

    if not is_parent_alive(parent):
        os._exit(1)
    if not host.IS_LINUX:
        threading.Thread(target=watch_parent, name="lasgd-parent-watcher", daemon=True).start()
        return
    signum = signal.SIGKILL
    if with_group:  # the kernel signals only this process, so a handler kills the others
        signum = signal.SIGUSR1
        signal.signal(signum, die)
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signum)
    if not is_parent_alive(parent):  # it exited just before the call
        os._exit(1)


def is_parent_alive(parent: int) -> bool:
    """Returns whether the process `parent`, which has started this one, is still running."""
    if sys.platform == "win32":
        return psutil.pid_exists(parent)
    # The operating system gives an orphan a new parent.
    return os.getppid() == parent


def isolate_worker(parent: int | None) -> None:
    """Makes a worker process ignore the stop signals that are meant for its parent.

    The worker still dies with the process `parent`, if that is given.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    if parent is not None and sys.platform != "win32":
        die_with_parent(parent)
        with contextlib.suppress(OSError):
            os.setpgid(0, 0)  # torchrun signals the whole process group of a rank
