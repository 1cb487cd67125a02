"""Tells which process and which thread uses the device.

Tests run several ranks in one real process, as threads or as greenlets. Each of those has its own
context variables, so it can declare for which process it stands.
"""

from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any


@dataclass(eq=False)
class Process:
    """What the device keeps for each process."""

    default_stream: Any = None
    """It is created when it is first needed."""
    first_thread: object = None
    """The first thread that has used the device."""


@dataclass(eq=False)
class Thread:
    """What the device keeps for each thread."""

    process: Process
    stream: Any = None
    """The current stream, or None for the process's default stream."""


real_process = Process()
_current: ContextVar[Thread] = ContextVar("thread")


def current_thread() -> Thread:
    thread = _current.get(None)
    if thread is None:
        thread = Thread(real_process)
        _current.set(thread)
    return thread


def act_for(process: Process) -> None:
    """Makes the calling thread or greenlet a new thread of `process`."""
    _current.set(Thread(process))
