"""Batches in pinned memory, from which a GPU copies them while the processor goes on."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from dataclasses import replace

from torch import Tensor

from lasgd.recipe.data.batches import Batch
from lasgd.recipe.data.workers import InOrder

CLOSE_S = 10.0
"""Longest wait for the thread when the batches are closed."""


class PinnedBatches:
    """The batches of an `InOrder`, of which a thread copies the next one into pinned memory ahead of time.

    Takes over the `batches`, which worker processes must make: made by this thread, they would take random numbers from
    the training thread. Raises what they raise.
    """

    def __init__(self, batches: InOrder[Batch], pin: Callable[[Tensor], Tensor] = Tensor.pin_memory):
        self._batches, self._pin = batches, pin
        self._ready: queue.Queue[Batch | BaseException] = queue.Queue(maxsize=1)
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="lasgd-pin", daemon=True)
        self._thread.start()

    def __iter__(self) -> PinnedBatches:
        return self

    def __next__(self) -> Batch:
        if self._is_closed.is_set():
            raise StopIteration
        found = self._ready.get()  # ends, because the thread always puts what ends it
        if isinstance(found, BaseException):
            self.close()
            raise found
        return found

    def close(self) -> None:
        """Ends the thread and the workers behind it; a second call does nothing."""
        self._is_closed.set()
        while self._thread.is_alive() and not self._ready.empty():
            self._ready.get_nowait()  # the thread may be waiting for this place
        self._thread.join(CLOSE_S)

    def _run(self) -> None:
        try:
            while not self._is_closed.is_set():
                batch = next(self._batches)
                self._ready.put(replace(batch, pixels=self._pin(batch.pixels), labels=self._pin(batch.labels)))
        except BaseException as error:  # handed to the training thread, StopIteration too
            self._ready.put(error)
        finally:
            self._batches.close()
