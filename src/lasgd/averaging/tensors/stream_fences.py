"""Orders the GPU streams of the training thread and the communicator.

On a CPU, program order and the replica's lock are sufficient, so every fence (synchronization
point) does nothing. The same holds on MPS, whose copies to and from the host block. On other GPUs,
both threads only enqueue work. The communicator uses a side stream, and events order the two
streams without synchronizing the whole device.

The residual and the latest mean of a GPU model are either on the GPU or offloaded to the host. The
communicator then computes on the CPU, and the training thread's copies are still asynchronous.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from lasgd.system import devices


class StreamFences:
    """Synchronization points between the training stream and the communicator's stream.

    The fences do nothing in this base class, which serves devices without streams.
    """

    def __init__(self, device: torch.device = devices.CPU, is_offloaded: bool = False):
        self.device = device
        """The device of the model."""
        self.is_offloaded = is_offloaded
        """True if the residual and the latest mean of a GPU model are in CPU memory."""
        self.may_pin = True
        """False while it is unknown whether the averages stay on the host."""
        self._fallback: contextlib.AbstractContextManager = contextlib.nullcontext()

    def set_fallback(self, fallback: contextlib.AbstractContextManager) -> None:
        """Makes `side_stream` enter this context too, while the averages are on the GPU."""
        self._fallback = fallback

    @property
    def is_on_host(self) -> bool:
        """True if the residual and the latest mean are in CPU memory."""
        return True

    def host_buffer(self, size: int, dtype: torch.dtype) -> Tensor:
        """Returns an uninitialized flat CPU tensor that suits copies from and to the model."""
        return devices.host_buffer(size, dtype, self.device if self.may_pin else devices.CPU)

    def side_stream(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context manager that runs tensor operations on the communicator's stream."""
        return contextlib.nullcontext()

    def training_stream(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context manager that runs tensor operations on the training stream."""
        return contextlib.nullcontext()

    def after_training(self) -> None:
        """Makes later uses of `side_stream` follow what the training stream has done so far.

        Ordinary steps do not need this fence, because the communicator never reads the model.
        """

    # Fences around the accesses to the tensors that both threads share. Call them under the lock.

    def before_training_access(self) -> None:
        """Makes the training stream wait for the communicator's latest access."""

    def after_training_access(self) -> None:
        """Records an event after the training stream has accessed the shared tensors."""

    def before_communicator_access(self) -> None:
        """Blocks until the training stream's latest access is complete, also on the host."""

    def after_communicator_access(self) -> None:
        """Records an event after the communicator's stream has accessed the shared tensors."""

    def before_direct_access(self) -> None:
        """Like `before_training_access`, but for an access that runs on the CPU when offloading."""

    # Fences that block, but never depend on other ranks

    def wait_side_stream(self) -> None:
        """Blocks until all work on the communicator's stream is complete."""

    def wait_training_access(self) -> None:
        """Blocks until the work before the latest `after_training_access` is complete."""


class _EventFences(StreamFences):
    """Orders the two streams of a GPU with events."""

    def __init__(self, device: torch.device, is_offloaded: bool = False):
        super().__init__(device, is_offloaded)
        self._training_stream = devices.current_stream(device)
        self._side_stream = devices.create_stream(device)
        self._training_event = devices.create_event(device)
        self._training_access_event = devices.create_event(device)
        self._communicator_access_event = devices.create_event(device)
        self._side_event = devices.create_event(device)

    @property
    def is_on_host(self) -> bool:
        return self.is_offloaded

    @contextlib.contextmanager
    def side_stream(self) -> Iterator[None]:
        self._side_stream.wait_event(self._training_event)
        fallback = contextlib.nullcontext() if self.is_offloaded else self._fallback
        with devices.use_stream(self.device, self._side_stream), fallback:
            yield

    def training_stream(self) -> contextlib.AbstractContextManager[None]:
        return devices.use_stream(self.device, self._training_stream)

    def after_training(self) -> None:
        self._record_training(self._training_event)

    def before_training_access(self) -> None:
        devices.current_stream(self.device).wait_event(self._communicator_access_event)

    def after_training_access(self) -> None:
        self._record_training(self._training_access_event)

    def _record_training(self, event: Any) -> None:
        # The fences may have been created in a hook, whose stream is not that of the loop.
        self._training_stream = devices.current_stream(self.device)
        event.record(self._training_stream)

    def before_communicator_access(self) -> None:
        # The host must wait in any case, for the results of the write detector.
        devices.wait_event(self._training_access_event)

    def after_communicator_access(self) -> None:
        self._communicator_access_event.record(self._side_stream)

    def before_direct_access(self) -> None:
        if self.is_offloaded:
            devices.wait_event(self._training_access_event)
        else:
            devices.current_stream(self.device).wait_event(self._communicator_access_event)

    def wait_side_stream(self) -> None:
        self._side_event.record(self._side_stream)
        devices.wait_event(self._side_event)

    def wait_training_access(self) -> None:
        devices.wait_event(self._training_access_event)


class StagingBuffer:
    """A reusable buffer for copies between a GPU and the host.

    `allocate(size, dtype)` creates its memory on first use.
    """

    def __init__(self, allocate: Callable[[int, torch.dtype], Tensor]):
        self._allocate = allocate
        self._memory: Tensor | None = None

    def view_like(self, tensor: Tensor, capacity: int) -> Tensor:
        """Returns a view with the shape and dtype of `tensor`.

        Reallocates only if the dtype or `capacity` changed.
        """
        memory = self._memory
        if memory is None or memory.numel() != capacity or memory.dtype != tensor.dtype:
            memory = self._allocate(capacity, tensor.dtype)
            self._memory = memory
        return memory[: tensor.numel()].view(tensor.shape)

    def release(self) -> None:
        """Drops the buffer's memory, so that its next use allocates new memory."""
        self._memory = None


def create_fences(device: torch.device, averages_on_host: bool = False) -> StreamFences:
    """Returns the fences for a model on `device`, whose averages may be offloaded to the host."""
    if devices.has_streams(device):
        return _EventFences(device, averages_on_host)
    return StreamFences(device, is_offloaded=device.type != "cpu")
