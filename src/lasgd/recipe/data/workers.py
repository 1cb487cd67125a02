"""Results computed by worker processes ahead of need, handed over in order, with nothing left running afterwards."""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
import threading
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from multiprocessing.connection import Connection
from multiprocessing.reduction import ForkingPickler
from queue import SimpleQueue
from types import TracebackType
from typing import Any, Generic, Protocol, Self, TypeVar

import torch.multiprocessing  # so that large tensors travel in shared memory

from lasgd.errors import DataError, LasgdError
from lasgd.processes.rank_process import die_with_parent

Result = TypeVar("Result")
Result_co = TypeVar("Result_co", covariant=True)

MAX_DEATHS = 3
"""Workers that may die over one result before the run gives up."""
HEARTBEAT_TIMEOUT_S = 300.0
"""A worker that takes longer for one result is stuck, and is treated like one that has died."""
GRACE_S = 5.0
"""Seconds that a worker has to end by itself."""

# Forked workers inherit the imported modules and the list of files; elsewhere the platform's own way.
_context: Any = multiprocessing.get_context("fork" if sys.platform == "linux" else None)


class Source(Protocol[Result_co]):
    """What the workers compute: a pure function of the key. Errors of lasgd are returned, not raised."""

    def __getitem__(self, key: int, /) -> Result_co | LasgdError: ...


class InOrder(Generic[Result]):
    """An iterator over `source[key]` for each of `keys`, in their order, whatever the number of workers.

    `workers` processes run ahead by `ahead` results each; 0 computes in the calling process. A worker that dies is
    replaced, `note` is told, and what it had not handed over is computed again. Whether a Ctrl-C or a launcher's
    SIGTERM ends anything is for the main process to decide: the workers ignore SIGINT, and sit in a process group of
    their own, which torchrun's signals do not reach. They end with `close()`, with a `with` block, with the last key,
    and on Linux at once when the main process is killed.

    Raises the LasgdError that a source returned, and DataError where three workers have died over the same result.
    """

    def __init__(
        self,
        source: Source[Result],
        keys: Iterable[int],
        workers: int,
        ahead: int = 4,
        note: Callable[[str], None] = lambda text: None,
    ) -> None:
        self._source, self._keys = source, iter(keys)
        self._workers = [_Worker(source, note) for _ in range(workers)]
        self._due: deque[_Worker[Result]] = deque()  # whose result comes next, and whose after it
        for worker in self._workers * ahead:
            self._ask(worker)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Result:
        if self._workers and not self._due:
            self.close()
        if self._due:
            worker = self._due.popleft()
            result = worker.wait_result()
            self._ask(worker)
        else:
            result = self._source[next(self._keys)]
        if isinstance(result, LasgdError):
            self.close()
            raise result
        return result

    def _ask(self, worker: _Worker[Result]) -> None:
        for key in islice(self._keys, 1):
            worker.ask(key)
            self._due.append(worker)

    def close(self) -> None:
        """Ends the workers, waits for them and ends the iteration; may be called twice, and after a failure."""
        workers, self._workers, self._keys = self._workers, [], iter(())
        self._due.clear()
        for worker in workers:
            worker.dismiss()
        for worker in workers:
            worker.wait_gone()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


