"""Computes results.json: the figures of all runs of a comparison, read anew from their folders after each run."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

from lasgd.lab.compare.entry import ComparisonEntry, yardstick
from lasgd.lab.compare.figures import RunOutput, figures, mean, read_run_output, to_target
from lasgd.lab.compare.plan import TARGET_FRACTION, ComparisonPlan, PlannedRun
from lasgd.run_folder.records import environment

FILE = "results.json"


class RunOutputCache:
    """Reads the run folders of a comparison, and those of finished runs only once."""

    def __init__(self, out: Path) -> None:
        self._out = out
        self._finished: dict[Path, RunOutput] = {}

    def read(self, cell: PlannedRun) -> RunOutput:
        """The present content of the cell's run folder."""
        if cell.folder not in self._finished:
            found = read_run_output(self._out / cell.folder)
            if found.status != "finished":
                return found
            self._finished[cell.folder] = found
        return self._finished[cell.folder]


@dataclass(frozen=True)
class LearningRateTrial:
    """A run that tries a learning rate of the grid, and its folder."""

    cell: PlannedRun
    found: RunOutput

    @property
    def loss(self) -> float:
        """The final loss; infinite where the run did not finish or ended with NaN."""
        final = (self.found.run or {}).get("final") or {}
        loss = final.get("loss") if self.found.status == "finished" else None
        return math.inf if loss is None or math.isnan(loss) else loss


def best(trials: Sequence[LearningRateTrial]) -> float | None:
    """The learning rate with the lowest final loss, the smaller one if two are equal; None where all runs failed."""
    usable = [(trial.loss, trial.cell.lr) for trial in trials if trial.loss < math.inf and trial.cell.lr is not None]
    return min(usable)[1] if usable else None


def is_at_edge(lr: float, grid: Sequence[float]) -> bool:
    """Whether `lr` is the smallest or largest value of the grid, so that a better one may lie outside."""
    return len(grid) > 1 and lr in (min(grid), max(grid))


def results(plan: ComparisonPlan, folders: RunOutputCache) -> dict[str, Any]:
    """The object in results.json."""
    entries = _entries(plan)
    found = {cell: folders.read(cell) for cell in dict.fromkeys(_cells(plan, entries))}
    conditions = list(dict.fromkeys(cell.condition for cell in found))
    targets = {condition: _target(plan, condition, found) for condition in conditions}
    own = next((entry for entry in entries.values() if entry.is_yardstick), yardstick())
    yardsticks = {
        cell: folders.read(cell) for cell in dict.fromkeys(PlannedRun(own, c.condition, c.seed) for c in found)
    }
    run_state = {(cell.condition, cell.seed): figures(folder)["steps_per_s"] for cell, folder in yardsticks.items()}
    return {
        "runs": [
            _run(plan, cell, folder, targets[cell.condition], run_state[cell.condition, cell.seed])
            for cell, folder in found.items()
        ],
        "target": {"given": plan.target, "rule": _rule(plan), "top1": targets},
        "reference": plan.reference,
        "conditions": conditions,
        "seeds": sorted({cell.seed for cell in found}),
        "entries": [entry.described() for entry in entries.values()],
        "grid": {
            "values": list(plan.lr_grid),
            "tune": plan.tune,
            "seed": plan.tuning_seed,
            "tried": list(_grid(plan, entries, conditions, folders)),
        },
        "yardstick": [_run(plan, cell, folder, None, None) for cell, folder in yardsticks.items()],
        "settings": plan.shared.model_dump(mode="json"),
        "environment": environment(),
        "command": plan.command,
    }


def _entries(plan: ComparisonPlan) -> dict[str, ComparisonEntry]:
    """The entries of all calls by label, in the order in which they were first asked for."""
    own = {entry.label: entry for entry in plan.entries}
    asked = {entry["label"]: entry for call in plan.asked for entry in call["entries"]}
    return {
        label: own.get(label) or ComparisonEntry(label, entry["algorithm"], entry["own"])
        for label, entry in asked.items()
    }


def _cells(plan: ComparisonPlan, entries: Mapping[str, ComparisonEntry]) -> Iterator[PlannedRun]:
    """Every run that any call has asked for, condition by condition."""
    for call in plan.asked:
        for condition in call["conditions"]:
            for described in call["entries"]:
                entry = entries[described["label"]]
                for seed in call["seeds"]:
                    yield PlannedRun(entry, condition, seed, lr=plan.lr_of(entry, condition))


def _rule(plan: ComparisonPlan) -> str:
    if plan.target is not None:
        return f"top-1 of {plan.target:g}, as given"
    return f"{TARGET_FRACTION:g} of the mean final top-1 of {plan.reference} under the same condition"


def _target(plan: ComparisonPlan, condition: str, found: Mapping[PlannedRun, RunOutput]) -> float | None:
    if plan.target is not None:
        return plan.target
    reached = mean(
        figures(folder)["final_top1"]
        for cell, folder in found.items()
        if cell.condition == condition and cell.entry.label == plan.reference
    )
    return None if reached is None else TARGET_FRACTION * reached


def _run(
    plan: ComparisonPlan, cell: PlannedRun, found: RunOutput, target: float | None, run_state: float | None
) -> dict[str, Any]:
    known = figures(found)
    error = known.pop("error")
    if plan.is_tuned(cell.entry) and cell.lr is None:
        known["status"], error = "missing", "no learning rate of the grid was chosen: see the grid"
    rate = known["steps_per_s"]
    return {
        "algorithm": cell.entry.label,
        "condition": cell.condition,
        "seed": cell.seed,
        "lr": cell.lr if cell.lr is not None else cell.entry.overrides.get("lr", plan.shared.lr),
        **known,
        "retention": rate / run_state if rate and run_state else None,
        **to_target(found.metrics, target if known["status"] == "finished" else None),
        "folder": cell.folder.as_posix(),
        "error": error,
    }


def _grid(
    plan: ComparisonPlan, entries: Mapping[str, ComparisonEntry], conditions: Sequence[str], folders: RunOutputCache
) -> Iterator[dict[str, Any]]:
    """The learning rates that have been tried, with their results."""
    tuned = [entry for entry in entries.values() if plan.is_tuned(entry)]
    for condition, entry in product(conditions, tuned):
        chosen = plan.lr_of(entry, condition)
        for trial in trials(plan, entry, condition, folders):
            if trial.found.status == "missing":
                continue
            known = figures(trial.found)
            yield {
                "algorithm": entry.label,
                "condition": condition,
                "lr": trial.cell.lr,
                "status": known["status"],
                "final_loss": known["final_loss"],
                "final_top1": known["final_top1"],
                "chosen": trial.cell.lr == chosen,
                "at_edge": chosen is not None and trial.cell.lr == chosen and is_at_edge(chosen, plan.lr_grid),
                "virtual": trial.cell.is_virtual,
                "folder": trial.cell.folder.as_posix(),
                "error": known["error"],
            }


def trials(
    plan: ComparisonPlan, entry: ComparisonEntry, condition: str, folders: RunOutputCache
) -> list[LearningRateTrial]:
    """A trial for each learning rate of the grid, for one entry under one condition; some may not have run yet."""
    is_virtual = plan.tune == "virtual" and entry.can_be_simulated
    cells = [PlannedRun(entry, condition, plan.tuning_seed, lr, is_virtual) for lr in plan.lr_grid]
    return [LearningRateTrial(cell, folders.read(cell)) for cell in cells]
