"""Draws an SVG timeline of when each rank computed, waited and averaged in the middle of a run.

The timeline has a fixed number of columns, each of which shows the fraction of its time spent
computing and waiting. The image is therefore small and accurate for steps of a millisecond as well
as for steps of a second.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

import numpy as np

from lasgd.library.common.errors import DataError
from lasgd.library.run_folder.timeline import read_chrome_trace

WINDOW_S = 10.0
COLUMNS = 800
LEVELS = 8  # fractions are rounded to eighths
ROW_HEIGHT = 20
BAR_HEIGHT = 11
ROUND_HEIGHT = 4
MARGIN = 44
BOUNDARY_COLUMNS = 5  # local steps of at least this length have a mark at their end
MIN_GAP_COLUMNS = 0.75  # rounds with a narrower gap are drawn as one
MIN_VISIBLE_WAIT = 0.02  # the fraction of a column from which a wait is always drawn
MAX_TICKS = 10
TICK_STEPS_S = (0.1, 0.2, 0.5, 1.0, 2.0)

_COMPUTE_KINDS = frozenset({"compute", "update"})
_ROUND_KINDS = frozenset({"round", "exchange"})


@dataclass(frozen=True)
class TimelineRow:
    """The activity of one rank in a timeline chart. Times are measured in chart columns."""

    rank: int
    compute: np.ndarray  # (COLUMNS,) the fraction of each column in which the rank computed
    wait: np.ndarray  # (COLUMNS,) the fraction in which it waited
    rounds: Sequence[tuple[float, float]]
    boundaries: Sequence[float]
    """The end times of the local steps that are long enough to be marked individually."""


def build_rows(
    events: Iterable[Mapping[str, Any]], begin_s: float, end_s: float
) -> list[TimelineRow]:
    """Converts the Chrome trace intervals from `begin_s` to `end_s` into one chart row per rank."""
    per_s = COLUMNS / max(1e-9, end_s - begin_s)
    intervals: dict[int, list[tuple[str, float, float]]] = {}
    for event in events:
        begin = event["ts"] * 1e-6
        end = (event["ts"] + event["dur"]) * 1e-6
        if end > begin_s and begin < end_s:
            columns = (
                max(0.0, (begin - begin_s) * per_s),
                min(float(COLUMNS), (end - begin_s) * per_s),
            )
            intervals.setdefault(event["pid"], []).append((event["name"], *columns))
    return [_build_row(rank, intervals[rank]) for rank in sorted(intervals)]


def _build_row(rank: int, intervals: Sequence[tuple[str, float, float]]) -> TimelineRow:
    computing = []
    waiting = []
    rounds = []
    ends = []
    for kind, begin, end in intervals:
        if kind in _COMPUTE_KINDS:
            computing.append((begin, end))
        elif kind == "wait":
            waiting.append((begin, end))
        elif kind in _ROUND_KINDS:
            rounds.append((begin, end))
        if kind == "compute" and end - begin >= BOUNDARY_COLUMNS:
            ends.append(end)
    return TimelineRow(
        rank,
        column_coverage(computing),
        column_coverage(waiting),
        rounds=_merge_close(sorted(rounds)),
        boundaries=ends,
    )


def column_coverage(intervals: Sequence[tuple[float, float]], columns: int = COLUMNS) -> np.ndarray:
    """Returns the fraction of each column that `intervals`, measured in columns, cover."""
    total = np.zeros(columns + 1)
    edges = np.arange(columns + 1, dtype=float)
    for begin, end in intervals:
        if end - begin < 1.0 and int(begin) == int(end):
            total[int(begin)] += end - begin
            continue
        first = int(begin)
        last = min(int(np.ceil(end)), columns)
        left = np.maximum(edges[first:last], begin)
        right = np.minimum(edges[first + 1 : last + 1], end)
        total[first:last] += right - left
    return np.clip(total[:columns], 0.0, 1.0)


def _merge_close(rounds: Sequence[tuple[float, float]]) -> list[tuple[float, float]]:
    """Merges sorted intervals whose gap would be too narrow to be visible in the chart."""
    merged: list[tuple[float, float]] = []
    for begin, end in rounds:
        if merged and begin - merged[-1][1] < MIN_GAP_COLUMNS:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        else:
            merged.append((begin, end))
    return merged


def plot_timeline(folder: Path, wall_s: float | None) -> str | None:
    """Returns the SVG timeline of a run that took `wall_s`, or None if its trace is unreadable."""
    try:
        events = [
            event for event in read_chrome_trace(folder / "timeline.json.gz") if event["ph"] == "X"
        ]
    except DataError:
        return None
    total_s = wall_s or max((event["ts"] + event["dur"] for event in events), default=0.0) * 1e-6
    begin_s = max(0.0, (total_s - WINDOW_S) / 2)
    end_s = min(total_s, (total_s + WINDOW_S) / 2)
    rows = build_rows(events, begin_s, end_s)
    if not rows or end_s <= begin_s:
        return None
    height = len(rows) * ROW_HEIGHT + 14
    elements = [_draw_row(row, index * ROW_HEIGHT) for index, row in enumerate(rows)]
    elements.append(_draw_axis(begin_s, end_s, len(rows) * ROW_HEIGHT))
    return (
        f'<svg class="timeline" viewBox="0 0 {MARGIN + COLUMNS + 16} {height}" role="img" '
        f'aria-label="Timeline of each rank from {begin_s:.1f} s to {end_s:.1f} s.">'
        f"{''.join(elements)}</svg>"
    )


def _draw_row(row: TimelineRow, top: int) -> str:
    compute = np.round(row.compute * LEVELS).astype(int)
    wait = np.minimum(np.round(row.wait * LEVELS).astype(int), LEVELS - compute)
    # A short wait is drawn too, as an eighth, unless the whole column is drawn as computing.
    wait = np.where((wait == 0) & (row.wait > MIN_VISIBLE_WAIT) & (compute < LEVELS), 1, wait)
    base = top + 2 + BAR_HEIGHT
    label_position = f'x="{MARGIN - 6}" y="{top + BAR_HEIGHT + 1}"'
    elements = [f'<text {label_position} text-anchor="end">rank {row.rank}</text>']
    elements.append(_draw_bars(compute, np.zeros_like(compute), base, kind="compute"))
    elements.append(_draw_bars(wait, compute, base, kind="wait"))
    if row.boundaries:
        marks = "".join(f"M{MARGIN + x:.1f} {top + 2}v{BAR_HEIGHT}" for x in row.boundaries)
        elements.append(f'<path class="boundary" d="{marks}"/>')
    if row.rounds:  # each bar is shortened slightly, to leave a gap before the next one
        bars = [(MARGIN + begin, max(0.4, end - begin - 0.5)) for begin, end in row.rounds]
        marks = "".join(
            f"M{x:.1f} {base + 1}h{width:.1f}v{ROUND_HEIGHT}H{x:.1f}z" for x, width in bars
        )
        elements.append(f'<path class="round" d="{marks}"/>')
    return "".join(elements)


def _draw_bars(levels: np.ndarray, below: np.ndarray, base: float, kind: str) -> str:
    """Returns an SVG path of bars of height `levels` on `below`, merging equal neighbours."""
    marks = []
    x = 0
    for (level, start), group in groupby(zip(levels.tolist(), below.tolist(), strict=True)):
        width = len(list(group))
        if level:
            y = base - (start + level) * BAR_HEIGHT / LEVELS
            height = level * BAR_HEIGHT / LEVELS
            marks.append(f"M{MARGIN + x} {y:.4g}h{width}v{height:.4g}h-{width}z")
        x += width
    return f'<path class="{kind}" d="{"".join(marks)}"/>' if marks else ""


def _draw_axis(begin_s: float, end_s: float, top: int) -> str:
    per_s = COLUMNS / (end_s - begin_s)
    fitting_steps = [step for step in TICK_STEPS_S if (end_s - begin_s) / step <= MAX_TICKS]
    step = min(fitting_steps, default=TICK_STEPS_S[-1])
    # The tolerance keeps a tick at either end from being lost to a rounding error.
    first = int(np.ceil(begin_s / step - 1e-9))
    elements = []
    for index in range(first, int(np.floor(end_s / step + 1e-9)) + 1):
        x = MARGIN + (index * step - begin_s) * per_s
        elements.append(
            f'<text x="{x:.1f}" y="{top + 11}" text-anchor="middle">{index * step:g} s</text>'
        )
    return "".join(elements)
