"""The results of a comparison's runs, as results.json has them."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lasgd.lab.compare.plan import PlannedRun
from lasgd.library.run_folder.records import read_lines, read_run


@dataclass
class RunResult:
    """The measurements of a finished run, or the `error` of one that has failed."""

    label: str
    condition: str
    seed: int
    lr: float | None
    """The learning rate from the grid, or None if the run has the one in its settings."""
    error: str | None = None
    top1: float | None = None
    loss: float | None = None
    wall_s: float = 0.0
    samples: int = 0
    waited_s: float = 0.0
    """The time for which communication blocked training, averaged over the ranks."""
    padding_overrun: float = 0.0
    metrics: Sequence[Mapping[str, Any]] = ()
    """The evaluations in metrics.jsonl, sorted by the number of samples."""


def read_result(run: PlannedRun, folder: Path) -> RunResult:
    """Reads the folder of a finished run. Raises ConfigurationError if it is damaged."""
    record = read_run(folder)
    metrics = read_lines(folder / "metrics.jsonl")
    result = RunResult(
        run.entry.label,
        run.condition,
        run.seed,
        run.lr,
        wall_s=record.wall_s,
        samples=record.samples,
        waited_s=statistics.fmean(rank.waited_s for rank in record.ranks),
        padding_overrun=record.padding_overrun,
        metrics=sorted(metrics, key=lambda line: line["samples"]),
    )
    if record.final is not None:
        result.top1 = record.final.top1
        result.loss = record.final.loss
    return result


def first_crossing(metrics: Sequence[Mapping[str, Any]], target: float, axis: str) -> float | None:
    """Returns the `wall_s` or `samples` (`axis`) at which top-1 first reaches `target`, or None.

    It interpolates linearly between two evaluations, but does not extrapolate before the first one.
    """
    previous: Mapping[str, Any] | None = None
    for line in metrics:
        if line.get("top1") is None:
            continue
        if line["top1"] >= target:
            if previous is None:
                return float(line[axis])
            fraction = (target - previous["top1"]) / (line["top1"] - previous["top1"])
            return previous[axis] + fraction * (line[axis] - previous[axis])
        previous = line
    return None
