"""What a rank remembers of a run for its run folder, and what all ranks tell rank 0 about it at the end."""

from __future__ import annotations

import time
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from lasgd.core.counters import RankCounters
from lasgd.core.layout import Layout
from lasgd.core.run_state import EndReason, RunState
from lasgd.errors import PeerError
from lasgd.rendezvous.group import Group
from lasgd.run_folder.progress import ProgressWriter
from lasgd.run_folder.records import HealthEvent, MemberEvent, RankRecord, StalenessSteps
from lasgd.run_folder.timeline import Timeline
from lasgd.runtime.averaging import Averaging
from lasgd.runtime.monitoring.metrics_logger import LogEntry
from lasgd.runtime.monitoring.stats import RankStats, Stats

INTERVALS_IN_TIMELINE = 200_000
"""Of all ranks together, about a megabyte, which everybody fetches from the store's host."""
LAST_FILES_S = 700.0
"""Seconds that ranks wait at the end for one that still writes files, beside the time that a local step may take."""


class RankReport(BaseModel):
    """What one rank tells rank 0 at the end."""

    record: RankRecord
    padded_steps: int = 0
    overruns: int = 0  # steps that took longer than the condition asked for
    skipped_images: list[str] = []
    notes: list[str] = []


def rank_record(rank: int, counters: RankCounters, rounds: int, compute_s: float, bytes_sent: int) -> RankRecord:
    """One rank's entry in run.json."""
    return RankRecord(
        rank=rank,
        local_steps=counters.local_steps,
        samples=counters.samples,
        rounds=rounds,
        compute_s=compute_s,
        waited_s=counters.waited_s,
        staleness_steps=StalenessSteps(
            mean=counters.staleness.mean_steps,
            max=float(counters.staleness.max_steps),
            histogram=dict(sorted(counters.staleness.histogram.items())),
        ),
        bytes_sent=bytes_sent,
    )


@dataclass(frozen=True)
class GatheredReports:
    """What all ranks have told each other at the end."""

    reports: list[RankReport]
    timelines: list[Timeline]
    identical: bool | None
    """Whether all replicas are equal, bit for bit; None after an early end, when they differ."""


def health_events(run_state: RunState) -> list[HealthEvent]:
    """The ranks that have sat out because something was wrong with them, for run.json."""
    return [
        HealthEvent.model_validate({"rank": event.rank, "round": event.round, "found": event.health.name.lower()})
        for event in run_state.health_incidents
        if not event.health.is_joining
    ]


def member_events(run_state: RunState) -> list[MemberEvent]:
    """Who came and went, for run.json."""
    events, gone = [], set()
    for change in run_state.changes:
        gone |= set(change.lost)
        events += [MemberEvent(rank=rank, round=change.round, what="gone") for rank in change.lost]
        events += [
            MemberEvent(rank=rank, round=change.round, what="returned" if rank in gone else "joined")
            for rank in change.joined
        ]
    return events


def wait_reports(group: Group, own: RankReport, timeout_s: float) -> list[RankReport]:
    """Returns every rank's report, on all ranks. Waits for ranks that are still in a local step. Raises PeerError."""
    texts = group.wait_exchange("report", own.model_dump_json().encode(), timeout_s)
    return [RankReport.model_validate_json(text) for text in texts]


class RankRecorder:
    """One rank's diary. It begins when it is made."""

    def __init__(self, averaging: Averaging, group: Group | None = None, layout: Layout | None = None):
        """Where the ranks of a node train together, `group` is that of all ranks, and `layout` that of their model."""
        self._averaging, self._group = averaging, group or averaging.group
        self.timeline = Timeline(averaging.rank, INTERVALS_IN_TIMELINE // self._group.world_size)
        self.compute_s = 0.0
        self._layout = layout or averaging.replica.layout
        averaging.on_record(self._record)

    def record(self) -> RankRecord:
        """This rank's entry in run.json."""
        averaging = self._averaging
        rounds = averaging.counters.exchanges if averaging.uses_p2p else averaging.run_state.round
        return rank_record(averaging.rank, averaging.counters, rounds, self.compute_s, averaging.bytes_sent)

    def wait_told(self, own: RankReport, timeout_s: float) -> GatheredReports:
        """Tells and hears everything; on all ranks, after the agreed end. Raises PeerError.

        In an elastic run, ranks that are lost meanwhile are left out.
        """
        group, self.timeline.start_s = self._group, self._averaging.first_step_s
        return group.wait_retrying(lambda: self._wait_told(own, timeout_s), timeout_s)

    def _wait_told(self, own: RankReport, timeout_s: float) -> GatheredReports:
        group = self._group
        reports = wait_reports(group, own, LAST_FILES_S + self._averaging.stall_timeout_s)
        digest = self._layout.content_digest().encode()
        digests = group.wait_exchange("digest at the end", digest, timeout_s)
        identical = None if self._averaging.run_state.end is EndReason.STOP else len(set(digests)) == 1
        try:
            timelines = group.wait_exchange("timeline", self.timeline.to_bytes(), timeout_s)
        except PeerError as error:  # everything else is there, and matters more
            reports[0].notes.append(f"timeline.json.gz has rank {own.record.rank} only: {error}")
            return GatheredReports(reports, [self.timeline], identical)
        return GatheredReports(reports, list(map(Timeline.from_bytes, timelines)), identical)

    def _record(self, kind: str, begin_s: float, end_s: float) -> None:
        self.timeline.add(kind, begin_s, end_s)
        if kind in ("compute", "update"):
            self.compute_s += end_s - begin_s


class ProgressOutput:
    """Writes progress.jsonl in the run folder `out`: an output of the logbook."""

    def __init__(self, out: Path, title: str, averaging: Averaging, continues: bool = False):
        """`continues`: other ranks of this run may have written the file before this one."""
        self._out, self._title, self._averaging, self._continues = out, title, averaging, continues
        self._file: ProgressWriter | None = None
        self._started_at = time.time()

    def add(self, entry: LogEntry) -> None:
        """Writes the entry as a line, from the first local step on: until then the rank may still resume."""
        if not self._averaging.counters.local_steps:
            return
        if self._file is None:
            run_state = self._averaging.run_state
            self._file = ProgressWriter(self._out, run_state.samples if self._continues else run_state.resumed_samples)
        said = {"title": self._title, "started_at": self._started_at, "logged": entry.logged}
        self._file.write(line_of(entry.stats) | said)

    def close(self) -> None:
        """The last line stays as it is."""


def line_of(stats: Stats) -> dict[str, Any]:
    """A line of progress.jsonl: the run's figures, and a list for each figure of the ranks."""
    line = {field.name: getattr(stats, field.name) for field in fields(Stats) if field.name != "rank"}
    staleness = [row.staleness_steps for row in stats.ranks]
    ranks = {field.name: [getattr(row, field.name) for row in stats.ranks] for field in fields(RankStats)}
    return _rounded(line | {"staleness_steps": sum(staleness) / len(staleness), "ranks": ranks})


def _rounded(value: Any) -> Any:
    """Six digits are enough for people, and take a third of the bytes."""
    if isinstance(value, float):
        return float(f"{value:.6g}")
    if isinstance(value, dict):
        return {name: _rounded(each) for name, each in value.items()}
    return [_rounded(each) for each in value] if isinstance(value, list) else value
