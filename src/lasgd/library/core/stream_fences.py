"""Orders the CUDA streams of the training and communicator threads, and stages host copies.

On a CPU, program order and the replica's lock are sufficient, so every fence (synchronization
point) is a no-op. On a GPU both threads only enqueue work. The communicator uses a side stream, and
events order the two streams without a device-wide synchronize.

If the residual (corrections not yet applied) and the latest mean are offloaded to host memory, the
communicator's arithmetic is synchronous, but the training thread's copies to and from that memory
are still asynchronous.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

import torch
from torch import Tensor


class StreamFences:
    """Synchronization points between the training stream and the communicator's stream.

    No-ops for a CPU model.
    """

    is_on_host = True
    """True if the residual and the latest mean are in CPU memory."""
    is_offloaded = False
    """True if the residual and the latest mean are in CPU memory while the model is on a GPU."""

    def side_stream(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context manager that runs tensor operations on the communicator's stream."""
        return contextlib.nullcontext()

    def after_communicator_access(self) -> None:
        """Records a CUDA event after the communicator has accessed the pending corrections.

        Call it under the lock.
        """

    def before_training_access(self) -> None:
        """Makes the training stream wait for the last access to the pending corrections.

        Call it under the lock.
        """

    def after_training(self) -> None:
        """Records an event on the training stream after a backward pass or an optimizer step."""

    def after_training_access(self) -> None:
        """Records an event after the training stream has accessed the pending corrections.

        Call it under the lock.
        """

    def before_saving(self) -> None:
        """Orders a checkpoint's read of the pending corrections after all enqueued writes.

        Call it under the lock.
        """

    def before_communicator_access(self) -> None:
        """Makes the communicator's stream wait for the last event of the training stream."""

    def host_buffer(self, size: int, dtype: torch.dtype) -> Tensor:
        """Returns an uninitialized flat CPU tensor, in pinned memory if the model is on a GPU."""
        return torch.empty(size, dtype=dtype)

    def wait_side_stream(self) -> None:
        """Blocks until all work on the communicator's stream is complete.

        That work never depends on other ranks.
        """


class _CudaFences(StreamFences):
    """Orders the two streams with CUDA events, if all averaging state is on the GPU."""

    is_on_host = False

    def __init__(self, device: torch.device):
        self.device = device
        self._stream = torch.cuda.Stream(device)
        self._residual_event = torch.cuda.Event()
        self._training_event = torch.cuda.Event()
        # sleeps instead of spinning on a CPU core
        self._side_event = torch.cuda.Event(blocking=True)
        self._stream.wait_stream(torch.cuda.current_stream(device))

    @contextlib.contextmanager
    def side_stream(self) -> Iterator[None]:
        with torch.cuda.device(self.device), torch.cuda.stream(self._stream):
            yield

    def after_communicator_access(self) -> None:
        self._residual_event.record(self._stream)

    def before_training_access(self) -> None:
        torch.cuda.current_stream(self.device).wait_event(self._residual_event)

    def after_training(self) -> None:
        self._training_event.record(torch.cuda.current_stream(self.device))

    def after_training_access(self) -> None:
        self._training_event.record(torch.cuda.current_stream(self.device))

    def before_saving(self) -> None:
        torch.cuda.current_stream(self.device).wait_event(self._residual_event)

    def before_communicator_access(self) -> None:
        self._stream.wait_event(self._training_event)

    def host_buffer(self, size: int, dtype: torch.dtype) -> Tensor:
        return torch.empty(size, dtype=dtype, pin_memory=True)

    def wait_side_stream(self) -> None:
        self._side_event.record(self._stream)
        self._side_event.synchronize()


class _OffloadFences(_CudaFences):
    """The fences of a GPU model whose residual and latest mean are in host memory."""

    is_on_host = is_offloaded = True

    def __init__(self, device: torch.device):
        super().__init__(device)
        self._merge_event = torch.cuda.Event(blocking=True)

    @contextlib.contextmanager
    def side_stream(self) -> Iterator[None]:
        with super().side_stream():
            # wait before taking the lock, so that the lock is held only briefly
            self._merge_event.synchronize()
            yield

    def after_communicator_access(self) -> None:
        """Records no event, because the communicator accesses host memory synchronously."""

    def before_training_access(self) -> None:
        """Waits for no event, because the communicator's writes to host memory are complete."""

    def after_training_access(self) -> None:
        super().after_training_access()
        self._merge_event.record(torch.cuda.current_stream(self.device))

    def before_saving(self) -> None:
        self._merge_event.synchronize()

    def before_communicator_access(self) -> None:
        super().before_communicator_access()
        self._merge_event.synchronize()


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
    """Returns the stream synchronization for a model on `device`.

    `averages_on_host` means averaging on the CPU.
    """
    if device.type != "cuda":
        return StreamFences()
    if averages_on_host:
        return _OffloadFences(device)
    return _CudaFences(device)
