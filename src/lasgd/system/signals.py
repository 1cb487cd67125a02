"""Sends, receives and blocks signals, with the same behavior on every system.

Windows has signal handlers, but no way to send a signal to one process. There, a process that has
called `receive_signals` has one named semaphore per signal, and a thread that raises the signal
when another process releases it. A process that a signal kills exits with the negated number of the
signal, which is what `subprocess` reports on the other systems.
"""

from __future__ import annotations

import _thread
import contextlib
import faulthandler
import functools
import os
import signal
import sys
import threading
from collections.abc import Iterator

import psutil

if sys.platform == "win32":
    from lasgd.system import win32

    # Windows lacks these signals, so they get Linux's numbers.
    SIGKILL = 9
    STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
    _SIGBUS = ()
else:
    SIGKILL = signal.SIGKILL
    STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    _SIGBUS = (signal.SIGBUS,)

CRASH_SIGNALS = (signal.SIGABRT, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV, *_SIGBUS)
"""The signals that a process causes itself."""

_SIGNALS_OF_WINDOWS_CODES = {
    0xC0000005: signal.SIGSEGV,  # access violation
    0xC000001D: signal.SIGILL,  # illegal instruction
    0xC00000FD: signal.SIGSEGV,  # stack overflow
    0xC000013A: signal.SIGINT,  # Ctrl-C without a handler
    0xC0000409: signal.SIGABRT,  # abort()
    0xFFFFFFFF: SIGKILL,  # PowerShell's Stop-Process
    **{2**32 - signum: signum for signum in (signal.SIGINT, signal.SIGTERM, SIGKILL)},
}
_WINDOWS_KILL_CODES = (1, signal.SIGTERM)
"""The exit codes with which the Task Manager and taskkill, or else psutil, end a process."""

_is_sigint_held = threading.Event()  # used on Windows only


def signal_name(signum: int) -> str:
    """Returns a name such as `SIGKILL`, or `signal 77` for a number without a name."""
    names = {SIGKILL: "SIGKILL"} | {known.value: known.name for known in signal.Signals}
    return names.get(signum, f"signal {signum}")


def return_code(exit_code: int, was_abrupt: bool = False) -> int:
    """Returns the exit code of a process, or the negated number of the signal that has killed it.

    On Windows, a killed process can have the same code as one that has failed. The process counts
    as killed if `was_abrupt` is True, which means that it has not run its exit handlers.
    """
    if sys.platform != "win32":
        return exit_code
    if was_abrupt and exit_code in _WINDOWS_KILL_CODES:
        return -SIGKILL
    if exit_code in _SIGNALS_OF_WINDOWS_CODES:
        return -_SIGNALS_OF_WINDOWS_CODES[exit_code]
    return exit_code


@functools.cache
def receive_signals() -> None:
    """Makes the handlers of this process receive the SIGINT and SIGTERM of `send_signal`.

    This function starts a thread on Windows, and does nothing elsewhere. Calling it twice is
    harmless.
    """
    if sys.platform != "win32":
        return
    semaphores = win32.Semaphores(_semaphore_name(os.getpid(), signum) for signum in STOP_SIGNALS)

    def raise_received() -> None:
        while True:
            signum = STOP_SIGNALS[semaphores.wait_any()]
            if signum == signal.SIGINT and _is_sigint_held.is_set():
                continue
            handler = signal.getsignal(signum)
            if handler is signal.SIG_DFL:
                die_of(signum)
            if handler is signal.default_int_handler:
                signal.raise_signal(signum)  # which also ends a sleep of the main thread
            else:
                # A real SIGINT would make a DataLoader that waits for its workers raise
                # InterruptedError, even though the handler lets the program continue.
                _thread.interrupt_main(signum)

    threading.Thread(target=raise_received, name="lasgd-signals", daemon=True).start()


def send_signal(pid: int, signum: int) -> None:
    """Sends SIGINT, SIGTERM or SIGKILL to a process. Raises OSError if it does not exist.

    On Windows, the signal kills a process that has not called `receive_signals`.
    """
    if sys.platform != "win32":
        os.kill(pid, signum)
        return
    # The python.exe of a virtual environment and a console script only start the real interpreter.
    candidates = [pid]
    with contextlib.suppress(psutil.Error):
        candidates += [child.pid for child in psutil.Process(pid).children(recursive=True)]
    for candidate in candidates:
        if win32.release(_semaphore_name(candidate, signum)):
            return
    win32.terminate_process(pid, -signum)


def _semaphore_name(pid: int, signum: int) -> str:
    return f"lasgd-process-{pid}-signal-{signum:d}"


def die_of(signum: int) -> None:
    """Ends this process as if the signal had killed it."""
    if sys.platform == "win32":
        win32.terminate_process(os.getpid(), -signum)
    with contextlib.suppress(OSError):  # SIGKILL has no handler to reset
        signal.signal(signum, signal.SIG_DFL)
    signal.raise_signal(signum)


@contextlib.contextmanager
def block_sigint() -> Iterator[None]:
    """Makes the processes that are started within the block begin with SIGINT blocked.

    Windows has no signal masks. A `ProcessGroup` never gets the terminal's Ctrl-C there.
    """
    if sys.platform == "win32":
        yield
        return
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def hold_sigint() -> None:
    """Blocks the SIGINT of `send_signal` in this thread, whichever handler is installed later."""
    if sys.platform == "win32":
        _is_sigint_held.set()
    else:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})


def accept_signals_as_child() -> None:
    """Prepares a `ProcessGroup` that was started within `block_sigint` for its parent's signals.

    Call it once the handlers are installed.
    """
    receive_signals()
    if sys.platform != "win32":
        # The group runs in the terminal's background, but may write to it.
        signal.signal(signal.SIGTTOU, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})


def dump_stacks_on_sigterm() -> None:
    """Makes SIGTERM print the stacks of all threads, even while they are blocked outside Python.

    On Windows, it does nothing.
    """
    if sys.platform != "win32":
        faulthandler.register(signal.SIGTERM, chain=True)


INTERRUPTED = 130
"""Exit code after a graceful stop on Ctrl-C, following the shell convention of 128 + SIGINT."""
