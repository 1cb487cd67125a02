"""Tabulates the stored runs of accuracy/ablation.py."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import Any

from shared.ablation_mechanisms import MECHANISMS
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


def ablation_rows(results: Mapping[str, Result], study: str) -> Iterator[Sequence[str]]:
    """Tabulates what each mechanism of the result `study` buys. The first row is the head."""
    yield ("mechanism or constant", "nodes", "case", "steps", "seeds", "loss without it", "time")
    runs = results[study]["figures"]["runs"] if study in results else {}
    for name, by_case in comparisons(runs).items():
        for index, (case, pairs) in enumerate(by_case.items()):
            nodes = pairs[0][0]["nodes"]
            label = name if name in MECHANISMS else f"**removed:** {name}"
            head = ("", "") if index else (label, f"{nodes:,}" if nodes else "-")
            changes = _change(pairs, "loss"), _change(pairs, "seconds")
            yield *head, case, str(pairs[0][0]["steps"]), str(len(pairs)), *changes
