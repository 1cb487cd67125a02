"""Groups the stored runs of comparison.py and computes their time to a target accuracy."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from lasgd.lab.compare.plan import first_crossing
from lasgd.lab.compare.report import TARGET_FRACTION

REFERENCE = "sync_sgd"
DDP = "peer:torch_ddp"
"""Synchronous SGD as a plain DistributedDataParallel script, without `lasgd train`."""


@dataclass(frozen=True)
class EntryRuns:
    """The runs of one comparison entry under one condition and budget, one per seed."""

    runs: Sequence[Mapping[str, Any]]

    @property
    def finished(self) -> list[Mapping[str, Any]]:
        """The runs that finished successfully."""
        return [run for run in self.runs if run["error"] is None]

    def top1(self) -> float | None:
        """Returns the final top-1 accuracy, averaged over seeds."""
        values = [run["top1"] for run in self.finished if run["top1"] is not None]
        return statistics.fmean(values) if values else None

    def wall_s(self) -> float:
        """Returns the training time of the finished runs, averaged over seeds."""
        return statistics.fmean(run["wall_s"] for run in self.finished)

    def loss(self) -> float:
        """Returns the final loss, averaged over seeds, or infinity if a run failed."""
        values = [run.get("loss") for run in self.runs if run["error"] is None]
        valid_values = [value for value in values if value is not None]
        return (
            statistics.fmean(valid_values)
            if valid_values and len(valid_values) == len(self.runs)
            else math.inf
        )

    def seconds_to(self, target: float) -> float | None:
        """Returns the mean time to the target accuracy, or None if any seed did not reach it."""
        names = ("wall_s", "samples", "top1")
        curves = [
            [dict(zip(names, point, strict=False)) for point in run["curve"]]
            for run in self.finished
        ]
        valid_values = [
            value
            for curve in curves
            if (value := first_crossing(curve, target, "wall_s")) is not None
        ]
        return (
            statistics.fmean(valid_values)
            if valid_values and len(valid_values) == len(self.runs)
            else None
        )


def group_runs(runs: Sequence[Mapping[str, Any]]) -> dict[tuple[str, str], dict[str, EntryRuns]]:
    """Groups runs by (condition, budget) and then by entry label, preserving their order."""
    groups: dict[tuple[str, str], dict[str, list[Mapping[str, Any]]]] = {}
    for run in runs:
        groups.setdefault((run["condition"], run["budget"]), {}).setdefault(
            run["label"], []
        ).append(run)
    return {
        key: {label: EntryRuns(entry_runs) for label, entry_runs in by_label.items()}
        for key, by_label in groups.items()
    }


def baseline_labels(entries: Mapping[str, EntryRuns]) -> list[str]:
    """Returns the labels of the synchronous baselines: `sync_sgd` and every PowerSGD entry."""
    return [label for label in entries if label == REFERENCE or is_powersgd(label)]


def target_accuracy(entries: Mapping[str, EntryRuns]) -> float | None:
    """Returns 95 % of the highest final top-1 of the synchronous baselines, or None if none has
    finished.
    """
    values = [
        top1 for label in baseline_labels(entries) if (top1 := entries[label].top1()) is not None
    ]
    return TARGET_FRACTION * max(values) if values else None


def fastest_label(entries: Mapping[str, EntryRuns], labels: Iterable[str], target: float) -> str:
    """Returns the one of `labels` whose entry reaches the target accuracy first."""
    return min(labels, key=lambda label: entries[label].seconds_to(target) or math.inf)


def is_powersgd(label: str) -> bool:
    """Returns whether a label denotes DDP with PowerSGD, at any matrix rank."""
    return algorithm_name(label) == "torch_powersgd"


def algorithm_name(label: str) -> str:
    """Returns the algorithm or peer name in an entry label, without its options."""
    return label.removeprefix("peer:").split(":")[0].split(" ")[0]


def best_lasgd_label(entries: Mapping[str, EntryRuns]) -> str:
    """Returns the label of the `lasgd` entry with the lowest final loss."""
    return min(
        (label for label in entries if is_lasgd(label)), key=lambda label: entries[label].loss()
    )


def is_lasgd(label: str) -> bool:
    """Returns whether a label denotes `lasgd`, with any options."""
    return algorithm_name(label) == "lasgd"


def speedup(
    entries: Mapping[str, EntryRuns], lasgd_label: str, label: str, target: float
) -> float | None:
    """Returns the time to target of entry `label` divided by that of entry `lasgd_label`.

    The result is 0 if `lasgd_label` never reaches the target, infinity if only `label` never does,
    and None if a run of `label` failed.
    """
    lasgd_s, baseline_s = entries[lasgd_label].seconds_to(target), entries[label].seconds_to(target)
    if lasgd_s is None:
        return 0.0
    if baseline_s is None:
        return math.inf if len(entries[label].finished) == len(entries[label].runs) else None
    return baseline_s / lasgd_s
