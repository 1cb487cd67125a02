"""Step times that an earlier run has measured, read from its timeline or from a table.

timeline.json.gz   the timeline of any run: each `compute` interval of a rank is a local step
other files        CSV with the header rank,step_s and a line for each local step, in order
"""

from __future__ import annotations

import csv
import math
from collections.abc import Iterable
from itertools import filterfalse, islice
from pathlib import Path

from lasgd.errors import DataError
from lasgd.run_folder.timeline import read_chrome_trace

COLUMNS = ("rank", "step_s")

_SHOWN = 5  # ranks that an error names at most
_GZIP = b"\x1f\x8b"
_EXAMPLE = "Expected a run's timeline.json.gz, or CSV with the header rank,step_s and lines such as 0,0.105"


def read_step_times(path: Path | str) -> tuple[tuple[float, ...], ...]:
    """The seconds of each rank's local steps, by rank and in order.

    Raises DataError, which names the file and the line or rank, for a file of another kind, for a rank without steps,
    and for a time that is not a finite number above 0.
    """
    path = Path(path)
    try:
        data = path.read_bytes()
    except OSError as error:
        raise DataError(f"{path} cannot be read: {error.strerror}. {_EXAMPLE}.") from error
    if not data.strip():
        raise DataError(f"{path} is empty. {_EXAMPLE}.")
    is_compressed = data.startswith(_GZIP) or path.suffix == ".gz"
    by_rank = _from_timeline(path) if is_compressed else _from_csv(path, data)
    last = max(by_rank)
    if shown := _ranks(filterfalse(by_rank.__contains__, range(last))):
        raise DataError(
            f"{path} has no step times of {shown}, but of rank {last}. Every rank from 0 on needs at least one step."
        )
    return tuple(tuple(by_rank[rank]) for rank in range(len(by_rank)))


def _from_timeline(path: Path) -> dict[int, list[float]]:
    events = read_chrome_trace(path)
    by_rank: dict[int, list[float]] = {}
    for event in events:
        if event["ph"] == "X" and event["name"] == "compute":
            times = by_rank.setdefault(event["pid"], [])
            times.append(_seconds(f"{path}: rank {event['pid']}, local step {len(times)}", event["dur"], 1e-6))
    if silent := _ranks(sorted({event["pid"] for event in events} - by_rank.keys())):
        raise DataError(f"{path} has no `compute` interval of {silent}: no step times to take from it.")
    if not by_rank:
        raise DataError(f"{path} has no `compute` interval: no step times to take from it.")
    return by_rank


def _from_csv(path: Path, data: bytes) -> dict[int, list[float]]:
    try:
        lines = csv.reader(data.decode("utf-8-sig").splitlines(), strict=True)
        header = [name.strip() for name in next(lines)]
        if tuple(header) != COLUMNS:
            raise DataError(f"{path}, line 1: the header is {','.join(header)[:60]!r}. {_EXAMPLE}.")
        by_rank: dict[int, list[float]] = {}
        for fields in lines:
            where = f"{path}, line {lines.line_num}"
            if not fields:
                continue
            if len(fields) != len(COLUMNS) or not all(field.strip() for field in fields):
                raise DataError(f"{where}: {','.join(fields)!r} is not a rank and a time. {_EXAMPLE}.")
            rank, step_s = (field.strip() for field in fields)
            if not (rank.isascii() and rank.isdecimal() and len(rank) < 10):
                raise DataError(f"{where}: {rank!r} is not a rank; expected a whole number from 0 on.")
            by_rank.setdefault(int(rank), []).append(_seconds(where, step_s))
    except UnicodeDecodeError as error:
        raise DataError(f"{path} is neither a timeline nor text: {error}. {_EXAMPLE}.") from error
    except csv.Error as error:
        raise DataError(f"{path} is not CSV: {error}. {_EXAMPLE}.") from error
    if not by_rank:
        raise DataError(f"{path} has a header and no step times. {_EXAMPLE}.")
    return by_rank


def _seconds(where: str, found: str | float, unit_s: float = 1.0) -> float:
    try:
        seconds = float(found) * unit_s
    except ValueError:
        seconds = math.nan
    if not 0 < seconds < math.inf:
        raise DataError(f"{where}: {found!r} is not a step time; expected a finite number above 0.")
    return seconds


def _ranks(ranks: Iterable[int]) -> str:
    """`rank 1`, `ranks 1, 2`; nothing where there are none."""
    names = [str(rank) for rank in islice(ranks, _SHOWN + 1)]
    if len(names) > _SHOWN:
        names[_SHOWN] = "..."
    return f"rank{'s' * (len(names) > 1)} {', '.join(names)}" if names else ""
