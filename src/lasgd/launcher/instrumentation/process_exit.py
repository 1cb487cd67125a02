"""Locks the rank for one process of a command, and observes how that process ends."""

from __future__ import annotations

import atexit
import builtins
import functools
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

import filelock

from lasgd.launcher.processes.rank_process import exit_immediately, record_error
from lasgd.library.common.rank_state_file import STATE_FILE, announce_process

_held_locks: list[filelock.BaseFileLock] = []
"""A lock is released when it is garbage collected, so it needs a reference."""


def claim_rank() -> bool:
    """Makes this process the rank until it exits.

    Returns False if another process of the command is or was.
    """
    if multiprocessing.parent_process() is not None:  # a worker of a DataLoader or of a pool
        return False
    state_file = Path(os.environ[STATE_FILE])
    lock = filelock.FileLock(state_file.with_suffix(".lock"), thread_local=False)
    try:
        lock.acquire(blocking=False)
    except OSError:  # this includes filelock.Timeout
        return False
    # The lock ends with its process, but the state file shows that one has trained before.
    if state_file.exists():
        lock.release()
        return False
    _held_locks.append(lock)
    announce_process()
    return True


def exit_with_error(error: BaseException) -> NoReturn:
    """Ends the process at once. The launcher prints the error."""
    record_error(error)
    exit_immediately(1)


class ExitMonitor:
    """Observes exceptions, exit codes and signals, none of which Python passes to exit handlers."""

    def __init__(self) -> None:
        self.has_failed = False
        """Whether the program has raised an exception or asked for an exit code other than 0."""
        self.is_stop_requested = False
        """Whether the program's own handler has received SIGTERM or SIGINT."""
        self._pid = os.getpid()
        self._handler = None
        sys.excepthook = self._on_exception
        for module, name in ((sys, "exit"), (builtins, "exit"), (builtins, "quit")):
            if hasattr(module, name):
                original = getattr(module, name)
                setattr(module, name, functools.partial(self._on_exit_request, original))

    def call_at_exit(self, callback: Callable[[], None]) -> None:
        """Makes `callback` the first exit handler of this process, in place of an earlier one."""

        def call_unless_forked() -> None:
            # A forked child inherits the exit handlers, but its end is not that of the rank.
            if os.getpid() == self._pid:
                callback()

        if self._handler is not None:
            atexit.unregister(self._handler)
        self._handler = atexit.register(call_unless_forked)

    def handle_stop_signals(self) -> None:
        """Leaves the stop signals to `attach`, or observes them if the program handles them."""
        if threading.current_thread() is not threading.main_thread():
            return
        for signum in (signal.SIGINT, signal.SIGTERM):
            handler = signal.getsignal(signum)
            if handler is signal.default_int_handler:
                signal.signal(signum, signal.SIG_DFL)
            elif callable(handler):
                signal.signal(signum, functools.partial(self._on_signal, handler))

    def _on_exception(
        self, kind: type[BaseException], error: BaseException, traceback: Any
    ) -> None:
        self.has_failed = True
        if os.getpid() == self._pid:
            record_error(error)
        else:
            sys.__excepthook__(kind, error, traceback)

    def _on_exit_request(self, original: Callable[[Any], Any], code: Any = None) -> Any:
        self.has_failed = code not in (None, 0)
        return original(code)

    def _on_signal(self, handler: Callable[..., Any], signum: int, frame: Any) -> Any:
        self.is_stop_requested = True
        return handler(signum, frame)
