"""Estimates how much stale averages reduce the largest stable learning rate.

Along a direction of curvature h, synchronous SGD is stable while lr * h < 2 (1 + momentum). Stale
averages lower this limit (docs/explanation/theory.md), and the stability margin is the ratio of the
two limits. The model's curvature is unknown, so a small margin means only that a learning rate
tuned for synchronous SGD may be too large.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from lasgd.library.core.outer_momentum import default_outer_settings, local_hyperparameters

MIN_STABILITY_MARGIN = 0.1
"""A run with a smaller margin gets a warning. Averaging the whole model with a staleness of ten
steps has a margin of 1/60 and clearly lowers accuracy; with ten fragments,
the margin is 1/3."""


class LearningRateHeadroom(NamedTuple):
    """The largest stable learning rates, relative to synchronous SGD with equal total momentum."""

    replicas: float  # above this limit the replicas oscillate away from each other
    mean: float  # above this limit their mean diverges; 1 without outer momentum


def stability_margin(
    momentum: float, outer_momentum: float, fragments: int, staleness: int, steps_per_round: float
) -> LearningRateHeadroom:
    """Returns the learning rate headroom for averages that are `staleness` steps old."""
    from lasgd.library.core.stability_analysis import (  # imports torch
        MeanStabilityModel,
        ReplicaDriftModel,
    )

    delay = max(1, staleness - 1)  # a mean is applied at the first step boundary after its arrival
    steps = max(delay, round(fragments * steps_per_round))
    synchronous_limit = 2 * (2 - (1 - momentum) * (1 - outer_momentum))
    replicas = ReplicaDriftModel(steps, delay, momentum).limit()
    mean = synchronous_limit
    if outer_momentum:
        mean = MeanStabilityModel(steps, delay, momentum, outer_momentum).limit()
    return LearningRateHeadroom(
        replicas=min(1.0, replicas / synchronous_limit),
        mean=min(1.0, mean / synchronous_limit),
    )


def run_stability_margin(run: Mapping[str, Any]) -> LearningRateHeadroom | None:
    """Returns the stability margin of the stalest rank, given the contents of a run.json.

    Returns None if the run had no stale averages.
    """
    settings = run.get("settings") or {}
    if run["algorithm"] != "lasgd" or len(run["ranks"]) < 2:
        return None
    if "momentum" not in settings or not run.get("fragments"):
        return None
    ranks = [rank for rank in run["ranks"] if rank["rounds"] and rank["local_steps"]]
    if not ranks:
        return None

    replicas = len(run["ranks"])
    # In an elastic run, only one rank of each node has reported.
    if settings.get("nodes") and not settings.get("elastic"):
        replicas = settings["nodes"]
    local_momentum, outer_momentum = split_momentum(settings, replicas)
    stalest = max(ranks, key=_mean_staleness)
    return stability_margin(
        local_momentum,
        outer_momentum,
        run["fragments"],
        staleness=round(_mean_staleness(stalest)),
        steps_per_round=stalest["local_steps"] / stalest["rounds"],
    )


def split_momentum(settings: Mapping[str, Any], replicas: int) -> tuple[float, float]:
    """Returns the local and outer momentum of lasgd with SGD, given the settings in run.json."""
    momentum = settings["momentum"]
    if settings.get("outer_momentum") is not None:
        return momentum, settings["outer_momentum"]

    # The split does not depend on the learning rate.
    group = {"lr": 1.0, "momentum": momentum, "dampening": 0.0}
    given = {}
    if settings.get("boost") is not None:
        given["boost"] = settings["boost"]
    outer = default_outer_settings([group], replicas, settings.get("fragments", "auto"), given)
    overrides = local_hyperparameters(
        group, replicas, outer["outer_momentum"], is_decoupled=False, boost=outer["boost"]
    )
    return overrides.get("momentum", momentum), outer["outer_momentum"]


def _mean_staleness(rank: Mapping[str, Any]) -> float:
    return rank["staleness_steps"]["mean"] or 0.0
