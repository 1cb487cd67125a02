"""Evaluates the stored runs of the benchmarks on slow links."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from shared.interpolation import time_to_reach
from shared.stored_runs import Runs

TITLES = {
    "lasgd": "lasgd",
    "alone": "one machine alone",
    "powersgd": "DDP with PowerSGD",
    "sparseloco": "SparseLoCo",
    "diloco": "Streaming DiLoCo (torchft)",
}
LANGUAGE_MODEL_ENTRIES = {entry: TITLES[entry] for entry in ("lasgd", "powersgd", "alone")}
CONDITIONS = {
    "equal": "equal machines",
    "straggler": "straggler",
    "balanced": "straggler with a smaller batch",
}
"""With `balanced`, a baseline's straggler has a quarter of the batch, so that nobody waits. lasgd
is not changed."""


def best_trial(runs: Runs, entry: str, slowdown: int) -> Mapping[str, Any] | None:
    """Returns the tuning trial with the lowest loss."""
    trials = [
        run
        for run in runs.values()
        if (run.get("trial_of"), run.get("slowdown")) == (entry, slowdown)
    ]
    return min(
        (run for run in trials if math.isfinite(run["loss"] or math.nan)),
        key=lambda r: r["loss"],
        default=None,
    )


def baseline_run(runs: Runs, entry: str, condition: str) -> Mapping[str, Any] | None:
    """Returns the run of a baseline. One machine alone is a fast one under every condition."""
    return runs.get(f"{entry} {'equal' if entry == 'alone' else condition}")


def speedup(runs: Runs, entry: str, condition: str) -> tuple[float | None, str]:
    """Returns the wall time of a baseline divided by the time in which lasgd reaches its loss, and
    a remark.
    """
    own = ("lasgd", "equal" if condition == "equal" else "straggler")
    points = [
        (run["wall_s"], run["loss"])
        for run in runs.values()
        if (run.get("entry"), run.get("condition")) == own
    ]
    if not points or (baseline := baseline_run(runs, entry, condition)) is None:
        return None, ""
    factor = time_to_reach(baseline["loss"], points).divided_by(baseline["wall_s"]).inverse()
    return factor.value, {"": "", ">": "at least", "<": "at most"}[factor.relation]


def best_runs(runs: Runs) -> Runs:
    """Returns the run with the lowest loss of each entry of language_model.py that has runs."""
    by_entry = {
        entry: [run for run in runs.values() if run.get("entry") == entry]
        for entry in LANGUAGE_MODEL_ENTRIES
    }
    return {
        entry: min(each, key=lambda run: run["loss"]) for entry, each in by_entry.items() if each
    }
