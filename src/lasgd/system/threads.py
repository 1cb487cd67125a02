"""Tells on which thread the program calls. No other module asks for that, or creates a finalizer.

Two kinds of code run on a thread that says nothing about the program:

- Autograd runs the hooks of a backward pass on the thread that has called `backward` if the model
  is on a CPU. On a GPU, it runs them on a thread of its own, while the caller waits.
- The garbage collector runs a finalizer on any thread, in the middle of any other code.

Such code has no `calling_thread`, so it behaves alike wherever it runs.
"""

from __future__ import annotations

import os
import sys
import threading
import weakref
from collections.abc import Callable
from types import FrameType
from typing import Any


class _Local(threading.local):
    finalizers = 0
    """How many are running on this thread. One may free the owner of another."""


_local = _Local()


def is_in_backward() -> bool:
    """Returns whether the caller is a part of a backward pass, such as a hook or a callback."""
    import torch  # the launchers use this module without PyTorch

    return torch._C._current_graph_task_id() != -1


def calling_thread() -> threading.Thread | None:
    """Returns the current thread, or None within a backward pass or a finalizer."""
    if is_in_backward() or _local.finalizers:
        return None
    return threading.current_thread()


class TrainingThread:
    """The thread that runs the training loop of one rank. Any thread may read it.

    That is the thread that has called `claim` last, because a program may build its model on one
    thread and train it on another. If there is none, or its work has ended, it is the main thread.
    """

    def __init__(self) -> None:
        self._process_id = os.getpid()
        self._thread = calling_thread()

    def claim(self) -> None:
        """Makes the `calling_thread`, if there is one, the training thread."""
        self._thread = calling_thread() or self._thread

    @property
    def is_calling(self) -> bool:
        """Whether it is the `calling_thread`. That is never so in a forked process."""
        return calling_thread() is self._find() and os.getpid() == self._process_id

    @property
    def is_other_calling(self) -> bool:
        """Whether the `calling_thread` is another thread of the same process."""
        is_other = calling_thread() not in (None, self._find())
        return is_other and os.getpid() == self._process_id

    def read_frame(self) -> FrameType | None:
        """Returns the innermost frame of its call stack."""
        return _read_frames().get(self._find())

    def _find(self) -> threading.Thread:
        thread = self._thread
        if thread is not None and thread is threading.current_thread():
            return thread
        if thread is None or not thread.is_alive() or _is_idle_worker(thread):
            return threading.main_thread()
        return thread


def _is_idle_worker(thread: threading.Thread) -> bool:
    """Returns whether `thread` belongs to a thread pool, and has returned from its latest task."""
    frame = _read_frames().get(thread)
    # The result of a task is announced from within the pool's own code, before the worker rests.
    while frame and frame.f_globals.get("__name__") in ("threading", "concurrent.futures._base"):
        frame = frame.f_back
    return frame is not None and frame.f_globals.get("__name__") == "concurrent.futures.thread"


def read_other_frames() -> dict[threading.Thread, FrameType]:
    """Returns the innermost frame of each other thread that runs Python code."""
    own = threading.get_ident()
    return {thread: frame for thread, frame in _read_frames().items() if thread.ident != own}


def _read_frames() -> dict[threading.Thread, FrameType]:
    threads = {each.ident: each for each in threading.enumerate()}
    # No variable may hold the frames. This one is among them, and the reference cycle would keep
    # the tensors of all callers until the next garbage collection.
    return {threads[key]: each for key, each in sys._current_frames().items() if key in threads}


def call_before_fork(action: Callable[[], None]) -> None:
    """Calls `action` on any thread that is about to fork this process, where that is possible."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=action)


def call_when_collected(owner: object, action: Callable[..., object], *arguments: Any) -> None:
    """Calls `action(*arguments)` when `owner` is garbage-collected, but not at the exit.

    The action may interrupt code that holds any lock, so it must neither wait nor take a lock.
    """

    def finalize() -> None:
        _local.finalizers += 1
        try:
            action(*arguments)
        finally:
            _local.finalizers -= 1

    weakref.finalize(owner, finalize).atexit = False
