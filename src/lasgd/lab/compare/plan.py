"""The plan of a comparison (entries, conditions, seeds, learning rates) and its runs' results."""

from __future__ import annotations

import re
import statistics
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from lasgd.lab.emulation.cluster.spec import split_terms
from lasgd.lab.recipe.settings import TrainSettings, option
from lasgd.records.folder.run_info import read_lines, read_run

TuningMode = Literal["real", "virtual"]


@dataclass(frozen=True)
class ComparisonEntry:
    """One of the compared algorithms, with its own settings."""

    label: str
    """The unique name of the entry in the report."""
    algorithm: str
    overrides: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """The entry's own settings, by field name, which override the shared settings."""
    is_tuned_once: bool = False
    """Whether the learning rate is tuned under the first condition only, and used under all."""


@dataclass(frozen=True)
class PlannedRun:
    """One training run of a comparison: an entry under one condition with one seed."""

    entry: ComparisonEntry
    condition: str
    seed: int
    lr: float | None = None
    """The learning rate from the grid, or None to use the learning rate in the settings."""
    is_virtual: bool = False
    """Whether the run is simulated, which is done only to tune the learning rate."""

    @property
    def folder(self) -> Path:
        """The run folder, relative to the folder of the comparison."""
        name = f"seed-{self.seed}"
        if self.lr is not None:
            name += f"-lr-{self.lr:.12g}"
        parent = "tuning" if self.is_virtual else "runs"
        return Path(parent, slugify(self.condition), slugify(self.entry.label), name)

    def settings(self, shared: TrainSettings) -> TrainSettings:
        """Returns the settings of this run. Raises pydantic's ValidationError."""
        values = shared.model_dump(exclude_unset=True) | dict(self.entry.overrides)
        values |= {
            "algorithm": self.entry.algorithm,
            "condition": self.condition,
            "seed": self.seed,
        }
        if self.entry.overrides.get("ranks") == 1:
            # A single machine has no links and is not the straggler, but keeps its step times.
            terms = split_terms(self.condition)
            own_terms = [term for term in terms if term.startswith(("step=", "stall="))]
            values["condition"] = "+".join(own_terms) or "fast"
        if self.lr is not None:
            values["lr"] = self.lr
        return TrainSettings.model_validate(values)

    def command(self, shared: TrainSettings, folder: Path) -> Sequence[str]:
        """Returns the command line that executes this run in `folder`."""
        settings = self.settings(shared)
        name = "simulate" if self.is_virtual else "train"
        options = [*to_cli_options(settings), "--out", str(folder)]
        return [sys.executable, "-P", "-m", "lasgd", name, *options]


@dataclass(frozen=True)
class ComparisonPlan:
    """The entries, conditions, seeds and learning rate grid of a comparison."""

    shared: TrainSettings
    entries: tuple[ComparisonEntry, ...]
    conditions: tuple[str, ...]
    seeds: tuple[int, ...]
    reference: str
    """The label of the entry that the other entries are compared with."""
    target: float | None = None
    """The target top-1 accuracy. If None, it follows from the reference's final accuracy."""
    lr_grid: tuple[float, ...] = ()
    tune: TuningMode = "real"

    def trials(self, entry: ComparisonEntry, condition: str) -> list[PlannedRun]:
        """Returns the runs that choose an entry's learning rate, or [] if it is not tuned."""
        if "lr" in entry.overrides:
            return []
        if entry.is_tuned_once:
            condition = self.conditions[0]
        is_virtual = self.tune == "virtual"
        return [PlannedRun(entry, condition, self.seeds[0], lr, is_virtual) for lr in self.lr_grid]


def to_cli_options(settings: TrainSettings) -> list[str]:
    """Returns the explicitly set fields of `settings` as command-line options of `lasgd train`."""
    arguments: list[str] = []
    for name, value in settings:
        if name not in settings.model_fields_set or value is None:
            continue
        if value is True:
            arguments.append(option(name))
        elif value is False:
            arguments.append(f"{option(name)}=false")
        else:
            arguments += [option(name), str(value)]
    return arguments


def slugify(name: str) -> str:
    """Replaces the characters that are unsuitable for a folder name with dashes."""
    return re.sub(r"[^\w.=+]+", "-", name)


# Results


@dataclass
class RunResult:
    """The measurements of a finished run or the `error` of a failed run, as in results.json."""

    label: str
    condition: str
    seed: int
    lr: float | None
    """The learning rate from the grid, or None if the run used the rate in its settings."""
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


def first_crossing(metrics: Sequence[Mapping[str, Any]], target: float) -> float | None:
    """Returns the `wall_s` at which top-1 first reaches `target`, or None.

    It interpolates linearly between two evaluations, but does not extrapolate before the first.
    """
    previous: Mapping[str, Any] | None = None
    for line in metrics:
        if line.get("top1") is None:
            continue
        if line["top1"] >= target:
            if previous is None:
                return float(line["wall_s"])
            fraction = (target - previous["top1"]) / (line["top1"] - previous["top1"])
            return previous["wall_s"] + fraction * (line["wall_s"] - previous["wall_s"])
        previous = line
    return None
