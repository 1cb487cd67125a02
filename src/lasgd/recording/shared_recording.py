"""`attach(run=...)` where ranks come and go: whoever is lost, the others go on with the record.

All ranks with the same folder share it (shared_folder.py). The first of those who are there writes it.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from torch import nn

from lasgd.core.run_state import EndReason
from lasgd.errors import ConfigurationError
from lasgd.recording.rank_recorder import GatheredReports, RankReport
from lasgd.recording.recorder import Recording
from lasgd.recording.shared_folder import LEFT, SharedFolder
from lasgd.run_folder.lock import SharedClaim
from lasgd.run_folder.records import read_run
from lasgd.runtime.averaging import Averaging
from lasgd.runtime.monitoring.metrics_logger import LogEntry


class SharedRecording(Recording):
    """One rank's part in the recording."""

    def __init__(
        self, out: Path, claim: SharedClaim, model: nn.Module, averaging: Averaging, settings: Mapping[str, Any]
    ):
        """`claim` is given back at the end."""
        self._share = claim
        super().__init__(out, ExitStack(), model, averaging, settings)

    def _add_outputs(self, out: Path, title: str) -> None:
        self._folder = SharedFolder.logged(out, title, self._averaging, self._report)
        self._averaging.metrics_logger.add_sink(self)

    @property
    def is_first(self) -> Callable[[], bool]:
        """Says whether this rank writes."""
        return self._folder.is_first

    def add(self, entry: LogEntry) -> None:
        """Writes evaluations, if this rank is the first."""
        if self._folder.is_first():
            super().add(entry)

    def _keep_metrics(self, out: Path, samples: int) -> None:
        if self._folder.begins():
            group = self._averaging.group
            has_joined = group.is_joining
            super()._keep_metrics(out, self._averaging.run_state.samples if has_joined else samples)

    def _write_results(self, out: Path, told: GatheredReports | None) -> None:
        write = functools.partial(super()._write_results, out, told)
        self._folder.wait_written((out / "run.json").exists, write)
        with contextlib.suppress(ConfigurationError):  # the disk is full, as a note says
            self._record = read_run(out)  # for an evaluation of the final model

    def _with_lost(self, reports: list[RankReport]) -> list[RankReport]:
        return self._folder.with_lost(reports, self._averaging.run_state.samples_by_rank)

    def _why_unfinished(self) -> str | None:
        return LEFT if self._averaging.run_state.end is EndReason.DEPARTED else super()._why_unfinished()

    def _write_unfinished(self, reason: str) -> None:
        """The others go on without this rank. Only if it is the last one here, its end is that of the record."""
        has_left = reason is LEFT
        if not has_left:
            self._notes.append(f"rank {self._averaging.rank}: {reason}")
        self._folder.note()
        if self._share.is_last():
            if has_left:
                self._write("interrupted", reason, None)
            else:
                super()._write_unfinished(reason)

    def wait_closed(self, timeout_s: float) -> None:
        """Gives the folder back. The last rank here writes the run.json of a run that has not come to its end."""
        try:
            super().wait_closed(timeout_s)
        finally:
            self._share.close()
