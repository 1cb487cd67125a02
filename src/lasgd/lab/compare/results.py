"""Reads the run folders of an algorithm comparison and computes the statistics in results.json."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

from lasgd.lab.compare.plan import (
    BASELINE,
    TARGET_FRACTION,
    ComparisonEntry,
    ComparisonPlan,
    PlannedRun,
)
from lasgd.launcher.processes.child import last_line
from lasgd.library.common.errors import LasgdError
from lasgd.library.run_folder.records import environment, read_json, read_metrics

RESULTS_FILE = "results.json"
LOG_FILE = Path("logs") / "command.log"
"""The file in a run folder that captures the output of the run's process."""
EXIT_FILE = Path("logs") / "ended.json"
"""The file in a run folder with the exit code and duration of the run's process, and the reason if
it was stopped."""


@dataclass(frozen=True)
class RunOutput:
    """The results that a run has left in its folder, whether or not it finished."""

    record: Mapping[str, Any]
    """run.json, or empty if it is unreadable. It is not validated, because other programs may write
    additional keys."""
    metrics: Sequence[Mapping[str, Any]]
    """The evaluations in metrics.jsonl, sorted by the number of samples."""
    status: str
    """`finished`, `failed`, `interrupted`, or `missing` if the run has not been started."""
    error: str | None
    took_s: float | None
    """The lifetime of the run's process in seconds, if known."""

    def summarize(self) -> dict[str, Any]:
        """Returns this run's statistics for results.json, except those that depend on other runs."""
        ranks = self.record.get("ranks") or ()
        final = self.record.get("final") or {}
        finished = self.status == "finished"
        return {
            "status": self.status,
            "error": self.error,
            "steps_per_s": self._steps_per_s() if finished else None,
            "final_top1": final.get("top1") if finished else None,
            "final_loss": final.get("loss") if finished else None,
            "wall_s": training_time_s(self.record) if finished else None,
            "samples": self.record.get("samples") if finished else None,
            "waited_s": finite_mean(rank["waited_s"] for rank in ranks) if finished else None,
            "staleness_steps": {
                "mean": finite_mean(rank["staleness_steps"]["mean"] for rank in ranks),
                "max": max((rank["staleness_steps"]["max"] or 0 for rank in ranks), default=None),
            },
            "bytes_sent": finite_mean(rank["bytes_sent"] for rank in ranks),
            **{
                key: self.record.get(key)
                for key in ("replicas_identical", "padding_overrun", "link_emulation", "fragments")
            },
            "health": len(self.record.get("health") or ()),
            "took_s": self.took_s,
        }

    def _steps_per_s(self) -> float | None:
        """Returns the local steps per second, summed over the ranks.

        Ranks that communicate finish together, so their steps are divided by the duration of the
        run. Independent ranks finish at different times and never wait, so their steps are divided
        by their own compute time.
        """
        total = 0.0
        run_s = (
            0.0
            if self.record.get("algorithm") == BASELINE.algorithm
            else training_time_s(self.record)
        )
        for rank in self.record.get("ranks") or ():
            if (active_s := max(rank["compute_s"], run_s)) > 0:
                total += rank["local_steps"] / active_s
        return total or None


