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
        own = [runs.get(run_name(task, cluster, method, seed, each)) for each in DURATIONS]
        points = [(run["seconds"], run["loss"] or math.inf) for run in own if run]
        if rival and points:
            seconds = time_to_reach(rival["loss"] or math.inf, points)
            estimates.append(seconds.divided_by(rival["seconds"]).inverse())
    return estimates
