"""Loads and merges the results of one or more algorithm comparisons, as input for a report."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from lasgd.lab.compare.results import RESULTS_FILE, cost_to_target, read_run_output
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.run_folder.records import read_json


class ComparedRun:
    """One run in a report: its row of results.json and, if its folder exists, its full output."""

    def __init__(self, row: Mapping[str, Any], label: str, comparison_folder: Path):
        self.label = label
        self.condition = row["condition"]
        self.seed = row["seed"]
        self.is_finished = row["status"] == "finished"
        wait_fraction = None
        if row["wall_s"] and row["waited_s"] is not None:
            wait_fraction = row["waited_s"] / row["wall_s"]
        self.stats: dict[str, Any] = {**row, "wait_fraction": wait_fraction}
        self.path = comparison_folder / row["folder"]
        output = read_run_output(self.path)
        self.metrics = output.metrics
        self.ranks = output.record.get("ranks", ())

    def set_target(self, target: float | None) -> None:
        """Recomputes the time and the samples that the run needed to reach accuracy `target`."""
        if not self.is_finished:
            target = None
        self.stats |= cost_to_target(self.metrics, target)


class ComparisonData:
    """The merged results of one or more folders written by `lasgd compare`."""

    def __init__(self, folders: Sequence[Path]):
        """Reads the results in `folders`.

        Raises ConfigurationError if one of them holds no comparison.
        """
        self.results = [_read_results(folder) for folder in folders]
        self.reference: str = self.results[0]["reference"]
        # The entries by label. Their order determines their colours in the charts.
        self.entries: dict[str, Mapping[str, Any]] = {}
        self.targets: dict[str, float | None] = {}  # by condition
        self.runs: list[ComparedRun] = []
        self.baseline_runs: list[ComparedRun] = []
        self.lr_trials: list[Mapping[str, Any]] = []
        for folder, results in zip(folders, self.results, strict=True):
            labels = _unique_labels(folder, results, self.runs)
            for entry in results["entries"]:
                self.entries.setdefault(labels[entry["label"]], entry)
            for condition in results["conditions"]:
                if self.targets.get(condition) is None:
                    self.targets[condition] = results["target"]["top1"].get(condition)
            self.runs += [
                ComparedRun(row, labels[row["algorithm"]], folder) for row in results["runs"]
            ]
            self.baseline_runs += [
                ComparedRun(row, row["algorithm"], folder) for row in results["yardstick"]
            ]
            self.lr_trials += [
                row | {"algorithm": labels[row["algorithm"]]} for row in results["grid"]["tried"]
            ]
        self.conditions = list(self.targets)
        self.link_emulations = {run.stats["link_emulation"] for run in self.runs} - {None}
        if len(folders) > 1:  # the comparisons may have used different targets
            for run in self.runs:
                run.set_target(self.targets[run.condition])

    def planned_runs(self, condition: str, label: str) -> list[ComparedRun]:
        """Returns all runs of one entry under one condition, whether or not they finished."""
        return [run for run in self.runs if (run.condition, run.label) == (condition, label)]

    def finished_runs(self, condition: str, label: str) -> list[ComparedRun]:
        """Returns the finished runs of one entry under one condition."""
        return [run for run in self.planned_runs(condition, label) if run.is_finished]

    def labels(self, condition: str) -> list[str]:
        """Returns the labels of the entries that have runs under `condition`."""
        return [label for label in self.entries if self.planned_runs(condition, label)]

    def groups(self) -> Iterator[tuple[str, str, list[ComparedRun]]]:
        """Yields (label, condition, finished runs) for each such pair that has finished runs."""
        for condition in self.conditions:
            for label in self.entries:
                runs = self.finished_runs(condition, label)
                if runs:
                    yield label, condition, runs

    def times_to_target(self, condition: str, label: str) -> dict[int, float]:
        """Returns an entry's seconds to the target by seed, for the seeds that reached it."""
        times = {
            run.seed: run.stats["seconds_to_target"] for run in self.finished_runs(condition, label)
        }
        return {seed: seconds for seed, seconds in times.items() if seconds is not None}

    def speedup(self, condition: str, label: str) -> tuple[float, int]:
        """Returns an entry's speedup over the reference, and the number of seeds it is based on.

        Only seeds with which both reached the target count. Without any, it returns (0.0, 0).
        """
        times = self.times_to_target(condition, label)
        reference = self.times_to_target(condition, self.reference)
        seeds = [seed for seed in times if times[seed] and reference.get(seed)]
        if not seeds:
            return 0.0, 0
        reference_s = sum(reference[seed] for seed in seeds)
        own_s = sum(times[seed] for seed in seeds)
        return reference_s / own_s, len(seeds)


def _read_results(folder: Path) -> Mapping[str, Any]:
    if not (folder / RESULTS_FILE).is_file():
        problem = "is not a folder" if not folder.is_dir() else f"holds no {RESULTS_FILE}"
        raise ConfigurationError(
            f"{folder} {problem}. Expected a folder that `lasgd compare` has written."
        )
    results = read_json(folder / RESULTS_FILE)
    required = {
        "runs",
        "entries",
        "conditions",
        "target",
        "grid",
        "reference",
        "yardstick",
        "settings",
        "environment",
    }
    if not isinstance(results, dict) or not required <= results.keys():
        raise ConfigurationError(
            f"{folder / RESULTS_FILE} was not written by this version of `lasgd compare`. Run the "
            "comparison again."
        )
    return results


def _unique_labels(
    folder: Path, results: Mapping[str, Any], runs: Sequence[ComparedRun]
) -> dict[str, str]:
    """Maps a comparison's labels to unique ones, adding its folder name where `runs` have them."""
    taken = {(run.label, run.condition, run.seed) for run in runs}
    keys = [(run["algorithm"], run["condition"], run["seed"]) for run in results["runs"]]
    duplicates = {label for label, condition, seed in keys if (label, condition, seed) in taken}
    names = {}
    for entry in results["entries"]:
        label = entry["label"]
        name = label
        number = 1
        while label in duplicates and any((name, *rest) in taken for _, *rest in keys):
            number += 1
            if number == 2:
                name = f"{label} [{folder.name or number}]"
            else:
                # Another folder with the same name has already been merged.
                name = f"{label} [{folder.name} {number - 1}]"
        names[label] = name
    return names


def mean_min_max(values: Iterable[float | None]) -> tuple[float, float, float] | None:
    """Returns the mean, minimum and maximum of the values other than None, if there are any."""
    numbers = [value for value in values if value is not None]
    if not numbers:
        return None
    return sum(numbers) / len(numbers), min(numbers), max(numbers)
