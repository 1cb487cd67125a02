"""Converts the stored losses of accuracy/development_set.py into speedups.

The speedup of A over B is the time in which B reaches a loss, divided by the time in which A does.
Each time is that of a whole run with its own learning rate and schedule, and is interpolated
between runs of different lengths.
"""

from __future__ import annotations

import math
from statistics import fmean
from typing import NamedTuple

from shared.slow_link_tables import seconds_to
from shared.stored_runs import Runs

SEEDS = (0, 1, 2)
DURATIONS = (0.5, 1, 2, 4)
"""The lengths of runs, as multiples of a task's usual steps."""


class Speedup(NamedTuple):
    """A ratio of times to the same loss."""

    factor: float
    is_bound: bool
    """Whether the loss is outside those of the measured runs, so that the nearest one counts."""


def scaled_name(task: str, duration: float) -> str:
    """Returns the name under which the runs of `task` with another length are stored."""
    return task if duration == 1 else f"{task} x{duration:g}"


def _losses(runs: Runs, task: str, label: str) -> dict[int, float]:
    """Returns the losses of an entry by seed."""
    records = {seed: runs.get(f"{task} | {label} | {seed}") for seed in SEEDS}
    return {seed: record["loss"] or math.inf for seed, record in records.items() if record}


def _duration_to_match(runs: Runs, task: str, label: str, target: str) -> Speedup | None:
    """Returns the length of a run of `label` that ends with the loss of `target`.

    Losses are means over the seeds that all those runs have.
    """
    targets = _losses(runs, task, target)
    by_duration = {each: _losses(runs, scaled_name(task, each), label) for each in DURATIONS}
    by_duration = {duration: losses for duration, losses in by_duration.items() if losses}
    seeds = set(targets).intersection(*by_duration.values())
    if not seeds or len(by_duration) < 2:
        return None
    points = []
    for duration, losses in by_duration.items():
        points.append((duration, fmean(losses[seed] for seed in seeds)))
    duration, remark = seconds_to(fmean(targets[seed] for seed in seeds), points)
    return Speedup(min(duration, max(by_duration)), is_bound=bool(remark))


def speedup_over_alone(runs: Runs, task: str, label: str) -> Speedup | None:
    """Returns the speedup of an entry over the fastest machine alone, or None without runs."""
    return _duration_to_match(runs, task, "DDP 1", target=label)


def speedup_over_rival(runs: Runs, task: str, label: str) -> Speedup | None:
    """Returns lasgd's speedup over the rival on a cluster, or None without runs."""
    duration = _duration_to_match(runs, task, label, target=f"rival on {label}")
    if duration is None:
        return None
    return duration._replace(factor=1 / duration.factor)
