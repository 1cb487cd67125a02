"""A DataLoader that restarts killed or stalled worker processes without losing a batch."""

from __future__ import annotations

import math
import os
import queue
import threading
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from multiprocessing.connection import wait
from typing import Any, Self, TypeVar

import torch
from torch.utils.data import DataLoader, Dataset
from torch.utils.data._utils import signal_handling
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter

from lasgd.launcher.processes.child import describe_exit
from lasgd.library.common.errors import DataError, LasgdError
from lasgd.library.system.host import WORKER_START_METHOD
from lasgd.library.system.process_groups import isolate_worker
from lasgd.library.system.signals import block_sigint, return_code

Item = TypeVar("Item")

MAX_CONSECUTIVE_FAILURES = 3
STALL_TIMEOUT_S = 300.0  # for one batch
EXIT_TIMEOUT_S = 5.0
POLL_INTERVAL_S = 0.5


class RestartingDataLoader(Iterator[Item]):
    """An iterator over `dataset[index]` for all `indices`, in order, that restarts failed workers.

    Each of the `workers` processes loads `prefetch` items ahead. With 0 workers, items are loaded
    in the calling process and not pinned. `note` receives a message for each restart. Workers
    ignore Ctrl-C and torchrun's SIGTERM, because a rank needs batches until it has stopped
    gracefully. They die with the main process.

    A LasgdError that the dataset returns as an item is raised; this keeps the worker's traceback
    out of its message. Raises DataError after three consecutive worker failures.
    """

    def __init__(
        self,
        dataset: Dataset[Item | DataError],
        indices: Iterable[Any],
        workers: int,
        prefetch: int = 4,
        pin_memory: bool = False,
        note: Callable[[str], None] = lambda message: None,
    ) -> None:
        self._dataset = dataset
        self._indices = iter(indices)
        self._note = note
        self._options: dict[str, Any] = {
            "num_workers": workers,
            "prefetch_factor": prefetch,
            "pin_memory": pin_memory,
        }
        # The indices that were sent to workers and whose items have not been returned yet.
        self._pending: deque[Any] = deque()
        self._iterator: _CrashDetectingLoaderIter | None = None
        if workers:
            self._iterator = self._start_workers()

    def __next__(self) -> Item:
        try:
            item = self._wait_item()
            if isinstance(item, LasgdError):
                raise item
        except Exception:
            self.close()
            raise
        return item

    def close(self) -> None:
        """Stops the workers and ends the iteration. Safe to call more than once."""
        iterator = self._iterator
        self._iterator = None
        self._indices = iter(())
        if iterator is not None:
            iterator._shutdown_workers()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _wait_item(self) -> Any:
        if self._iterator is None:
            return self._dataset[next(self._indices)]
        for attempt in range(1, MAX_CONSECUTIVE_FAILURES + 1):
            try:
                item = next(self._iterator)
            except ChildProcessError as failure:
                if attempt == MAX_CONSECUTIVE_FAILURES:
                    raise DataError(
                        f"data loader workers failed {attempt} times in a row; the last one "
                        f"{failure}. The usual causes are too little memory and an unresponsive "
                        "disk. Try fewer --workers (0 uses none) or a smaller --batch-size."
                    ) from None
                self._note(
                    f"a data loader worker {failure}; it was restarted and no sample was lost"
                )
                self._iterator = self._start_workers()
            else:
                self._pending.popleft()
                return item

    def _sample_indices(self) -> Iterator[Any]:
        # After a restart, the new workers first load what the old ones had not delivered.
        yield from list(self._pending)
        for index in self._indices:
            self._pending.append(index)
            yield index

    def _start_workers(self) -> _CrashDetectingLoaderIter:
        # The parent-death signal follows the forking thread, so it is usable only from the main
        # thread.
        parent = None
        if threading.current_thread() is threading.main_thread():
            parent = os.getpid()
        with block_sigint(), warnings.catch_warnings():
            # Forking is safe here because workers use no lock that the averaging threads could
            # hold.
            warnings.filterwarnings("ignore", ".*fork.*|This DataLoader will create")
            loader = DataLoader(
                self._dataset,
                batch_size=None,
                sampler=self._sample_indices(),
                # Otherwise the DataLoader draws a seed from the global generator.
                generator=torch.Generator(),
                worker_init_fn=partial(_init_worker, parent),
                multiprocessing_context=WORKER_START_METHOD,
                **self._options,
            )
            return _CrashDetectingLoaderIter(loader)


