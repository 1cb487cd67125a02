"""Keeps the records in LASGD_RUN open over all starts of a job, so that they show one run.

Rank 0 writes the statistics of each start. This module does what only its launcher can.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from lasgd.errors import LasgdError
from lasgd.launcher.ddp.history import History
from lasgd.launcher.ddp.offers import Outcome
from lasgd.records.folder.lock import lock_folder
from lasgd.records.folder.progress import read_state, write_state
from lasgd.records.folder.reuse import open_for_job
from lasgd.records.folder.run_info import RunRecord, environment, write_run
from lasgd.system.user_input import trim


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

    def add_restart(self, history: History) -> None:
        """Shows why no rank is running."""
        with contextlib.suppress(OSError, LasgdError):
            if self.is_open and (state := read_state(self._folder)):
                notes = [*state["notes"], history.describe_starts()[-1]]
                summary = "waiting for the next start"
                write_state(self._folder, state | {"notes": notes, "summary": summary})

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
