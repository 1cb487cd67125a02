"""Records when each rank computes and communicates, as a trace for Perfetto or chrome://tracing.

At the end of a run the leader gathers the `Timeline` of every rank and writes timeline.json.gz,
which has one process per rank and one row per thread.
"""

from __future__ import annotations

import gzip
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated

from msgspec import Meta

from lasgd.network.messaging.protocol import Label, Rank, decode, decompress, encode
from lasgd.system.files import atomic_write

COMMUNICATE_KINDS = frozenset({"snapshot", "round", "correction", "exchange"})
"""The kinds of intervals that the communicator adds. The training thread adds all other kinds."""

_Microseconds = Annotated[int, Meta(ge=-(2**53), le=2**53)]


class Timeline:
    """The first `capacity` compute and communication intervals of one rank.

    Two threads add intervals without a lock, which is safe because appending to a list is atomic.
    """

    def __init__(self, rank: int, capacity: int = 100_000) -> None:
        self.rank = rank
        self.intervals: list[tuple[str, float, float]] = []
        """The kind, the beginning and the end of each interval, with times in seconds."""
        self._capacity = capacity

    def add(self, kind: str, begin_s: float, end_s: float) -> None:
        """Adds an interval, unless the timeline is full."""
        if len(self.intervals) < self._capacity:
            self.intervals.append((kind, begin_s, end_s))

    def to_bytes(self, start_s: float = 0.0) -> bytes:
        """Serializes the timeline, in whole microseconds since `start_s`."""
        rows = [
            (kind, round((begin_s - start_s) * 1e6), round((end_s - begin_s) * 1e6))
            for kind, begin_s, end_s in list(self.intervals)
        ]
        return zlib.compress(encode([self.rank, rows]))

    @classmethod
    def from_bytes(cls, data: bytes, sender: str = "a rank") -> Timeline:
        """Deserializes the result of `to_bytes` of `sender`. Raises MalformedMessageError."""
        what = "its timeline"
        schema = tuple[Rank, list[tuple[Label, _Microseconds, _Microseconds]]]
        rank, rows = decode(decompress(data, sender, what), sender, what, schema=schema)
        timeline = cls(rank)
        for kind, begin_us, duration_us in rows:
            timeline.add(kind, begin_us / 1e6, (begin_us + duration_us) / 1e6)
        return timeline


def write_chrome_trace(path: Path, timelines: Iterable[Timeline]) -> None:
    """Writes timelines whose clocks begin at the start of the run. Raises LasgdError."""
    events = []
    for timeline in timelines:
        rank = timeline.rank
        name = {"name": f"rank {rank}"}
        events.append({"ph": "M", "pid": rank, "name": "process_name", "args": name})
        for kind, begin_s, end_s in timeline.intervals:
            event = {
                "ph": "X",
                "pid": rank,
                "tid": int(kind in COMMUNICATE_KINDS),
                "name": kind,
                "ts": round(begin_s * 1e6, 3),
                "dur": round((end_s - begin_s) * 1e6, 3),
            }
            events.append(event)
    with atomic_write(path) as temporary:
        temporary.write_bytes(gzip.compress(encode({"traceEvents": events}), compresslevel=6))