def _init_worker(parent: int | None, worker_id: int) -> None:
    # An orphaned worker would keep the rank's sockets open and hide its death from its peers.
    isolate_worker(parent)
    # Warnings about image metadata would repeat in every epoch.
    warnings.filterwarnings("ignore", module=r"PIL\.")


class _CrashDetectingLoaderIter(_MultiProcessingDataLoaderIter):
    """A DataLoader iterator whose `next` raises ChildProcessError for a dead or stalled worker.

    The base class raises from a SIGCHLD handler at an arbitrary point of the training step, which
    is not recoverable. All uses of DataLoader internals are in this class.
    """

    def _reset(self, loader: DataLoader[Any], first_iter: bool = False) -> None:
        # This keeps the SIGCHLD handler of the base class from raising for these workers.
        signal_handling._remove_worker_pids(id(self))
        self._worker_pids_set = False
        # The pinning thread fails when a worker dies, and would print a traceback.
        if self._pin_memory:
            self._pin_memory_thread._invoke_excepthook = lambda thread: None  # type: ignore[attr-defined]
        self._sentinels = {worker.sentinel: worker for worker in self._workers}
        self._watchdog = threading.Thread(
            target=self._watch_workers, name="lasgd-data-watchdog", daemon=True
        )
        self._watchdog.start()
        super()._reset(loader, first_iter)

    def _watch_workers(self) -> None:
        """Waits until a worker exits, and then kills the others. Runs in the watchdog thread."""
        exited = wait(self._sentinels)
        self._first_exited = self._sentinels[exited[0]]
        if not self._shutdown:
            # The worker may have written only part of a batch. Reading the rest would hang until
            # all write ends of the result pipe are closed, those of the other workers and ours.
            for worker in self._workers:
                worker.kill()
            self._worker_result_queue._writer.close()  # type: ignore[attr-defined]

    def _get_data(self) -> Any:
        for _ in range(math.ceil(STALL_TIMEOUT_S / POLL_INTERVAL_S)):
            try:
                with suppress(queue.Empty):
                    return self._data_queue.get(timeout=POLL_INTERVAL_S)
            except (EOFError, OSError):
                if not wait(self._sentinels, EXIT_TIMEOUT_S):
                    raise  # the error is in this process, for example too many open files
            if wait(self._sentinels, 0):
                self._kill_workers()
                raise ChildProcessError(
                    describe_exit(return_code(self._first_exited.exitcode or 0))
                )
        self._kill_workers()
        raise ChildProcessError(f"stalled for {STALL_TIMEOUT_S:g} s")

    def _shutdown_workers(self) -> None:
        # The finalizer also calls this if the constructor has failed before `_reset`.
        if hasattr(self, "_watchdog") and not self._shutdown:
            # A graceful shutdown needs locks that a dead worker may still hold.
            if not wait(self._sentinels, 0):
                super()._shutdown_workers()
            self._kill_workers()

    def _kill_workers(self) -> None:
        if wait(self._sentinels, 0):
            self._watchdog.join()  # lets it record which worker exited first
        for worker, index_queue in zip(self._workers, self._index_queues, strict=True):
            worker.kill()
            worker.join(EXIT_TIMEOUT_S)
            index_queue.close()
        self._watchdog.join(EXIT_TIMEOUT_S)
        self._shutdown = True
