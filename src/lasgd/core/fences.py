"""Fences keep the training thread's and the communicator's work on a GPU in order.

On a CPU, program order and the replica's lock are enough, so every fence is empty. On a GPU both threads only enqueue
work. The communicator's work runs on a side stream, and events, never a device-wide synchronise, order the two streams.

The residual and the latest mean of a model on a GPU may also lie in the host's memory. There the communicator's work is
done at once, but the training thread's copies to and from that memory are still only enqueued.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch
from torch import Tensor


class StreamFences:
    """The fences of a model in CPU memory, where there is nothing to order."""

    is_on_host = True
    """The residual and the latest mean lie in CPU memory."""
    is_apart = False
    """The model lies in another memory than these."""

    def side_stream(self) -> contextlib.AbstractContextManager[None]:
        """Returns the context in which the communicator's tensor operations run."""
        return contextlib.nullcontext()

    def after_residual_access(self) -> None:
        """The communicator, under the lock, marks that it has read or changed the residual."""

    def before_merge(self) -> None:
        """The training thread, under the lock, orders the merge after the latest of those marks."""

    def after_training(self) -> None:
        """The training thread marks what it has asked for until now: a gradient, a local step, a merge."""

    def merged(self) -> None:
        """The training thread, under the lock, marks that it has asked for a merge, which uses the residual."""

    def before_saving(self) -> None:
        """The training thread, under the lock, orders its next reading of the residual after all that changes it."""

    def before_reading(self) -> None:
        """The communicator orders its next operations after the latest of those marks."""

    def host_buffer(self, size: int, dtype: torch.dtype) -> Tensor:
        """Returns an uninitialised flat CPU tensor that copies to and from the device fast."""
        return torch.empty(size, dtype=dtype)

    def wait_copied(self) -> None:
        """The communicator waits until all copies that it has asked for are done. They do not depend on other ranks."""


class _CudaFences(StreamFences):
    """The fences of a model on one CUDA device."""

    is_on_host = False

    def __init__(self, device: torch.device):
        self.device = device
        self._stream = torch.cuda.Stream(device)
        self._used_residual = torch.cuda.Event()
        self._trained = torch.cuda.Event()
        self._copied = torch.cuda.Event(blocking=True)  # blocking: the waiting communicator leaves its core to others
        self._stream.wait_stream(torch.cuda.current_stream(device))

    @contextlib.contextmanager
    def side_stream(self) -> Iterator[None]:
        with torch.cuda.device(self.device), torch.cuda.stream(self._stream):
            yield

    def after_residual_access(self) -> None:
        self._used_residual.record(self._stream)

    def before_merge(self) -> None:
        torch.cuda.current_stream(self.device).wait_event(self._used_residual)

    def after_training(self) -> None:
        self._trained.record(torch.cuda.current_stream(self.device))

    def merged(self) -> None:
        self._trained.record(torch.cuda.current_stream(self.device))

    def before_saving(self) -> None:
        torch.cuda.current_stream(self.device).wait_event(self._used_residual)

    def before_reading(self) -> None:
        self._stream.wait_event(self._trained)

    def host_buffer(self, size: int, dtype: torch.dtype) -> Tensor:
        return torch.empty(size, dtype=dtype, pin_memory=True)

    def wait_copied(self) -> None:
        self._copied.record(self._stream)
        self._copied.synchronize()


class _OffloadFences(_CudaFences):
    """The fences of a model on a CUDA device whose residual and latest mean lie in the host's memory."""

    is_on_host = is_apart = True

    def __init__(self, device: torch.device):
        super().__init__(device)
        self._merged = torch.cuda.Event(blocking=True)

    @contextlib.contextmanager
    def side_stream(self) -> Iterator[None]:
        with super().side_stream():
            self._merged.synchronize()  # before the lock is taken, so that it is held for a short time only
            yield

    def after_residual_access(self) -> None:
        """Does nothing, because the communicator's work is complete."""

    def before_merge(self) -> None:
        """Does nothing, for the same reason."""

    def merged(self) -> None:
        super().merged()
        self._merged.record(torch.cuda.current_stream(self.device))

    def before_saving(self) -> None:
        self._merged.synchronize()

    def before_reading(self) -> None:
        super().before_reading()
        self._merged.synchronize()


def create_fences(device: torch.device, averages_on_host: bool = False) -> StreamFences:
    """Returns new fences for models on `device`; see `Replica` for `averages_on_host`."""
    if device.type != "cuda":
        return StreamFences()
    return _OffloadFences(device) if averages_on_host else _CudaFences(device)
