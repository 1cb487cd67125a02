"""Who writes the run folder where ranks come and go: of the ranks that share it, the lowest that takes part.

Each rank notes every few seconds what it has done, in ranks/<rank>.json. So the others know who shares the folder, and
what a lost rank had done.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path

from pydantic import ValidationError

from lasgd.errors import ConfigurationError
from lasgd.recording.leader_only import LeaderOnlySink, who_is_in
from lasgd.recording.rank_recorder import ProgressOutput, RankReport
from lasgd.run_folder.lock import lock_folder
from lasgd.runtime.averaging import Averaging
from lasgd.runtime.monitoring.metrics_logger import LogEntry

NOTE_EVERY_S = 2.0
LEFT = "the ranks of this machine have left the run before its end"
"""How the record of a machine ends whose ranks have gone while others train on."""
POLL_INTERVAL_S = 0.2
"""While another rank writes the results, how often this one looks whether they are there."""


class SharedFolder:
    """One rank's share in the run folder `out`. An output of its logbook."""

    def __init__(self, out: Path, rank: int, members: Callable[[], Collection[int]], report: Callable[[], RankReport]):
        """`members`: the ranks that take part now. `report`: what this rank has done so far."""
        self._ranks, self._rank, self._members, self._report = out / "ranks", rank, members, report
        self._noted_s = 0.0
        self._ranks.mkdir(exist_ok=True)
        self.note()

    @classmethod
    def logged(cls, out: Path, title: str, averaging: Averaging, report: Callable[[], RankReport]) -> SharedFolder:
        """The same as an output of the rank's logbook, with progress.jsonl, which one rank writes at a time."""
        shared = cls(out, averaging.rank, lambda: who_is_in(averaging), report)
        averaging.metrics_logger.add_sink(shared)
        progress = functools.partial(ProgressOutput, out, title, averaging, continues=True)
        averaging.metrics_logger.add_sink(LeaderOnlySink(shared.is_first, progress))
        return shared

    @staticmethod
    def forget(out: Path) -> None:
        """Removes what the ranks have noted."""
        shutil.rmtree(out / "ranks", ignore_errors=True)

    def is_first(self) -> bool:
        """Whether this rank writes what all have in common."""
        return not any(self._path(other).exists() for other in self._members() if other < self._rank)

    def note(self) -> None:
        """Notes what this rank has done."""
        self._noted_s = time.monotonic()
        temporary = self._path(self._rank).with_suffix(".tmp")
        temporary.write_text(self._report().model_dump_json())
        os.replace(temporary, self._path(self._rank))

    def add(self, entry: LogEntry) -> None:
        """Notes it again if the last time was a while ago."""
        if time.monotonic() - self._noted_s >= NOTE_EVERY_S:
            self.note()

    def close(self) -> None:
        """What was noted stays until the results are written."""

    def begins(self) -> bool:
        """Whether no rank has asked this before: the one that has to tidy up what an earlier run has left."""
        with contextlib.suppress(FileExistsError):
            (self._ranks / "begun").touch(exist_ok=False)
            return True
        return False

    def with_lost(self, reports: Sequence[RankReport], ranks: Iterable[int]) -> list[RankReport]:
        """The reports, and of those `ranks` that are not among them what they had noted here; in the order of ranks."""
        found = {report.record.rank: report for report in reports}
        for rank in set(ranks) - found.keys():
            with contextlib.suppress(OSError, ValidationError):
                found[rank] = RankReport.model_validate_json(self._path(rank).read_text())
        return [found[rank] for rank in sorted(found)]

    def wait_written(self, is_there: Callable[[], bool], write: Callable[[], object]) -> None:
        """Returns when the results are there. One of the ranks writes them; if it is lost meanwhile, another does."""
        while not is_there():
            with contextlib.ExitStack() as claim:
                try:
                    claim.enter_context(lock_folder(self._ranks))
                except ConfigurationError:  # another rank is writing
                    time.sleep(POLL_INTERVAL_S)
                    continue
                if not is_there():
                    write()
                return

    def _path(self, rank: int) -> Path:
        return self._ranks / f"{rank}.json"
