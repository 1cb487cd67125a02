"""The handle of a collective, and the queue that runs collectives in order."""

# pyright: reportIncompatibleMethodOverride=false
from __future__ import annotations

import inspect
import os
import sys
import threading
from collections import deque
from collections.abc import Callable
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.system import graph_captures


def uncompiled[T](cls: type[T]) -> type[T]:
    """Keeps torch.compile from tracing the methods of a class.

    C++ code calls them also within a compiled function, where tracing them fails.
    """
    for name, method in list(vars(cls).items()):
        if inspect.isfunction(method) and not name.startswith("__"):
            setattr(cls, name, torch._disable_dynamo(method))
    return cls


class _Future(torch.futures.Future):
    """A future that calls each callback on the thread that adds it, as the futures of NCCL do.

    The callbacks of PowerSGD begin further collectives, whose order must be equal on all ranks.
    """

    def then(self, callback: Callable) -> torch.futures.Future:
        self.wait()
        return super().then(callback)


@uncompiled
class Work(dist.Work):
    """The handle of one collective."""

    def __init__(self, action: Callable[[], list[Tensor]]):
        """`action` performs the collective, and returns its outputs."""
        super().__init__()
        self.peer = -1
        """The rank in the group from which a `recv` receives, once that is known."""
        self._action = action
        self._future = _Future()
        self._completed = threading.Event()  # unlike the future, it lets Ctrl-C end a wait
        self._has_failed = False
        self._is_future_in_use = False

    def run(self) -> None:
        """Performs the collective. `wait` raises its error, unless `get_future` was called."""
        try:
            with torch.inference_mode():  # only this mode may write to every kind of tensor
                outputs = self._action()
        except Exception as error:
            # This and `get_future` each set a flag before they read the other, so one notices.
            self._has_failed = True
            if self._is_future_in_use:
                sys.excepthook(type(error), error, error.__traceback__)
                os._exit(1)
            self._future.set_exception(error)
        else:
            self._future.set_result(outputs)
        self._completed.set()

    def wait(self, timeout: timedelta = timedelta()) -> bool:
        """Waits for the collective. Without a `timeout`, only the group's timeout applies."""
        if not self._completed.wait(timeout.total_seconds() or None):
            raise dist.DistError(f"the collective has not completed within {timeout}")
        self.result()
        return True

    def is_completed(self) -> bool:
        """Returns whether `wait` would return or raise at once."""
        return self._completed.is_set()

    def _source_rank(self) -> int:
        return self.peer

    source_rank = _source_rank

    def result(self) -> list[Tensor]:
        """Waits for the collective, and returns its outputs."""
        return self._future.wait()

    def get_future(self) -> torch.futures.Future:
        """Returns a future of the outputs. A later error ends the process, as it does with NCCL.

        C++ code such as DDP's would take the exception of a Python future for a result, and crash.
        """
        self._is_future_in_use = True
        if self._has_failed:
            self.result()
        return self._future


class WorkQueue:
    """Runs one `Work` after the other. The queue has a thread only while work is pending."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pending: deque[Work] = deque()  # the first is running

    @property
    def is_idle(self) -> bool:
        """Whether no work is queued or running."""
        return not self._pending

    def submit(self, work: Work, is_async: bool) -> None:
        """Queues `work`, or runs it at once if it is synchronous and the queue is empty."""
        with self._lock:
            if is_async or self._pending:
                self._pending.append(work)
                if len(self._pending) == 1:
                    threading.Thread(target=self._run, name="lasgd-backend", daemon=True).start()
                return
        work.run()

    def _run(self) -> None:
        while True:
            with graph_captures.ignoring_other_threads():
                self._pending[0].run()
            with self._lock:
                self._pending.popleft()
                if not self._pending:
                    return
