"""Per-rank reports, and the function that combines them into the contents of run.json.

Real and simulated runs both build their records here.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from pydantic import BaseModel, ValidationError

from lasgd.averaging.interface.status import RankCounters
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.network.messaging.protocol import decode, malformed, require
from lasgd.records.folder.run_info import (
    HealthEvent,
    MemberEvent,
    RankSummary,
    RunRecord,
    StalenessSummary,
    environment,
)


class RankReport(BaseModel):
    """The statistics and warnings that one rank contributes to run.json."""

    record: RankSummary
    notes: list[str] = []
    dtypes: list[str] = []  # the dtypes of the final weights
    digest: str = ""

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
    reports: Sequence[RankReport], run_state: SharedRunState, **fields: Any
) -> RunRecord:
    """Returns the contents of run.json, from the ranks' reports and further `fields`."""
    return RunRecord(
        algorithm=fields["settings"]["algorithm"],
        environment=environment(),
        world_size=run_state.world_size,
        ranks=[report.record for report in reports],
        samples=run_state.samples,
        notes=[note for report in reports for note in report.notes],
        wire=run_state.wire,
        counted=dict(run_state.membership.samples_by_rank),
        health=health_events(run_state),
        members=member_events(run_state),
        **fields,
    )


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
