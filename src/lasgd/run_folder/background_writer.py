"""Writes files in the background, so that training does not wait for the disk."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable

from lasgd.errors import LasgdError


class BackgroundWriter:
    """A thread that runs jobs in the order in which they are submitted, until `wait_written` ends it.

    If a job fails, the thread calls `report` with the error's text and goes on with the next one.
    """

    def __init__(self, report: Callable[[str], None], capacity: int = 4):
        self._report = report
        self._jobs: queue.Queue[Callable[[], None] | None] = queue.Queue(capacity)
        self._thread = threading.Thread(target=self._work, name="lasgd-writer", daemon=True)
        self._thread.start()

    @property
    def is_full(self) -> bool:
        """Whether `submit` would drop a job now."""
        return self._jobs.full()

    def submit(self, job: Callable[[], None]) -> bool:
        """Takes the job over. Returns False, and drops it, if too many jobs are waiting already."""
        return self.wait_submit(job, 0.0)

    def wait_submit(self, job: Callable[[], None], timeout_s: float) -> bool:
        """Takes the job over, as `submit` does, but first waits until there is room for it."""
        try:
            self._jobs.put(job, block=timeout_s > 0, timeout=timeout_s or None)
        except queue.Full:
            return False
        return True

    def wait_written(self, timeout_s: float) -> bool:
        """Waits until all jobs are done, and ends the thread. Returns False if that takes longer than the time-out."""
        if self._thread.is_alive():
            try:
                self._jobs.put(None, timeout=timeout_s)
            except queue.Full:
                return False
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            try:
                job()
            except LasgdError as error:
                self._report(str(error))
            except Exception as error:  # a full disk causes many kinds of errors, and none may end the training
                self._report(f"{type(error).__name__}: {error}")
