"""Records when each rank computes and communicates, as a trace for Perfetto or chrome://tracing.

At the end of a run the leader gathers the `Timeline` of every rank and writes timeline.json.gz,
which has one process per rank and one row per thread.
"""

from __future__ import annotations

import gzip
import json
import zlib
from collections.abc import Iterable
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Annotated, Any, TypedDict

from msgspec import Meta

from lasgd.library.common.errors import DataError
from lasgd.library.common.protocol import Count, Label, Rank, Seconds, decode, decompress, require
from lasgd.library.run_folder.file_utils import atomic_write

COMMUNICATE_KINDS = frozenset({"snapshot", "round", "correction", "exchange"})
"""The kinds of intervals that the communicator adds; the training thread adds all others."""

_THREADS = ("compute", "communicate")
"""The rows of a rank in the trace. The index of a name is its thread id."""

_Microseconds = Annotated[int, Meta(ge=-(2**53), le=2**53)]


class _SerializedTimeline(TypedDict):
    rank: Rank
    capacity: Count
    start_s: Seconds | None
    dropped: dict[Label, Count]
    kinds: list[Label]
    steps_us: list[_Microseconds]
    durations_us: list[_Microseconds]


class Timeline:
    """The compute and communication intervals of one rank.

    Intervals beyond `capacity` are counted but not stored.

    Two threads add intervals without a lock. This is safe because appending to a list is atomic and
    each kind of interval is added by only one thread. The list may exceed `capacity` by one.
    """

    def __init__(self, rank: int, capacity: int = 100_000, start_s: float | None = None) -> None:
        self.rank = rank
        self.capacity = capacity
        self.start_s = start_s
        """The common start of all ranks, on this rank's clock; None if all ranks read the same
        clock."""
        self._intervals: list[tuple[str, float, float]] = []
        self._dropped: dict[str, int] = {}

    def add(self, kind: str, begin_s: float, end_s: float) -> None:
        """Adds an interval, given in seconds on this rank's monotonic clock."""
        if len(self._intervals) < self.capacity:
            self._intervals.append((kind, begin_s, end_s))
        else:
            self._dropped[kind] = self._dropped.get(kind, 0) + 1

    def with_start(self, start_s: float | None) -> Timeline:
        """Returns a timeline with another `start_s`, which shares the intervals with this one."""
        timeline = Timeline(self.rank, self.capacity, start_s)
        timeline._intervals = self._intervals
        timeline._dropped = self._dropped
        return timeline

    @property
    def intervals(self) -> list[tuple[str, float, float]]:
        """A copy of the intervals (kind, begin_s, end_s), in the order in which they were added."""
        return list(self._intervals)

    @property
    def dropped(self) -> int:
        """The number of intervals that were not stored because the timeline was full."""
        # The copy is needed because another thread may add a key during the iteration.
        return sum(self._dropped.copy().values())

    def to_bytes(self) -> bytes:
        """Serializes the timeline to about 5 bytes per interval.

        Times are rounded to microseconds.
        """
        intervals = self.intervals
        begins_us = [round(begin_s * 1e6) for _, begin_s, _ in intervals]
        fields = {
            "rank": self.rank,
            "capacity": self.capacity,
            "start_s": self.start_s,
            "dropped": self._dropped.copy(),
            "kinds": [kind for kind, _, _ in intervals],
            # The differences between successive start times are small numbers, which compress well.
            "steps_us": [begin_us - before_us for before_us, begin_us in pairwise([0, *begins_us])],
            "durations_us": [round((end_s - begin_s) * 1e6) for _, begin_s, end_s in intervals],
        }
        return zlib.compress(json.dumps(fields, separators=(",", ":")).encode())

    @classmethod
    def from_bytes(cls, data: bytes, sender: str = "a rank") -> Timeline:
        """Deserializes a timeline that `sender` has produced with `to_bytes`.

        Raises MalformedMessageError.
        """
        what = "its timeline"
        fields = decode(decompress(data, sender, what), sender, what, schema=_SerializedTimeline)
        kinds = fields["kinds"]
        steps_us = fields["steps_us"]
        durations_us = fields["durations_us"]
        has_equal_lengths = len(kinds) == len(steps_us) == len(durations_us)
        require(has_equal_lengths, sender, what, "an interval is incomplete")

        timeline = cls(fields["rank"], fields["capacity"], fields["start_s"])
        timeline._dropped = fields["dropped"]
        begins_us = accumulate(steps_us)
        for kind, begin_us, duration_us in zip(kinds, begins_us, durations_us, strict=True):
            timeline._intervals.append((kind, begin_us / 1e6, (begin_us + duration_us) / 1e6))
        return timeline


