"""Reads the stored runs of accuracy/rival.py."""

from __future__ import annotations

import math

from shared.development_clusters import Cluster
from shared.interpolation import Estimate, time_to_reach
from shared.stored_runs import Runs

TASKS = ("transformer", "words")
DELAY = 400
CLUSTERS = {
    "equal": Cluster((1, 1, 1, 1), DELAY),
    "unequal": Cluster((1, 0.25, 0.25, 0.25), DELAY),
}
TUNING_SEED = 0
SEEDS = (1, 2)
DURATIONS = (0.25, 0.5, 0.7, 1)
"""The lengths of the other methods' runs, relative to that of GradientMail."""


def run_name(task: str, cluster: str, method: str, seed: int, duration: float = 1) -> str:
    """Returns the name of a stored run with tuned settings."""
    return f"{task} | {cluster} | {method} x{duration:g} | {seed}"


def speedups(runs: Runs, task: str, cluster: str, method: str = "lasgd") -> list[Estimate]:
    """Returns how many times sooner `method` has GradientMail's final loss, for each seed."""
    estimates = []
    for seed in SEEDS:
        rival = runs.get(run_name(task, cluster, "gradientmail", seed))
        if rival is None:
            continue
        target = rival["loss"] or math.inf
        own = [runs.get(run_name(task, cluster, method, seed, each)) for each in DURATIONS]
        points = []
        for run in filter(None, reversed(own)):
            loss = run["loss"] or math.inf
            points.append((run["seconds"], loss))
            if loss > target:  # rival.py stops here, so a shorter run is of an earlier measurement
                break
        if points:
            seconds = time_to_reach(target, points)
            estimates.append(seconds.divided_by(rival["seconds"]).inverse())
    return estimates
