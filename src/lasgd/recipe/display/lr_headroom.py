"""Estimates how much stale averages reduce the largest stable learning rate, compared with synchronous SGD.

Along a direction of curvature h, synchronous SGD is stable while lr * h < 2 (1 + momentum). Stale
averages lower this limit (docs/explanation/theory.md), and the stability margin is the ratio of the
two limits. The model's curvature is unknown, so a small margin means only that a learning rate
tuned for synchronous SGD may be too large.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from lasgd.recipe.settings import SimulationSettings

MIN_STABILITY_MARGIN = 0.1
"""A run with a smaller margin gets a warning. Averaging the whole model with a staleness of ten
steps has a margin of 1/60 and clearly lowers accuracy (docs/experiments.md); with ten fragments,
the margin is 1/3."""


class LearningRateHeadroom(NamedTuple):
    """The largest stable learning rates, as fractions of that of synchronous SGD with the same total momentum."""

    replicas: float  # above this limit the replicas oscillate away from each other
    mean: float  # above this limit their mean diverges; 1 without outer momentum


def stability_margin(
    momentum: float, outer_momentum: float, fragments: int, staleness: int, steps_per_round: float
) -> LearningRateHeadroom:
    """Returns the stable learning rates relative to synchronous SGD, for averages that are `staleness` steps old."""
    from lasgd.library.core.stability_analysis import (  # imports torch
        MeanStabilityModel,
        ReplicaDriftModel,
    )

    delay = max(1, staleness - 1)  # a mean is applied at the first step boundary after its arrival
    steps = max(delay, round(fragments * steps_per_round))
    synchronous_limit = 2 * (2 - (1 - momentum) * (1 - outer_momentum))
    replicas = ReplicaDriftModel(steps, delay, momentum).limit()
    mean = (
        MeanStabilityModel(steps, delay, momentum, outer_momentum).limit()
        if outer_momentum
        else synchronous_limit
    )
    return LearningRateHeadroom(
        min(1.0, replicas / synchronous_limit), min(1.0, mean / synchronous_limit)
    )


def run_stability_margin(run: Mapping[str, Any]) -> LearningRateHeadroom | None:
    """Returns the stability margin of the stalest rank in a run.json, or None if the run had no stale averages."""
    needed = ("momentum", "outer_momentum", "boost", "fragments", "nodes")
    recorded = {
        name: value for name, value in (run.get("settings") or {}).items() if name in needed
    }
    if (run.get("settings") or {}).get("elastic"):
        recorded.pop("nodes", None)  # only one rank of each node has reported
    if (
        run["algorithm"] != "lasgd"
        or len(run["ranks"]) < 2
        or "momentum" not in recorded
        or not run.get("fragments")
    ):
        return None
    settings = SimulationSettings.model_validate(
        recorded | {"algorithm": "lasgd", "ranks": len(run["ranks"])}
    )
    ranks = [rank for rank in run["ranks"] if rank["rounds"] and rank["local_steps"]]
    if not ranks:
        return None
    stalest = max(ranks, key=lambda rank: rank["staleness_steps"]["mean"] or 0.0)
    return stability_margin(
        settings.local_momentum,
        settings.algorithm_settings().get("outer_momentum", 0.0),
        run["fragments"],
        staleness=round(stalest["staleness_steps"]["mean"] or 0.0),
        steps_per_round=stalest["local_steps"] / stalest["rounds"],
    )