def read_run_output(folder: Path) -> RunOutput:
    """Reads a run folder without raising.

    An unreadable folder counts as a failed run, with the reason as its error.
    """
    try:
        code, took_s, stop_reason = map(
            read_json(folder / EXIT_FILE).get, ("code", "took_s", "reason")
        )
    except (LasgdError, AttributeError):
        code = None
        took_s = None
        stop_reason = None
    path = folder / "run.json"
    try:
        record = read_json(path)
        if not isinstance(record, dict) or "status" not in record:
            raise LasgdError(f"{path} was not written by lasgd.")
        metrics = [
            {**line, "wall_s": training_time_s(line)}
            for line in read_metrics(folder / "metrics.jsonl")
        ]
        metrics.sort(key=lambda line: line["samples"])
        status = record["status"]
        error = record.get("error")
    except (LasgdError, KeyError, TypeError, OSError, UnicodeDecodeError) as read_error:
        record = {}
        metrics = []
        if not (folder / "logs").exists():
            status = "missing"
            error = None
        elif code in (130, -2):  # SIGINT
            status = "interrupted"
            error = "interrupted before anything was written"
        elif code is None and not path.exists():
            status = "interrupted"
            error = "the comparison ended before this run did"
        else:
            detail = last_line(folder / LOG_FILE) or (read_error if path.exists() else "no output")
            status = "failed"
            error = f"exit code {code}: {detail}"
    if stop_reason and status != "finished":
        status = "failed"
        error = stop_reason
    return RunOutput(record, metrics, status, error, took_s)


class RunOutputCache:
    """Reads the run folders of a comparison, and caches the output of finished runs."""

    def __init__(self, out: Path) -> None:
        self._out = out
        self._outputs: dict[Path, RunOutput] = {}

    def read(self, run: PlannedRun) -> RunOutput:
        """Returns the current output of a run, reading its folder again unless the run had finished."""
        if run.folder not in self._outputs or self._outputs[run.folder].status != "finished":
            self._outputs[run.folder] = read_run_output(self._out / run.folder)
        return self._outputs[run.folder]


def training_time_s(record: Mapping[str, Any]) -> float:
    """Returns the elapsed time of a run or an evaluation: virtual time if it was simulated, otherwise wall time."""
    return (record.get("wall_s") or 0.0) if record.get("virtual_s") is None else record["virtual_s"]


def finite_mean(values: Iterable[float | None]) -> float | None:
    """Returns the mean of the values, ignoring None, NaN and infinities, or None if no value remains."""
    finite = [value for value in values if value is not None and math.isfinite(value)]
    return statistics.fmean(finite) if finite else None