class _Worker(Generic[Result]):
    """One worker process after another, and the keys whose results are still to come.

    Nothing is shared between workers: one that is killed while it writes leaves no lock taken, and its end of the pipe
    closes with it, so that whoever waits for the rest of a result learns of it at once.
    """

    def __init__(self, source: Source[Result], note: Callable[[str], None]) -> None:
        self._source, self._note = source, note
        self._asked: deque[int] = deque()
        self._start()

    def _start(self) -> None:
        self._pipe, its_end = _context.Pipe()
        # The kernel means the thread that forks, so only the main thread's workers can be tied to this process.
        main_process = os.getpid() if threading.current_thread() is threading.main_thread() else None
        self._process = _context.Process(target=_work, args=(self._source, its_end, main_process), daemon=True)
        with _undisturbed_start():
            self._process.start()
        its_end.close()

    def ask(self, key: int) -> None:
        self._asked.append(key)
        self._send(key)

    def _send(self, key: int | None) -> None:
        with suppress(OSError):  # it is dead: met when its result is waited for
            self._pipe.send(key)

    def wait_result(self) -> Result | LasgdError:
        """What the oldest key asked for has given."""
        deaths = 0
        while True:
            try:
                if not self._pipe.poll(HEARTBEAT_TIMEOUT_S):
                    self._process.kill()  # which ends the pipe, too
                    self._process.join(GRACE_S)
                    if self._process.exitcode is None:
                        return DataError(
                            f"a worker process has read images for {HEARTBEAT_TIMEOUT_S:g} s, and the system cannot end it. Does "
                            "their disk still answer?"
                        )
                result = self._pipe.recv()
            except (EOFError, OSError):
                self._process.join(GRACE_S)
                code = self._process.exitcode
                if code is None:
                    raise  # no death, but a fault on this side, such as too many open files
                end = f"was ended by {signal.Signals(-code).name}" if code < 0 else f"failed with exit code {code}"
                deaths += 1
                if deaths == MAX_DEATHS:
                    return DataError(
                        f"{deaths} worker processes in a row died while they read the same images; the last one {end}. "
                        "The usual causes are too little memory or too little room in /dev/shm; try fewer --workers "
                        "(0 uses none) or a smaller --batch-size."
                    )
                self._note(f"a worker process that reads images {end}; a new one goes on, and no sample is lost")
                self._pipe.close()
                self._start()
                self._send(self._asked[0])  # alone, so that what kills the worker is told from what comes after it
            else:
                self._asked.popleft()
                for key in self._asked if deaths else ():
                    self._send(key)
                return result

    def dismiss(self) -> None:
        """Asks the process to end after the result that it is computing."""
        self._send(None)

    def wait_gone(self) -> None:
        self._process.join(GRACE_S)
        self._process.kill()
        self._process.join(GRACE_S)  # the system cannot end a process whose disk does not answer
        self._pipe.close()


def _work(source: Source[Any], pipe: Connection, main_process: int | None) -> None:
    """The life of a worker: keys come, results go, None ends it. Any exception does too, and is met as a death."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the main process may have a handler, which means nothing here
    if sys.platform == "linux" and main_process is not None:
        # A forked worker holds copies of all sockets: as long as it lived on, the other ranks would not see ours close.
        die_with_parent(main_process)
        # torchrun signals a rank's whole group. A rank that is to end cleanly needs its batches until then.
        with suppress(OSError):
            os.setpgid(0, 0)
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", module=r"PIL\.")  # odd metadata of a readable image is not worth a line per epoch
    results: SimpleQueue[Any] = SimpleQueue()
    threading.Thread(target=_send_all, args=(results, pipe), daemon=True).start()
    keys: deque[Any] = deque()
    while True:
        while not keys or pipe.poll():
            keys.append(pipe.recv())
        if keys[-1] is None:
            return
        results.put(ForkingPickler.dumps(source[keys.popleft()]))


def _send_all(results: SimpleQueue[Any], pipe: Connection) -> None:
    """In a thread: a large result waits in the pipe until the main process takes it, and computing goes on."""
    while True:
        pipe.send_bytes(results.get())


@contextmanager
def _undisturbed_start() -> Iterator[None]:
    """Around the start of a worker process, two things that would go wrong later or elsewhere.

    1. SIGINT is blocked, and the worker inherits that: it is deaf to Ctrl-C from its first instruction on.
    2. Python warns of a fork beside threads. The worker uses nothing that another thread of ours could hold locked.
    """
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", message=".*fork.*", category=DeprecationWarning)
            yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
