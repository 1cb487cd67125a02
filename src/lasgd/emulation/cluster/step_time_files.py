"""Reads measured step times from a run's timeline or from a CSV file, for the simulator to replay.

timeline.json.gz   the timeline of any run: each `compute` interval of a rank is a local step
other files        CSV with the header rank,step_s and a line for each local step, in order
"""

from __future__ import annotations

import csv
import math
from pathlib import Path

from lasgd.library.common.errors import DataError
from lasgd.library.run_folder.timeline import read_chrome_trace

COLUMNS = ("rank", "step_s")

_GZIP_MAGIC = b"\x1f\x8b"
_EXAMPLE = (
    "Expected a run's timeline.json.gz, or CSV with the header rank,step_s and lines such as "
    "0,0.105"
)


def read_step_times(path: Path | str) -> tuple[tuple[float, ...], ...]:
    """Reads a timeline or a CSV file, and returns each rank's step times in seconds.

    Raises DataError, which names the file and the line or rank, for a file of another kind, for a
    rank without steps, and for a time that is not a finite number above 0.
    """
    path = Path(path)
    try:
        data = path.read_bytes()
    except OSError as error:
        raise DataError(f"{path} cannot be read: {error.strerror}. {_EXAMPLE}.") from error
    if not data.strip():
        raise DataError(f"{path} is empty. {_EXAMPLE}.")
    if data.startswith(_GZIP_MAGIC) or path.suffix == ".gz":
        by_rank = _read_timeline(path)
    else:
        by_rank = _read_csv(path, data)
    for rank in range(max(by_rank, default=0) + 1):
        if not by_rank.get(rank):
            raise DataError(
                f"{path} has no step times of rank {rank}. Every rank from 0 on needs at least one "
                "step."
            )
    return tuple(tuple(by_rank[rank]) for rank in range(len(by_rank)))


def _read_timeline(path: Path) -> dict[int, list[float]]:
    # In the Chrome trace format, `pid` is the rank and phase X is an interval, in microseconds.
    events = read_chrome_trace(path)
    by_rank: dict[int, list[float]] = {event["pid"]: [] for event in events}
    for event in events:
        if event["ph"] == "X" and event["name"] == "compute":
            times = by_rank[event["pid"]]
            location = f"{path}: rank {event['pid']}, local step {len(times)}"
            times.append(_parse_step_time(location, event["dur"], unit_s=1e-6))
    return by_rank


def _read_csv(path: Path, data: bytes) -> dict[int, list[float]]:
    try:
        lines = csv.reader(data.decode("utf-8-sig").splitlines(), strict=True)
        header = [name.strip() for name in next(lines)]
        if tuple(header) != COLUMNS:
            raise DataError(f"{path}, line 1: the header is {','.join(header)[:60]!r}. {_EXAMPLE}.")
        by_rank: dict[int, list[float]] = {}
        for fields in lines:
            location = f"{path}, line {lines.line_num}"
            if not fields:
                continue
            if len(fields) != len(COLUMNS) or not all(field.strip() for field in fields):
                raise DataError(
                    f"{location}: {','.join(fields)!r} is not a rank and a time. {_EXAMPLE}."
                )
            rank, step_s = (field.strip() for field in fields)
            if not (rank.isascii() and rank.isdecimal() and len(rank) < 10):
                raise DataError(
                    f"{location}: {rank!r} is not a rank; expected a non-negative integer."
                )
            by_rank.setdefault(int(rank), []).append(_parse_step_time(location, step_s))
    except UnicodeDecodeError as error:
        raise DataError(f"{path} is neither a timeline nor text: {error}. {_EXAMPLE}.") from error
    except csv.Error as error:
        raise DataError(f"{path} is not CSV: {error}. {_EXAMPLE}.") from error
    return by_rank


def _parse_step_time(location: str, value: str | float, unit_s: float = 1.0) -> float:
    try:
        seconds = float(value) * unit_s
    except ValueError:
        seconds = math.nan
    if not 0 < seconds < math.inf:
        raise DataError(
            f"{location}: {value!r} is not a step time; expected a finite number above 0."
        )
    return seconds
