"""Reads measured step times from a run's timeline, for the simulator to replay."""

from __future__ import annotations

import math
from pathlib import Path

from lasgd.library.common.errors import DataError
from lasgd.library.run_folder.timeline import read_chrome_trace


def read_step_times(path: Path | str) -> tuple[tuple[float, ...], ...]:
    """Reads a timeline.json.gz, and returns each rank's step times in seconds.

    Each `compute` interval is a local step. Raises DataError for a file of another kind, for a rank
    without steps, and for a time that is not a finite number above 0.
    """
    # In the Chrome trace format, `pid` is the rank and phase X is an interval, in microseconds.
    events = read_chrome_trace(Path(path))
    by_rank: dict[int, list[float]] = {event["pid"]: [] for event in events}
    for event in events:
        if event["ph"] != "X" or event["name"] != "compute":
            continue
        times = by_rank[event["pid"]]
        step_s = event["dur"] * 1e-6
        if not 0 < step_s < math.inf:
            raise DataError(
                f"{path}: rank {event['pid']}, local step {len(times)}: {event['dur']!r} is not a "
                "step time; expected a finite number above 0."
            )
        times.append(step_s)

    for rank in range(max(by_rank, default=0) + 1):
        if not by_rank.get(rank):
            raise DataError(
                f"{path} has no step times of rank {rank}. Every rank from 0 on needs at least one "
                "step."
            )
    return tuple(tuple(by_rank[rank]) for rank in range(len(by_rank)))
