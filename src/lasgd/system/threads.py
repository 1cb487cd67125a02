"""Tells the training thread from other threads. No other module asks for a thread's identity.

On a GPU, autograd runs the hooks of a backward pass on a thread of its own, while the training
thread waits. On a CPU, it runs them on the training thread. Everything here gives the same answer
in both cases.
"""

from __future__ import annotations

import os
import threading

import torch


def is_in_backward() -> bool:
    """Returns whether the caller is a part of a backward pass, such as a hook or a callback."""
    return torch._C._current_graph_task_id() != -1


class TrainingThread:
    """The thread that runs the training loop of one rank. Any thread may read it.

    That is the thread that has called `claim` last, because a program may build its model on one
    thread and train it on another. If there is none, or it has ended, it is the main thread.
    """

    def __init__(self) -> None:
        self._process_id = os.getpid()
        self._thread = threading.main_thread()
        self.claim()

    def claim(self) -> None:
        """Makes the caller the training thread, unless it is a part of a backward pass."""
        if not is_in_backward():
            self._thread = threading.current_thread()

    @property
    def is_calling(self) -> bool:
        """Whether the training loop itself is calling, and not a backward pass or a fork."""
        if is_in_backward() or os.getpid() != self._process_id:
            return False
        return threading.current_thread() is self._find()

    def _find(self) -> threading.Thread:
        thread = self._thread
        return thread if thread.is_alive() else threading.main_thread()
