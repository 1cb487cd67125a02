"""Tabulates the stored runs of accuracy/development_set.py."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean, geometric_mean

from lasgd.library.core.run_state.averaging_benefit import expected_speedup
from shared import decoupled_diloco
from shared.development_clusters import CLUSTERS, MIXES, WITH_RIVAL
from shared.development_speedups import SEEDS, Speedup, speedup_over_alone, speedup_over_rival
from shared.development_tasks import NAMES, STEPS
from shared.reporting import Result
from shared.stored_runs import Runs

_LOSS_BAR = re.compile(
    r"(?P<task>\S+) \((?P<seeds>\d+) seeds?\), (?P<cluster>.+): loss above (?P<reference>.+)"
)


def _runs(results: Mapping[str, Result]) -> Runs:
    return results["development_set"]["figures"]["runs"]


def loss_rows(results: Mapping[str, Result], reference: str) -> list[list[str]]:
    """Returns the head and one row per cluster, with each task's loss relative to `reference`."""
    cells: dict[str, dict[str, str]] = {}
    seed_counts: dict[str, set[str]] = {}
    for bar in results["development_set"]["bars"]:
        match = _LOSS_BAR.fullmatch(bar["what"])
        if match is None or match["reference"] != reference or bar["value"] is None:
            continue
        cluster = match["cluster"]
        text = f"{bar['value']:+.1f} %"
        cells.setdefault(cluster, {})[match["task"]] = text if bar["holds"] else f"**{text}**"
        seed_counts.setdefault(cluster, set()).add(match["seeds"])

    rows = [["ranks", "seeds", *NAMES]]
    for cluster, by_task in cells.items():
        seeds = " or ".join(sorted(seed_counts[cluster]))
        rows.append([cluster, seeds, *(by_task.get(task, "-") for task in NAMES)])
    return rows


def _format_speedup(speedup: Speedup | None) -> str:
    if speedup is None:
        return "-"
    if not speedup.is_bound:
        return f"{speedup.factor:.2f}"
    return f"{'>' if speedup.factor > 1 else '<'} {speedup.factor:.2f}"


def speedup_data(results: Mapping[str, Result]) -> dict[str, list[dict[str, float]]]:
    """Returns the speedups over one machine by mix of speeds, with one entry for each delay.

    An entry has the geometric mean and the extremes of the tasks, and the estimate of a run.
    """
    data: dict[str, list[dict[str, float]]] = {mix: [] for mix in MIXES}
    for label, cluster in CLUSTERS.items():
        mix = label.partition(", D = ")[0]
        speedups = [speedup_over_alone(_runs(results), task, label) for task in NAMES]
        factors = [speedup.factor for speedup in speedups if speedup is not None]
        if mix not in MIXES or not factors:
            continue
        point = {
            "delay": cluster.delay,
            "mean": geometric_mean(factors),
            "lowest": min(factors),
            "highest": max(factors),
            "estimate": expected_speedup(sum(cluster.speeds), STEPS / cluster.delay),
        }
        # Rounding makes the figure's fingerprint the same on all systems.
        data[mix].append({name: round(value, 3) for name, value in point.items()})
    return data


def speedup_rows(results: Mapping[str, Result]) -> Iterator[Sequence[str]]:
    """Tabulates the speedup over the fastest machine alone. The first row is the head."""
    yield ("ranks", *NAMES)
    for label in CLUSTERS:
        speedups = [speedup_over_alone(_runs(results), task, label) for task in NAMES]
        if any(speedups):
            yield (label, *map(_format_speedup, speedups))


def rival_rows(results: Mapping[str, Result]) -> Iterator[Sequence[str]]:
    """Tabulates the losses of lasgd and of the tuned rival, as means over the rival's seeds."""
    runs = _runs(results)
    yield (
        *("task", "ranks", "seeds", "`lasgd`", "rival", "speedup"),
        *("trials", "the rival's settings"),
    )
    for task in NAMES:
        for label in WITH_RIVAL:
            prefix = f"{task} | rival on {label} | "
            rival = runs.get(f"{prefix}0")
            if rival is None:
                continue
            seeds = [seed for seed in SEEDS if f"{prefix}{seed}" in runs]
            own_loss = fmean(runs[f"{task} | {label} | {seed}"]["loss"] for seed in seeds)
            rival_loss = fmean(runs[f"{prefix}{seed}"]["loss"] or math.inf for seed in seeds)
            trials = sum(name.startswith(prefix) and "=" in name[len(prefix) :] for name in runs)
            settings = [f"`{name}` {rival['settings'][name]:g}" for name in decoupled_diloco.VALUES]
            losses = f"{own_loss:.3f}", f"{rival_loss:.3f}"
            speedup = _format_speedup(speedup_over_rival(runs, task, label))
            yield (task, label, str(len(seeds)), *losses, speedup, str(trials), ", ".join(settings))
