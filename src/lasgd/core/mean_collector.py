"""Keeps the mean of the replicas as the rounds bring it, fragment by fragment, for evaluation."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from lasgd.core.run_state import RunState
from lasgd.core.timeouts import IdleTimer


@dataclass(frozen=True)
class MeanSnapshot:
    """The mean of the whole vector, put together from one cycle of rounds."""

    vector: Tensor  # (D,) on the CPU, owned by the receiver
    samples: int  # processed by all ranks when its last fragment arrived
    at_s: float  # time.monotonic() of that moment
    evaluation: int = 0  # the number of the evaluation that it is for


class Collection:
    """A vector that successive rounds fill; complete when they have covered every element."""

    def __init__(self, size: int, dtype: torch.dtype):
        self.vector = torch.empty(size, dtype=dtype)
        self._filled = 0
        self._next_begin: int | None = None

    def take(self, begin: int, values: Tensor) -> bool:
        """Copies one round's mean into the vector. Returns whether it is complete."""
        size, end = self.vector.numel(), begin + values.numel()
        if self._next_begin not in (None, begin):
            self._filled = 0  # a round was missed
        self.vector[begin:end].copy_(values)
        self._filled += values.numel()
        self._next_begin = end % size
        return self._filled >= size


class MeanCollector:
    """Keeps the latest mean of all replicas. It takes no memory until somebody asks for a mean, then one vector."""

    def __init__(self, size: int, dtype: torch.dtype):
        self._size, self._dtype = size, dtype
        self._lock = threading.Lock()
        self._kept: Collection | None = None
        self._is_complete = threading.Event()
        self._taken = 0
        self._evaluation = 0
        self._collecting: Collection | None = None
        self._deliver: Callable[[MeanSnapshot], None] | None = None

    def keep(self) -> None:
        """Keeps the latest mean from now on. Any thread may call it."""
        with self._lock:
            if self._kept is None:
                self._kept = Collection(self._size, self._dtype)

    def deliver_evaluations(self, deliver: Callable[[MeanSnapshot], None]) -> None:
        """Calls `deliver` with a mean for every evaluation, on the communicator's thread. Comes before the start."""
        self._deliver = deliver

    def resume_from(self, evaluation: int) -> None:
        """The evaluations up to this one were delivered before the run was resumed."""
        self._evaluation = evaluation

    def is_wanted(self, run_state: RunState) -> bool:
        """Whether anybody would use a mean of this moment."""
        if self._kept is not None or self._collecting is not None:
            return True
        return self._deliver is not None and run_state.evaluation > self._evaluation

    def take(self, begin: int, values: Tensor, run_state: RunState) -> None:
        """Takes one round's mean of the elements from `begin` on; copies what it needs. Called by the communicator."""
        if self._kept is not None:
            with self._lock:
                self._taken += 1
                if self._kept.take(begin, values):
                    self._is_complete.set()
        if self._deliver is None:
            return
        if self._collecting is None and run_state.evaluation > self._evaluation:
            self._evaluation = run_state.evaluation
            self._collecting = Collection(self._size, self._dtype)
        if self._collecting is not None and self._collecting.take(begin, values):
            done, self._collecting = self._collecting, None
            self._deliver(MeanSnapshot(done.vector, run_state.samples, time.monotonic(), self._evaluation))

    def wait_vector(self, timeout_s: float, is_over: Callable[[], bool]) -> Tensor | None:
        """Returns a copy of the latest whole mean, (D,).

        None if no part of one arrives for `timeout_s`, or `is_over` says that none will.
        """
        self.keep()
        silence = IdleTimer(timeout_s, self._taken)
        while not self._is_complete.wait(0.05):
            if is_over() or silence.is_too_long(self._taken):
                return None
        with self._lock:
            assert self._kept is not None
            return self._kept.vector.clone()
