"""Converts the stored losses of accuracy/development_set.py into speedups over one machine.

The speedup is the length of a run in which that machine would end with the same loss. It is
interpolated between whole runs, each with its own learning rate and schedule.
"""

from __future__ import annotations

import math
from statistics import geometric_mean

from shared.development_clusters import CLUSTERS, MIXES
from shared.interpolation import Estimate, time_to_reach
from shared.stored_runs import Runs

SEEDS = (0, 1, 2)
DURATIONS = (0.5, 1, 2, 4)
"""The lengths of runs, as multiples of a task's usual steps."""
ALONE = "DDP 1"
ALONE_WITH_MOMENTUM = "alone with outer momentum"
ALONE_WITH_BOOST = "alone with the boost"
"""Only the stored result has this baseline, whose preconditioned outer step was removed."""
PLOTTED_TASKS = ("transformer", "convnet", "gpt", "gpt-muon", "lora", "words")


def scaled_name(task: str, duration: float) -> str:
    """Returns the name under which the runs of `task` with another length are stored."""
    return task if duration == 1 else f"{task} x{duration:g}"


def _loss(runs: Runs, task: str, label: str) -> float:
    """Returns the loss with the first seed, or infinity if the run is missing or has diverged."""
    return runs.get(f"{task} | {label} | {SEEDS[0]}", {}).get("loss") or math.inf


def speedup_over_alone(runs: Runs, task: str, label: str) -> Estimate:
    """Returns the speedup over the fastest machine, which has its best optimizer at each length."""
    optimizers = (ALONE, ALONE_WITH_MOMENTUM, ALONE_WITH_BOOST)
    points = []
    for duration in DURATIONS:
        lowest = min(_loss(runs, scaled_name(task, duration), each) for each in optimizers)
        points.append((duration, lowest))
    return time_to_reach(_loss(runs, task, label), points)


def speedups_by_mix(runs: Runs) -> dict[str, list[dict[str, float]]]:
    """Returns the geometric mean and the extremes of the tasks' speedups, for each stored delay."""
    data: dict[str, list[dict[str, float]]] = {mix: [] for mix in MIXES}
    for label, cluster in CLUSTERS.items():
        mix = label.partition(", D = ")[0]
        is_stored = all(f"{task} | {label} | {SEEDS[0]}" in runs for task in PLOTTED_TASKS)
        if mix not in MIXES or not is_stored:
            continue
        factors = [speedup_over_alone(runs, task, label).value for task in PLOTTED_TASKS]
        point = {
            "delay": cluster.delay,
            "mean": geometric_mean(factors),
            "lowest": min(factors),
            "highest": max(factors),
        }
        # Rounding makes the figure's fingerprint the same on all systems.
        data[mix].append({name: round(value, 3) for name, value in point.items()})
    return data
