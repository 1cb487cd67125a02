"""Reads the run folders of an algorithm comparison and computes the statistics in results.json."""

from __future__ import annotations

import math
import signal
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

from lasgd.lab.compare.child_run import last_line
from lasgd.lab.compare.plan import (
    BASELINE,
    TARGET_FRACTION,
    ComparisonEntry,
    ComparisonPlan,
    PlannedRun,
)
from lasgd.library.common.errors import LasgdError
from lasgd.library.common.rank_state_file import INTERRUPTED
from lasgd.library.run_folder.records import environment, read_json, read_metrics

RESULTS_FILE = "results.json"
LOG_FILE = Path("logs") / "command.log"
"""The file in a run folder that captures the output of the run's process."""
EXIT_FILE = Path("logs") / "ended.json"
"""The file in a run folder with the exit code and duration of the run's process, and the reason if
it could not be started."""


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
        """Returns this run's statistics for results.json, except those that need other runs."""
        ranks = self.record.get("ranks") or ()
        final = self.record.get("final") or {}
        outcome = {
            "steps_per_s": None,
            "final_top1": None,
            "final_loss": None,
            "wall_s": None,
            "samples": None,
            "waited_s": None,
        }
        if self.status == "finished":
            outcome = {
                "steps_per_s": self._steps_per_s(),
                "final_top1": final.get("top1"),
                "final_loss": final.get("loss"),
                "wall_s": training_time_s(self.record),
                "samples": self.record.get("samples"),
                "waited_s": finite_mean(rank["waited_s"] for rank in ranks),
            }
        return {
            "status": self.status,
            "error": self.error,
            **outcome,
            "staleness_steps": {
                "mean": finite_mean(rank["staleness_steps"]["mean"] for rank in ranks),
                "max": max((rank["staleness_steps"]["max"] or 0 for rank in ranks), default=None),
            },
            "bytes_sent": finite_mean(rank["bytes_sent"] for rank in ranks),
            "replicas_identical": self.record.get("replicas_identical"),
            "padding_overrun": self.record.get("padding_overrun"),
            "link_emulation": self.record.get("link_emulation"),
            "fragments": self.record.get("fragments"),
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
        run_s = 0.0
        if self.record.get("algorithm") != BASELINE.algorithm:
            run_s = training_time_s(self.record)
        for rank in self.record.get("ranks") or ():
            active_s = max(rank["compute_s"], run_s)
            if active_s > 0:
                total += rank["local_steps"] / active_s
        return total or None


def read_run_output(folder: Path) -> RunOutput:
    """Reads a run folder without raising.

    An unreadable folder counts as a failed run, with the reason as its error.
    """
    exit_record = _read_exit_file(folder)
    try:
        record, metrics = _read_record_and_metrics(folder)
        status = record["status"]
        error = record.get("error")
    except (LasgdError, KeyError, TypeError, OSError, UnicodeDecodeError) as read_error:
        record = {}
        metrics = []
        status, error = _explain_missing_record(folder, exit_record.get("code"), read_error)
    # A run whose process could not be started would otherwise count as interrupted.
    start_error = exit_record.get("reason")
    if start_error and status != "finished":
        status = "failed"
        error = start_error
    return RunOutput(record, metrics, status, error, exit_record.get("took_s"))


def _read_exit_file(folder: Path) -> Mapping[str, Any]:
    """Returns the content of EXIT_FILE, or an empty mapping if it is missing or invalid."""
    try:
        content = read_json(folder / EXIT_FILE)
    except LasgdError:
        return {}
    return content if isinstance(content, dict) else {}


def _read_record_and_metrics(folder: Path) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    path = folder / "run.json"
    record = read_json(path)
    if not isinstance(record, dict) or "status" not in record:
        raise LasgdError(f"{path} was not written by lasgd.")
    # With virtual time in `wall_s`, simulated and real runs are read in the same way.
    lines = read_metrics(folder / "metrics.jsonl")
    metrics = [{**line, "wall_s": training_time_s(line)} for line in lines]
    metrics.sort(key=lambda line: line["samples"])
    return record, metrics


def _explain_missing_record(
    folder: Path, exit_code: int | None, read_error: Exception
) -> tuple[str, str | None]:
    """Returns the status and the error of a run whose results cannot be read."""
    if not (folder / "logs").exists():  # the runner creates it before it starts the run
        return "missing", None
    if exit_code in (INTERRUPTED, -signal.SIGINT):
        return "interrupted", "interrupted before anything was written"
    has_record = (folder / "run.json").exists()
    if exit_code is None and not has_record:
        return "interrupted", "the comparison ended before this run did"
    detail = last_line(folder / LOG_FILE)
    if not detail:
        detail = str(read_error) if has_record else "no output"
    return "failed", f"exit code {exit_code}: {detail}"


class RunOutputCache:
    """Reads the run folders of a comparison, and caches the output of finished runs."""

    def __init__(self, out: Path) -> None:
        self._out = out
        self._outputs: dict[Path, RunOutput] = {}

    def read(self, run: PlannedRun) -> RunOutput:
        """Returns the output of a run, reading its folder again unless the run had finished."""
        if run.folder not in self._outputs or self._outputs[run.folder].status != "finished":
            self._outputs[run.folder] = read_run_output(self._out / run.folder)
        return self._outputs[run.folder]


def training_time_s(record: Mapping[str, Any]) -> float:
    """Returns the elapsed time of a run or an evaluation, in virtual time if it was simulated."""
    if record.get("virtual_s") is not None:
        return record["virtual_s"]
    return record.get("wall_s") or 0.0


def finite_mean(values: Iterable[float | None]) -> float | None:
    """Returns the mean of the finite values, or None if there are none."""
    finite = [value for value in values if value is not None and math.isfinite(value)]
    return statistics.fmean(finite) if finite else None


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


def cost_to_target(
    metrics: Sequence[Mapping[str, Any]], target: float | None
) -> dict[str, float | None]:
    """Returns the seconds and the samples that a run needed to reach `target`, or None for each."""
    if target is None:
        return {"seconds_to_target": None, "samples_to_target": None}
    return {
        "seconds_to_target": first_crossing(metrics, target, "wall_s"),
        "samples_to_target": first_crossing(metrics, target, "samples"),
    }


def best_lr(trials: Iterable[PlannedRun], outputs: RunOutputCache) -> float | None:
    """Returns the learning rate with the lowest final loss, or None if all trials failed.

    In a tie, the smaller rate wins.
    """
    usable = []
    for trial in trials:
        loss = outputs.read(trial).summarize()["final_loss"]
        if loss is not None and loss < math.inf:  # also false for NaN
            usable.append((loss, trial.lr))
    if not usable:
        return None
    _, lr = min(usable)
    return lr


def is_at_edge(lr: float, grid: Sequence[float]) -> bool:
    """Returns whether `lr` is at either end of the grid, so that the optimum may lie outside."""
    return len(grid) > 1 and lr in (min(grid), max(grid))


def compute_results(plan: ComparisonPlan, outputs: RunOutputCache) -> dict[str, Any]:
    """Returns the content of results.json, including earlier invocations in the same folder."""
    entries = _all_entries(plan)
    runs = _all_runs(plan, entries)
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


def _all_entries(plan: ComparisonPlan) -> dict[str, ComparisonEntry]:
    """Returns the entries of all invocations by label."""
    entries = {}
    for invocation in plan.invocations:
        for stored in invocation["entries"]:
            label = stored["label"]
            entries[label] = ComparisonEntry(label, stored["algorithm"], stored["own"])
    # The stored form lacks some fields, so the current entries take precedence.
    return entries | {entry.label: entry for entry in plan.entries}


def _all_runs(plan: ComparisonPlan, entries: Mapping[str, ComparisonEntry]) -> list[PlannedRun]:
    """Returns the runs of all invocations in order, without duplicates."""
    runs = []
    for invocation in plan.invocations:
        combinations = product(invocation["conditions"], invocation["entries"], invocation["seeds"])
        for condition, stored, seed in combinations:
            entry = entries[stored["label"]]
            runs.append(PlannedRun(entry, condition, seed, plan.chosen_lr(entry, condition)))
    return list(dict.fromkeys(runs))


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
    retention = None
    if baseline is not None:
        baseline_rate = outputs.read(baseline).summarize()["steps_per_s"]
        if stats["steps_per_s"] and baseline_rate:
            retention = stats["steps_per_s"] / baseline_rate
    lr = run.lr
    if lr is None:
        lr = run.entry.overrides.get("lr", plan.shared.lr)
    if stats["status"] != "finished":
        target = None  # only finished runs have a time to target
    return {
        "algorithm": run.entry.label,
        "condition": run.condition,
        "seed": run.seed,
        "lr": lr,
        **stats,
        "retention": retention,
        **cost_to_target(output.metrics, target),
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
        is_chosen_at_edge = chosen is not None and is_at_edge(chosen, plan.lr_grid)
        for trial in plan.lr_trials(entry, condition):
            stats = outputs.read(trial).summarize()
            if stats["status"] == "missing":
                continue
            yield {
                "algorithm": entry.label,
                "condition": condition,
                "lr": trial.lr,
                **{key: stats[key] for key in ("status", "final_loss", "final_top1", "error")},
                "chosen": trial.lr == chosen,
                "at_edge": trial.lr == chosen and is_chosen_at_edge,
                "virtual": trial.is_virtual,
                "folder": trial.folder.as_posix(),
            }
