"""Assembles the averaged model for evaluation from the fragments that successive rounds average."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from lasgd.library.core.run_state.run_state import SharedRunState
from lasgd.library.core.run_state.timeouts import POLL_INTERVAL_S, NoProgressTimeout
from lasgd.library.core.tensors.flat_layout import FlatLayout
from lasgd.library.core.update_rule.latest_mean import LatestMean


@dataclass(frozen=True)
class MeanSnapshot:
    """A flat copy of the averaged model, with the training progress at which it was taken."""

    vector: Tensor  # (D,) on the CPU, owned by the receiver
    samples: int  # processed by all ranks when its last fragment arrived
    at_s: float  # time.perf_counter() of that moment
    evaluation: int = 0  # the number of the evaluation that it is for


class _FragmentAssembler:
    """A flat model vector that successive rounds fill, one fragment at a time."""

    def __init__(self, size: int, dtype: torch.dtype):
        self.vector = torch.empty(size, dtype=dtype)
        self.filled = 0
        self._next_begin: int | None = None

    def take(self, begin: int, values: Tensor) -> bool:
        """Copies one averaged fragment into the vector.

        Returns whether all elements have been filled.
        """
        size = self.vector.numel()
        end = begin + values.numel()
        if self._next_begin not in (None, begin):
            self.filled = 0  # a round was missed
        self.vector[begin:end].copy_(values)
        self.filled += values.numel()
        self._next_begin = end % size
        return self.filled >= size

    def restart(self, size: int) -> None:
        """Begins again with an empty vector of another `size`."""
        self.vector = torch.empty(size, dtype=self.vector.dtype)
        self.filled = 0


class MeanCollector:
    """Keeps a CPU copy of the latest averaged model.

    It allocates memory only once a mean is requested.
    """

    def __init__(self, size: int, dtype: torch.dtype, existing: LatestMean | None = None):
        """If the replica has an `existing` latest mean, that is read instead of keeping a copy."""
        self._size = size
        self._dtype = dtype
        self._existing = existing
        self._lock = threading.Lock()
        self._latest: _FragmentAssembler | None = None
        self._is_complete = threading.Event()
        self._fragments_received = 0
        self._evaluation = 0
        self._collecting: _FragmentAssembler | None = None
        self._callback: Callable[[MeanSnapshot], None] | None = None

    def keep(self) -> None:
        """Starts keeping a copy of the latest averaged model. Thread-safe."""
        with self._lock:
            if self._latest is None and self._existing is None:
                self._latest = _FragmentAssembler(self._size, self._dtype)

    def set_layout(self, layout: FlatLayout) -> None:
        """Makes the vectors that are being collected start again, in a changed `layout`."""
        with self._lock:
            self._size = layout.size
            for assembler in (self._latest, self._collecting):
                if assembler is not None:
                    assembler.restart(layout.size)
            self._is_complete.clear()

    def deliver_evaluations(self, callback: Callable[[MeanSnapshot], None]) -> None:
        """Registers a callback that gets the averaged model whenever an evaluation is due.

        It is called on the communicator thread.
        """
        self._callback = callback

    def is_wanted(self, run_state: SharedRunState) -> bool:
        """Returns whether `mean_weights` or an evaluation that is due needs the current mean."""
        if self._latest is not None or self._collecting is not None:
            return True
        return self._callback is not None and run_state.evaluation > self._evaluation

    def take(self, begin: int, values: Tensor, run_state: SharedRunState) -> None:
        """Copies an averaged fragment that starts at offset `begin`, if it is wanted."""
        self._fragments_received += 1
        if self._latest is not None:
            with self._lock:
                if self._latest.take(begin, values):
                    self._is_complete.set()
        if self._callback is None:
            return
        if self._collecting is None and run_state.evaluation > self._evaluation:
            self._evaluation = run_state.evaluation
            self._collecting = _FragmentAssembler(self._size, self._dtype)
        if self._collecting is not None and self._collecting.take(begin, values):
            done = self._collecting
            self._collecting = None
            self._callback(
                MeanSnapshot(done.vector, run_state.samples, time.perf_counter(), self._evaluation)
            )

    def wait_vector(self, timeout_s: float, is_over: Callable[[], bool]) -> Tensor | None:
        """Returns the latest complete averaged model, of shape (D,). It must not be modified.

        Once `is_over()` is true, it returns the replica's latest mean even if that is incomplete,
        or else None. It also returns None if no fragment arrives for `timeout_s`.
        """
        self.keep()
        idle_timer = NoProgressTimeout(timeout_s, self._fragments_received)
        existing = self._existing
        while True:
            if existing is not None:
                vector = existing.view()
                if vector is not None:
                    return vector
            # With an existing mean, the event is never set, and this only pauses the loop.
            if self._is_complete.wait(POLL_INTERVAL_S):
                break
            if is_over() or idle_timer.has_expired(self._fragments_received):
                if existing is not None and is_over():
                    return existing.values
                return None
        with self._lock:
            assert self._latest is not None
            return self._latest.vector.clone()
