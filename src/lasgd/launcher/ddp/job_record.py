"""Keeps the records in LASGD_RUN open over all starts of a job, so that they show one run.

Rank 0 writes the statistics of each start. This module does what only its launcher can.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterator
from pathlib import Path

from lasgd.errors import LasgdError
from lasgd.launcher.control.heartbeat import Heartbeat
from lasgd.launcher.ddp.history import History
from lasgd.launcher.ddp.offers import Assignment, AttemptReport, AttemptStatus, Outcome
from lasgd.launcher.sync.shared_folder import SharedFolder
from lasgd.records.folder.job_state import CheckpointState, JobState, write_job_state
from lasgd.records.folder.lock import lock_folder
from lasgd.records.folder.progress import read_state
from lasgd.records.folder.reuse import open_for_job
from lasgd.records.folder.run_info import STATE_FILE, RunRecord, environment, write_run
from lasgd.system.user_input import trim

UPDATE_INTERVAL_S = 1.0


class JobRecord:
    """The run folder of the first machine. A problem with it never affects the job."""

    def __init__(self, folder: str):
        self._folder = Path(os.path.expanduser(trim(folder)))
        self._lock = contextlib.ExitStack()
        self.is_open = False

    def begin_start(self, history: History) -> None:
        """Takes the folder, unless rank 0 would refuse it, in which case rank 0 says why."""
        self._lock.close()  # --sync may have replaced the folder
        self.is_open = False
        with contextlib.suppress(OSError, LasgdError):
            open_for_job(self._folder, continues=bool(history.starts))
            # Without a lock, `lasgd watch` would take a long wait for the end of all processes.
            self._lock.enter_context(lock_folder(self._folder, is_shared=True))
            self.is_open = True

    @contextlib.contextmanager
    def follow(
        self,
        assignment: Assignment,
        heartbeat: Heartbeat[AttemptReport, AttemptStatus],
        synced: SharedFolder | None,
    ) -> Iterator[None]:
        """Updates the state of the job on a thread, while the ranks of one start are running.

        Between two starts nothing may write, because --sync may be replacing the folder.
        """
        has_ended = threading.Event()
        earlier_statistics = self._read_statistics()

        def keep_updating() -> None:
            while not has_ended.is_set():
                has_statistics = self._read_statistics() != earlier_statistics
                steps = heartbeat.report.positions.steps
                self._write(
                    assignment.history, synced, len(assignment.ranks), steps, has_statistics
                )
                has_ended.wait(UPDATE_INTERVAL_S)

        thread = threading.Thread(target=keep_updating, name="lasgd-job-record", daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()

    def _read_statistics(self) -> bytes:
        try:
            return (self._folder / STATE_FILE).read_bytes()
        except OSError:
            return b""

    def _write(
        self,
        history: History,
        synced: SharedFolder | None,
        machines: int = 0,
        steps: int = 0,
        has_statistics: bool = False,
    ) -> None:
        checkpoint = None
        if newest := synced and synced.newest_checkpoint:
            checkpoint = CheckpointState(newest.steps, newest.age_s, newest.machines)
        state = JobState(
            machines,
            history.steps + steps,
            has_statistics,
            is_synced=synced is not None,
            checkpoint=checkpoint,
            notes=history.describe_starts(),
        )
        with contextlib.suppress(OSError):
            if self.is_open:
                write_job_state(self._folder, state)

    def add_restart(self, history: History, synced: SharedFolder | None) -> None:
        """Shows why no rank is running."""
        self._write(history, synced)

    def close(self, history: History, outcome: Outcome) -> None:
        """Writes the result of the whole job, and releases the folder."""
        with self._lock, contextlib.suppress(OSError, LasgdError):
            if not (self.is_open and history.starts):
                return
            state = read_state(self._folder) or {"title": "lasgd: ", "notes": []}
            starts = history.describe_starts()
            notes = [note for note in state["notes"] if note not in starts]
            if history.length > 1:
                notes[:0] = [history.describe_job(), *starts]
            status = "interrupted" if outcome.cause in ("signal", "notice") else "failed"
            record = RunRecord(
                status=status if outcome.exit_code else "finished",
                algorithm="lasgd",
                settings={
                    "algorithm": "lasgd",
                    "model": state["title"].removeprefix("lasgd: "),
                    "axis": "steps",
                },
                environment=environment(),
                world_size=history.starts[-1].ranks,
                wall_s=history.elapsed_s,
                error=outcome.message or None,
                notes=notes,
            )
            write_run(self._folder, record)
