"""Copies tensors of a GPU model to the host, for the rare occasions when another thread needs them.

That happens when parameters are unfrozen, and when a joining rank asks for the frozen parameters.
On MPS, which only the training thread may use, the other thread has to ask for the copies and wait.
"""

from __future__ import annotations

import contextlib
import queue
from collections import deque
from collections.abc import Sequence

from torch import Tensor

from lasgd.averaging.tensors.stream_fences import StreamFences
from lasgd.errors import LasgdError
from lasgd.system import devices
from lasgd.system.threads import TrainingThread, is_in_backward


class ModelReader:
    """Copies tensors of one model to the host for any thread."""

    def __init__(self, fences: StreamFences):
        self._fences = fences
        self._thread = TrainingThread()
        self._requests: deque[tuple[Sequence[Tensor], queue.Queue[list[Tensor] | None]]] = deque()
        self._is_closed = False

    @property
    def needs_training_thread(self) -> bool:
        """Whether other threads must not read the model themselves."""
        return devices.is_single_threaded(self._fences.device)

    def wait_on_host(self, tensors: Sequence[Tensor], timeout_s: float) -> list[Tensor]:
        """Returns CPU copies of `tensors`, or the tensors themselves if they are on the CPU.

        Any thread may call it, but not under the replica's lock. Raises LasgdError if the training
        thread is needed, and does not call `serve` within `timeout_s`.
        """
        # The training thread waits for a backward pass, and so could not serve its hooks.
        if self._thread.is_calling or is_in_backward():
            return _to_host(tensors)
        if not self.needs_training_thread:
            with self._fences.training_stream():
                return _to_host(tensors)
        reply: queue.Queue[list[Tensor] | None] = queue.Queue()
        self._requests.append((tensors, reply))
        # `close` sets its flag before it reads the requests, so one of the two threads notices.
        with contextlib.suppress(queue.Empty):
            if not self._is_closed and (copies := reply.get(timeout=timeout_s)) is not None:
                return copies
        raise LasgdError(
            f"the script has ended or taken no step for {timeout_s:g} s, and only its own thread "
            f"may read the weights on {self._fences.device.type}"
        )

    def close(self) -> None:
        """Makes all waits for the training thread fail, so that their threads can be joined."""
        self._is_closed = True
        while self._requests:
            _, reply = self._requests.popleft()
            reply.put(None)

    def serve(self) -> None:
        """Makes the copies that other threads wait for.

        The training thread calls it at each step boundary, and whenever it waits for the run.
        """
        self._thread.claim()
        while self._requests:
            tensors, reply = self._requests.popleft()
            reply.put(_to_host(tensors))


def _to_host(tensors: Sequence[Tensor]) -> list[Tensor]:
    return [tensor.detach().cpu() for tensor in tensors]
