"""How much room late averages leave a run's learning rate, compared with synchronous SGD.

In a direction of curvature h, training is stable only up to some c = lr h. For synchronous SGD this limit is
2 (1 + momentum). With late averages it is lower, because above it the ranks swing apart, or their mean swings ever
further (lasgd.lab.simulator.stability_analysis, docs/explanation/theory.md). A run's room is its own limit divided by that of synchronous SGD: with a
room of 0.1, stable learning rates are ten times smaller. The curvatures of a network are not known here, so little room
does not mean that a run has failed, only that a learning rate that suits synchronous SGD may not suit it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from lasgd.recipe.settings import SimulationSettings

MIN_STABILITY_MARGIN = 0.1
"""A run with less room gets a warning. If the whole vector comes ten steps late, the room is 1/60, and the model learns
clearly less (docs/experiments.md). With ten fragments it is 1/3."""


class StabilityMargin(NamedTuple):
    """Limits of c, divided by the limit of synchronous SGD with the same total momentum; at most 1."""

    of_ranks: float  # above this limit the ranks swing apart
    of_mean: float  # above this limit their mean runs away; 1 without momentum of the mean


def room(
    momentum: float, outer_momentum: float, fragments: int, staleness: int, steps_per_round: float
) -> StabilityMargin:
    """The room of a run whose rounds begin every `steps_per_round` local steps; `staleness` is in local steps."""
    from lasgd.lab.simulator.stability_analysis import MeanStabilityModel, ReplicaDriftModel  # imports torch

    flight = max(1, staleness - 1)  # a mean is shown at the first step boundary after its arrival
    steps = max(flight, round(fragments * steps_per_round))
    alone = 2 * (2 - (1 - momentum) * (1 - outer_momentum))
    of_ranks = ReplicaDriftModel(steps, flight, momentum).limit()
    of_mean = MeanStabilityModel(steps, flight, momentum, outer_momentum).limit() if outer_momentum else alone
    return StabilityMargin(min(1.0, of_ranks / alone), min(1.0, of_mean / alone))


def run_stability_margin(run: Mapping[str, Any]) -> StabilityMargin | None:
    """The room of the rank with the latest means, from the object in run.json; None if the run had no late averages."""
    needed = ("momentum", "outer_momentum", "boost", "fragments", "nodes")
    asked = {name: value for name, value in (run.get("settings") or {}).items() if name in needed}
    if run["algorithm"] != "lasgd" or len(run["ranks"]) < 2 or "momentum" not in asked or not run.get("fragments"):
        return None
    settings = SimulationSettings.model_validate(asked | {"algorithm": "lasgd", "ranks": len(run["ranks"])})
    ranks = [rank for rank in run["ranks"] if rank["rounds"] and rank["local_steps"]]
    if not ranks:
        return None
    latest = max(ranks, key=lambda rank: rank["staleness_steps"]["mean"] or 0.0)
    return room(
        settings.local_momentum,
        settings.algorithm_settings().get("outer_momentum", 0.0),
        run["fragments"],
        staleness=round(latest["staleness_steps"]["mean"] or 0.0),
        steps_per_round=latest["local_steps"] / latest["rounds"],
    )
