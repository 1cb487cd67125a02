"""Tabulates the stored runs of accuracy/ablation.py and accuracy/optimizer_classes.py."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import Any

from shared.markdown import table
from shared.reporting import Result
from shared.stored_runs import Runs

DEFAULT = "default"
"""The variant that has all mechanisms."""

Pair = tuple[Mapping[str, Any], Mapping[str, Any]]
"""A run without a mechanism, and the same run with it."""


def comparisons(runs: Runs) -> dict[str, dict[str, list[Pair]]]:
    """Returns one pair of runs for each seed, by mechanism and case."""
    pairs: dict[str, dict[str, list[Pair]]] = {}
    for name, run in runs.items():
        variant, task, cluster, seed = name.split(" | ")
        default = runs.get(f"{DEFAULT} | {task} | {cluster} | {seed}")
        if variant != DEFAULT and default is not None:
            by_case = pairs.setdefault(variant, {})
            by_case.setdefault(f"`{task}`, {cluster}", []).append((run, default))
    return pairs


def _change(pairs: Sequence[Pair], key: str) -> str:
    """Formats the mean increase of a figure without the mechanism. None stands for divergence."""
    ratios = [(without[key] or math.inf) / (default[key] or math.inf) for without, default in pairs]
    percent = 100 * (fmean(ratios) - 1)
    return f"{percent:+.1f} %" if percent < 1000 else "diverges"


def ablation_rows(results: Mapping[str, Result]) -> Iterator[Sequence[str]]:
    """Tabulates what each mechanism buys. The first row is the head."""
    yield ("mechanism or constant", "nodes", "case", "steps", "seeds", "loss without it", "time")
    runs = results["ablation"]["figures"]["runs"]
    for name, by_case in comparisons(runs).items():
        for index, (case, pairs) in enumerate(by_case.items()):
            nodes = pairs[0][0]["nodes"]
            head = ("", "") if index else (name, f"{nodes:,}" if nodes else "-")
            changes = _change(pairs, "loss"), _change(pairs, "seconds")
            yield *head, case, str(pairs[0][0]["steps"]), str(len(pairs)), *changes


def optimizer_rules(results: Mapping[str, Result]) -> str:
    """Tabulates how far each rule's mean loss is above that of one process, by world size."""
    rules = {"UNCHANGED": "unchanged", "RMSPROP": "RMSprop's rule", "ADAM": "Adam's rule"}
    rows = []
    for name, figures in results["optimizer_classes"]["figures"].items():
        alone = figures["alone"]
        mean = fmean(alone)
        cells = dict.fromkeys(rules, "-")
        for rule, by_world_size in figures["losses"].items():
            excesses = [100 * (fmean(losses) / mean - 1) for losses in by_world_size]
            cells[rule] = " / ".join(f"{excess:+.1f}" for excess in excesses) + " %"
        cells[figures["rule"]] = f"**{cells[figures['rule']]}**"
        rows.append((name, f"{mean:.3f} ({min(alone):.3f} to {max(alone):.3f})", *cells.values()))
    return table([("optimizer", "loss of one process", *rules.values()), *rows])