def first_crossing(metrics: Sequence[Mapping[str, Any]], target: float, axis: str) -> float | None:
    """Returns the value of `axis` (`wall_s` or `samples`) at which top-1 accuracy first reaches `target`, or None.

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


def cost_to_target(
    metrics: Sequence[Mapping[str, Any]], target: float | None
) -> dict[str, float | None]:
    """Returns the seconds and the samples that a run needed to reach the accuracy `target`, or None for each."""
    axes = {"seconds_to_target": "wall_s", "samples_to_target": "samples"}
    return {
        key: None if target is None else first_crossing(metrics, target, axis)
        for key, axis in axes.items()
    }


def best_lr(trials: Iterable[PlannedRun], outputs: RunOutputCache) -> float | None:
    """Returns the learning rate with the lowest final loss (the smaller one in a tie), or None if all trials failed."""
    losses = [(outputs.read(trial).summarize()["final_loss"], trial.lr) for trial in trials]
    usable = [(loss, lr) for loss, lr in losses if loss is not None and loss < math.inf]
    return min(usable)[1] if usable else None


def is_at_edge(lr: float, grid: Sequence[float]) -> bool:
    """Returns whether `lr` is the smallest or largest value of the grid, so that the optimum may lie outside it."""
    return len(grid) > 1 and lr in (min(grid), max(grid))


def compute_results(plan: ComparisonPlan, outputs: RunOutputCache) -> dict[str, Any]:
    """Returns the content of results.json, which includes the runs of earlier invocations in the same folder."""
    stored = [entry for invocation in plan.invocations for entry in invocation["entries"]]
    entries = {
        entry["label"]: ComparisonEntry(entry["label"], entry["algorithm"], entry["own"])
        for entry in stored
    }
    entries |= {entry.label: entry for entry in plan.entries}
    runs = dict.fromkeys(
        PlannedRun(
            entries[entry["label"]],
            condition,
            seed,
            plan.chosen_lr(entries[entry["label"]], condition),
        )
        for invocation in plan.invocations
        for condition, entry, seed in product(
            invocation["conditions"], invocation["entries"], invocation["seeds"]
        )
    )
    conditions = list(dict.fromkeys(run.condition for run in runs))
    targets = {
        condition: _target_accuracy(plan, condition, runs, outputs) for condition in conditions
    }
    baseline = next((entry for entry in entries.values() if entry.is_baseline), BASELINE)
    baselines = {run: PlannedRun(baseline, run.condition, run.seed) for run in runs}
    rule = (
        f"{TARGET_FRACTION:g} of the mean final top-1 of {plan.reference} under the same condition"
    )
    if plan.target is not None:
        rule = f"top-1 of {plan.target:g}, as given"
    trials = list(_trial_rows(plan, entries.values(), conditions, outputs))
    return {
        "runs": [
            _run_row(plan, run, outputs, targets[run.condition], baselines[run]) for run in runs
        ],
        "target": {"given": plan.target, "rule": rule, "top1": targets},
        "reference": plan.reference,
        "conditions": conditions,
        "seeds": sorted({run.seed for run in runs}),
        "entries": [entry.to_dict() for entry in entries.values()],
        "grid": {
            "values": list(plan.lr_grid),
            "tune": plan.tune,
            "seed": plan.tuning_seed,
            "tried": trials,
        },
        "yardstick": [
            _run_row(plan, run, outputs, None, None) for run in dict.fromkeys(baselines.values())
        ],
        "settings": plan.shared.model_dump(mode="json"),
        "environment": environment(),
        "command": plan.command,
    }


def _target_accuracy(
    plan: ComparisonPlan, condition: str, runs: Iterable[PlannedRun], outputs: RunOutputCache
) -> float | None:
    if plan.target is not None:
        return plan.target
    references = [
        run for run in runs if run.condition == condition and run.entry.label == plan.reference
    ]
    top1 = finite_mean(outputs.read(run).summarize()["final_top1"] for run in references)
    return None if top1 is None else TARGET_FRACTION * top1


def _run_row(
    plan: ComparisonPlan,
    run: PlannedRun,
    outputs: RunOutputCache,
    target: float | None,
    baseline: PlannedRun | None,
) -> dict[str, Any]:
    output = outputs.read(run)
    stats = output.summarize()
    if plan.is_tuned(run.entry) and run.lr is None:
        stats |= {
            "status": "missing",
            "error": "no learning rate of the grid was chosen: see the grid",
        }
    rate = stats["steps_per_s"]
    baseline_rate = baseline and outputs.read(baseline).summarize()["steps_per_s"]
    return {
        "algorithm": run.entry.label,
        "condition": run.condition,
        "seed": run.seed,
        "lr": run.lr if run.lr is not None else run.entry.overrides.get("lr", plan.shared.lr),
        **stats,
        "retention": rate / baseline_rate if rate and baseline_rate else None,
        **cost_to_target(output.metrics, target if stats["status"] == "finished" else None),
        "folder": run.folder.as_posix(),
    }


def _trial_rows(
    plan: ComparisonPlan,
    entries: Iterable[ComparisonEntry],
    conditions: Sequence[str],
    outputs: RunOutputCache,
) -> Iterator[dict[str, Any]]:
    """Yields the result of every run of the learning-rate grid search that has been started."""
    for condition, entry in product(conditions, filter(plan.is_tuned, entries)):
        chosen = plan.chosen_lr(entry, condition)
        for trial in plan.lr_trials(entry, condition):
            if (stats := outputs.read(trial).summarize())["status"] != "missing":
                yield {
                    "algorithm": entry.label,
                    "condition": condition,
                    "lr": trial.lr,
                    **{key: stats[key] for key in ("status", "final_loss", "final_top1", "error")},
                    "chosen": trial.lr == chosen,
                    "at_edge": chosen is not None
                    and trial.lr == chosen
                    and is_at_edge(chosen, plan.lr_grid),
                    "virtual": trial.is_virtual,
                    "folder": trial.folder.as_posix(),
                }
