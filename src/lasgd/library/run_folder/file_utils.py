"""Atomic and background file writes, and searches in shared folders.

Imports neither torch nor pydantic.
"""

from __future__ import annotations

import contextlib
import os
import queue
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from lasgd.library.common.errors import LasgdError
from lasgd.library.system import files


@contextlib.contextmanager
def atomic_write(path: Path) -> Iterator[Path]:
    """Yields a temporary path, whose file is renamed to `path` if the block succeeds.

    The file is synced before the rename, so `path` is always complete, even after a crash. On
    error, the temporary file is removed, and an OSError is re-raised as a LasgdError that names
    `path`.
    """
    # A rename is atomic only within a file system. The process id keeps apart ranks that write the
    # same file.
    temporary = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    try:
        yield temporary
        with open(temporary, "rb+") as file:
            os.fsync(file.fileno())
        files.replace(temporary, path)
        files.sync_folder(path.parent)
    except BaseException as error:
        with contextlib.suppress(OSError):
            temporary.unlink(missing_ok=True)
        if isinstance(error, OSError):
            outcome = "no file was left behind"
            if path.exists():
                outcome = "the earlier file is untouched"
            raise LasgdError(
                f"{path} could not be written: {error.strerror or error}; {outcome}."
            ) from error
        raise


def find_checkpoints(folder: Path) -> list[Path]:
    """Returns the checkpoints in `folder`, ordered by their samples."""
    # One file of the earlier format is listed, so that such a run is refused and not started anew.
    outdated = sorted(folder.glob("*/rank-*-of-*.pt"))[-1:]
    return outdated + sorted(folder.glob("0*.safetensors"))


class BackgroundWriter:
    """Runs disk writes in submission order on a background thread with a bounded queue.

    If a job raises, the thread passes the error message to `warn` and continues with the next job.
    """

    def __init__(self, warn: Callable[[str], None], capacity: int = 4):
        self._warn = warn
        self._jobs: queue.Queue[Callable[[], None] | None] = queue.Queue(capacity)
        self._thread = threading.Thread(target=self._run, name="lasgd-writer", daemon=True)
        self._thread.start()

    @property
    def is_full(self) -> bool:
        """Whether the job queue is full, so that `submit` would drop a job."""
        return self._jobs.full()

    def submit(self, job: Callable[[], None]) -> bool:
        """Queues a write job without blocking.

        Returns False and drops the job if the queue is full.
        """
        return self.wait_submit(job, 0.0)

    def wait_submit(self, job: Callable[[], None], timeout_s: float) -> bool:
        """Queues a write job.

        Returns False and drops the job if the queue is still full after `timeout_s`.
        """
        try:
            self._jobs.put(job, block=timeout_s > 0, timeout=timeout_s or None)
        except queue.Full:
            return False
        return True

    def wait_written(self, timeout_s: float) -> bool:
        """Waits for all queued jobs and stops the thread. Returns False on timeout."""
        if self._thread.is_alive():
            try:
                self._jobs.put(None, timeout=timeout_s)  # ends the thread after all earlier jobs
            except queue.Full:
                return False
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            try:
                job()
            except LasgdError as error:
                self._warn(str(error))
            except Exception as error:
                # A full disk raises many types of exceptions, and none may stop training.
                self._warn(f"{type(error).__name__}: {error}")