def write_chrome_trace(path: Path, timelines: Iterable[Timeline]) -> None:
    """Writes timeline.json.gz, with times in microseconds since the common start.

    Raises LasgdError.
    """
    timelines = list(timelines)
    earliest_s = _earliest_on_shared_clock(timelines)
    events: list[dict] = []
    for timeline in sorted(timelines, key=lambda timeline: timeline.rank):
        start_s = earliest_s if timeline.start_s is None else timeline.start_s
        events += _metadata_events(timeline)
        events += _interval_events(timeline, start_s)

    dropped = {}
    for timeline in timelines:
        if timeline.dropped:
            dropped[f"rank {timeline.rank}"] = timeline.dropped
    trace = {"traceEvents": events, "displayTimeUnit": "ms", "otherData": {"dropped": dropped}}
    data = gzip.compress(json.dumps(trace, separators=(",", ":")).encode(), compresslevel=6)
    with atomic_write(path) as temporary:
        temporary.write_bytes(data)


def read_chrome_trace(path: Path) -> list[dict[str, Any]]:
    """Returns the trace events of a timeline.json.gz.

    Raises DataError if the file is missing or malformed.
    """
    try:
        events = json.loads(gzip.decompress(path.read_bytes()))["traceEvents"]
        for event in events:
            _check_event(event)
    except (OSError, EOFError, zlib.error, ValueError, KeyError, TypeError) as error:
        reason = f"no {error}" if isinstance(error, KeyError) else error
        raise DataError(f"{path} is not a timeline that a run has written: {reason}.") from error
    return events


def _check_event(event: dict[str, Any]) -> None:
    """Raises ValueError or KeyError for a trace event that lasgd cannot have written."""
    rank = event["pid"]
    if type(rank) is not int or rank < 0:
        raise ValueError("a pid is not a rank")
    if event["ph"] != "X":
        return
    for key in ("ts", "dur"):
        if not isinstance(event[key], int | float):
            raise ValueError(f"rank {rank} has a `{event['name']}` interval without a duration")


def _earliest_on_shared_clock(timelines: list[Timeline]) -> float:
    """Returns when the first interval began, among the timelines that have no `start_s`."""
    begins_s = []
    for timeline in timelines:
        if timeline.start_s is None:
            begins_s += [begin_s for _, begin_s, _ in timeline.intervals]
    return min(begins_s, default=0.0)


def _metadata_events(timeline: Timeline) -> list[dict]:
    """Returns the events of phase "M", which name and order a rank's process and its threads."""
    rank = timeline.rank
    name = f"rank {rank}"
    if timeline.dropped:
        name += f" ({timeline.dropped:,} later intervals were not kept)"
    process = {"ph": "M", "pid": rank}
    events: list[dict] = [
        {**process, "name": "process_name", "args": {"name": name}},
        {**process, "name": "process_sort_index", "args": {"sort_index": rank}},
    ]
    for thread_id, thread_name in enumerate(_THREADS):
        thread = {**process, "tid": thread_id}
        events.append({**thread, "name": "thread_name", "args": {"name": thread_name}})
        events.append({**thread, "name": "thread_sort_index", "args": {"sort_index": thread_id}})
    return events


def _interval_events(timeline: Timeline, start_s: float) -> list[dict]:
    """Returns an event of phase "X" for each interval, with times relative to `start_s`."""
    events = []
    for kind, begin_s, end_s in timeline.intervals:
        thread_id = int(kind in COMMUNICATE_KINDS)
        event = {
            "ph": "X",
            "pid": timeline.rank,
            "tid": thread_id,
            "name": kind,
            "cat": _THREADS[thread_id],
            "ts": round((begin_s - start_s) * 1e6, 3),
            "dur": round((end_s - begin_s) * 1e6, 3),
        }
        events.append(event)
    return events
