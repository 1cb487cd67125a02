"""Per-rank reports, and the function that combines them into the contents of run.json.

Real runs, simulated runs and the benchmarks of other libraries all build their records here.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from pydantic import BaseModel, ValidationError

from lasgd.library.common.errors import escape_controls
from lasgd.library.common.protocol import decode, malformed, require
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.run_folder.records import (
    HealthEvent,
    MemberEvent,
    RankSummary,
    RunRecord,
    StalenessSummary,
    environment,
)


@dataclass
class WarningLog:
    """Collects the non-fatal problems of one rank for run.json. Any thread may add to it."""

    emit: Callable[[str], None] | None = None
    """Called with each new message, for example to print it."""
    messages: list[str] = field(default_factory=list)
    skipped_images: dict[str, None] = field(default_factory=dict)  # an ordered set

    def add(self, message: str) -> None:
        """Records a warning, such as a checkpoint that was skipped because the disk is full."""
        message = escape_controls(message)  # file names may contain arbitrary bytes
        self.messages.append(message)
        if self.emit is not None:
            self.emit(message)

    def add_skipped(self, images: Sequence[str]) -> None:
        """Records the names of images that could not be decoded, without duplicates."""
        self.skipped_images.update(dict.fromkeys(images))

    @property
    def lines(self) -> list[str]:
        """The skipped images and the warnings, as lines for the progress display."""
        # The copy is needed because another thread may add an image during the iteration.
        return [f"skipped image {name}" for name in list(self.skipped_images)] + self.messages


class RankReport(BaseModel):
    """The statistics and warnings that one rank contributes to run.json."""

    record: RankSummary
    padded_steps: int = 0  # local steps that were padded to an emulated duration
    overruns: int = 0  # padded steps that computed for longer than that duration
    skipped_images: list[str] = []
    notes: list[str] = []

    @classmethod
    def from_bytes(cls, payload: bytes, sender: str) -> RankReport:
        """Returns the report that `sender` has serialized as JSON. Raises MalformedMessageError."""
        fields = decode(payload, sender, "its report", schema=dict[str, Any])
        try:
            report = cls.model_validate(fields)
        except ValidationError as error:
            raise malformed(sender, "its report", " ".join(str(error).split())) from None
        times_s = report.record.compute_s, report.record.waited_s
        require(all(map(math.isfinite, times_s)), sender, "its report", "a time is not finite")
        return report


def rank_record(
    rank: int, counters: RankCounters, rounds: int, compute_s: float, bytes_sent: int
) -> RankSummary:
    """Returns one rank's statistics for run.json, such as its steps, times and bytes sent."""
    return RankSummary(
        rank=rank,
        local_steps=counters.local_steps,
        samples=counters.samples,
        rounds=rounds,
        compute_s=compute_s,
        waited_s=counters.waited_s,
        staleness_steps=StalenessSummary(
            mean=counters.staleness.mean_steps,
            max=float(counters.staleness.max_steps),
            histogram=dict(sorted(counters.staleness.histogram.items())),
        ),
        bytes_sent=bytes_sent,
    )


def build_record(
    reports: Sequence[RankReport], run_state: SharedRunState | None, **fields: Any
) -> RunRecord:
    """Returns the contents of run.json, from all ranks' reports and other `fields` of `RunRecord`.

    `run_state` is None for a run that was trained by another library.
    """
    padded_steps = sum(report.padded_steps for report in reports)
    overruns = sum(report.overruns for report in reports)
    skipped_images: list[str] = []
    notes: list[str] = []
    for report in reports:
        skipped_images += report.skipped_images
        notes += [f"rank {report.record.rank}: {note}" for note in report.notes]

    record = RunRecord(
        algorithm=fields["settings"]["algorithm"],
        environment=environment(),
        world_size=len(reports),
        ranks=[report.record for report in reports],
        samples=sum(report.record.samples for report in reports),
        padding_overrun=overruns / max(1, padded_steps),
        skipped_images=list(dict.fromkeys(skipped_images)),
        notes=notes,
        **fields,
    )
    if run_state is None:
        return record
    record.wire = run_state.wire
    record.counted = dict(run_state.membership.samples_by_rank)
    record.health = health_events(run_state)
    record.members = member_events(run_state)
    if record.algorithm != "independent":  # whose ranks do not exchange their sample counts
        record.samples = run_state.samples
    return record


def health_events(run_state: SharedRunState) -> list[HealthEvent]:
    """Returns an event for each time that a rank diverged or had non-finite parameters."""
    events = []
    for incident in run_state.membership.health_incidents:
        if incident.health.is_joining:
            continue
        found = incident.health.name.lower()
        fields = {"rank": incident.rank, "round": incident.round, "found": found}
        events.append(HealthEvent.model_validate(fields))
    return events


def member_events(run_state: SharedRunState) -> list[MemberEvent]:
    """Returns an event for each time that a rank joined, left or returned to the run."""
    events = []
    lost = set()
    for change in run_state.membership.changes:
        for rank in change.lost:
            lost.add(rank)
            events.append(MemberEvent(rank=rank, round=change.round, what="gone"))
        for rank in change.joined:
            what = "returned" if rank in lost else "joined"
            events.append(MemberEvent(rank=rank, round=change.round, what=what))
    return events
