"""Reads the data of a report: the results of one or more comparisons, and their run folders."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from lasgd.errors import ConfigurationError, DataError
from lasgd.lab.compare.figures import read_run_output, to_target
from lasgd.lab.compare.results import FILE
from lasgd.run_folder.records import read_json
from lasgd.run_folder.timeline import read_chrome_trace


@dataclass(frozen=True)
class Run:
    """A run, with its figures from results.json and its folder."""

    figures: Mapping[str, Any]
    path: Path

    @property
    def label(self) -> str:
        """The label of the run's entry."""
        return self.figures["algorithm"]

    @property
    def condition(self) -> str:
        """The name of the run's condition."""
        return self.figures["condition"]

    @property
    def seed(self) -> int:
        """The run's seed."""
        return self.figures["seed"]

    @property
    def is_finished(self) -> bool:
        """Whether the run has finished, so that its figures count."""
        return self.figures["status"] == "finished"

    @cached_property
    def metrics(self) -> Sequence[Mapping[str, Any]]:
        """The run's evaluations; none where the folder has been deleted."""
        return read_run_output(self.path).metrics if self.is_finished else ()

    @cached_property
    def record(self) -> Mapping[str, Any]:
        """The run's run.json; empty where the folder has been deleted."""
        return read_run_output(self.path).run or {}

    def intervals(self) -> list[dict[str, Any]]:
        """The intervals of the run's timeline; none where it is missing or damaged."""
        with contextlib.suppress(DataError):
            return [event for event in read_chrome_trace(self.path / "timeline.json.gz") if event["ph"] == "X"]
        return []


@dataclass(frozen=True)
class ComparisonData:
    """All data of a report."""

    results: Sequence[Mapping[str, Any]]
    """The results.json of each folder."""
    entries: Mapping[str, Mapping[str, Any]]
    """The entries by label, in an order that decides their colours and lines."""
    conditions: Sequence[str]
    runs: Sequence[Run]
    grid: Sequence[Mapping[str, Any]]
    targets: Mapping[str, float | None]
    rules: Sequence[str]
    reference: str
    yardstick: Sequence[Run]

    def of(self, condition: str, label: str | None = None) -> list[Run]:
        """The runs of one entry (None: of all) under one condition."""
        return [run for run in self.runs if run.condition == condition and label in (None, run.label)]

    def finished(self, condition: str, label: str) -> list[Run]:
        """The finished runs of one entry under one condition."""
        return [run for run in self.of(condition, label) if run.is_finished]

    def labels(self, condition: str) -> list[str]:
        """The labels of the entries that have runs under one condition, in the order of `entries`."""
        there = {run.label for run in self.of(condition)}
        return [label for label in self.entries if label in there]

    def groups(self) -> Iterator[tuple[str, str, list[Run]]]:
        """(label, condition, finished runs) for each entry and condition with finished runs."""
        for condition in self.conditions:
            for label in self.labels(condition):
                if runs := self.finished(condition, label):
                    yield label, condition, runs


def read_comparisons(folders: Sequence[Path]) -> ComparisonData:
    """Reads the folders of comparisons. Raises ConfigurationError for a folder that holds no comparison."""
    results = [_read_results(folder) for folder in folders]
    entries: dict[str, Mapping[str, Any]] = {}
    targets: dict[str, float | None] = {}
    runs: list[Run] = []
    grid: list[Mapping[str, Any]] = []
    yardstick: list[Run] = []
    for folder, found in zip(folders, results, strict=True):
        names = _names(folder, found, runs)
        for entry in found["entries"]:
            entries.setdefault(names[entry["label"]], entry)
        for condition in found["conditions"]:
            if targets.get(condition) is None:
                targets[condition] = found["target"]["top1"].get(condition)
        runs += [Run(_renamed(run, names), folder / run["folder"]) for run in found["runs"]]
        grid += [_renamed(trial, names) for trial in found["grid"]["tried"]]
        yardstick += [Run(run, folder / run["folder"]) for run in found["yardstick"]]
    if len(folders) > 1:  # each may have had a target of its own
        for index, run in enumerate(runs):
            reached = to_target(run.metrics, targets[run.condition] if run.is_finished else None)
            runs[index] = replace(run, figures={**run.figures, **reached})
    return ComparisonData(
        results=results,
        entries=entries,
        conditions=list(targets),
        runs=runs,
        grid=grid,
        targets=targets,
        rules=list(dict.fromkeys(found["target"]["rule"] for found in results)),
        reference=results[0]["reference"],
        yardstick=yardstick,
    )


def _read_results(folder: Path) -> Mapping[str, Any]:
    if not (folder / FILE).is_file():
        what = "is not a folder" if not folder.is_dir() else f"holds no {FILE}"
        raise ConfigurationError(f"{folder} {what}. Expected a folder that `lasgd compare` has written.")
    found = read_json(folder / FILE)
    needed = {"runs", "entries", "conditions", "target", "grid", "reference", "yardstick", "settings", "environment"}
    if not isinstance(found, dict) or not needed <= found.keys():
        raise ConfigurationError(
            f"{folder / FILE} was not written by this version of `lasgd compare`. Run the comparison again."
        )
    return found


def _names(folder: Path, found: Mapping[str, Any], runs: Sequence[Run]) -> dict[str, str]:
    """A name in the report for each label of this folder: with the folder's name if another folder has the same run."""
    taken = {(run.label, run.condition, run.seed) for run in runs}
    own = [(run["algorithm"], run["condition"], run["seed"]) for run in found["runs"]]
    twice = {label for label, condition, seed in own if (label, condition, seed) in taken}
    names = {}
    for entry in found["entries"]:
        name = label = entry["label"]
        number = 1
        while label in twice and any((name, *rest) in taken for _, *rest in own):
            number += 1
            name = f"{label} [{folder.name or number}]" if number == 2 else f"{label} [{folder.name} {number - 1}]"
        names[label] = name
    return names


def _renamed(run: Mapping[str, Any], names: Mapping[str, str]) -> Mapping[str, Any]:
    return {**run, "algorithm": names.get(run["algorithm"], run["algorithm"])}


def spread(values: Iterable[float | None]) -> tuple[float, float, float] | None:
    """(mean, lowest, highest) of the values that are not None; None where there are none."""
    known = [value for value in values if value is not None]
    return (sum(known) / len(known), min(known), max(known)) if known else None
