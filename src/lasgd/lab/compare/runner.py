"""Runs a comparison: starts one child process after another, and writes results.json after each.

A run that fails does not end the comparison. When the comparison is started again, it repeats the runs that have failed
or were interrupted, and no finished one. A learning rate whose run failed counts as tried and is not chosen.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lasgd.errors import ConfigurationError, LasgdError
from lasgd.lab.compare import entry as entries
from lasgd.lab.compare.figures import ENDED, LOG, read_run_output
from lasgd.lab.compare.plan import FILE, ComparisonPlan, PlannedRun, resume_plan, store
from lasgd.lab.compare.progress import ComparisonProgress
from lasgd.lab.compare.results import FILE as RESULTS
from lasgd.lab.compare.results import RunOutputCache, best, results, trials
from lasgd.processes.child import InterruptCounter, last_line, run_child
from lasgd.run_folder.lock import lock_folder
from lasgd.run_folder.records import write_json_atomically


@dataclass(frozen=True)
class ComparisonResult:
    """The result of a comparison."""

    results: dict[str, Any]
    """The object in results.json."""
    interrupted: bool

    @property
    def failed(self) -> list[dict[str, Any]]:
        """The runs that have not finished."""
        return [run for run in self.results["runs"] if run["status"] != "finished"]


class ComparisonRunner:
    """One call of a comparison in the folder `out`, which goes on with the runs of earlier calls if there are any.

    Raises ConfigurationError where `out` cannot be used or holds a comparison with other settings.
    """

    def __init__(
        self, plan: ComparisonPlan, out: Path, progress: ComparisonProgress, run_limit_s: float | None = None
    ) -> None:
        prepare(out)
        self.plan = resume_plan(plan, out)
        self.out, self.progress, self.run_limit_s = out, progress, run_limit_s
        self.folders = RunOutputCache(out)
        self.interrupts = InterruptCounter()
        self._started: set[PlannedRun] = set()

    def run(self) -> ComparisonResult:
        """Does all runs that have not finished. Raises LasgdError where files cannot be written."""
        with lock_folder(self.out) as claim, self.interrupts.install(), self.progress:
            store(self.plan, self.out)
            self._write()
            self.progress.before(len(self._planned()) - len(self._left()))
            for cell in self._cells():
                if self.interrupts.count:
                    break
                self.progress.plan(self._left())
                self._run(cell, claim)
                self.progress.finished(self._write())
            return ComparisonResult(self._write(), bool(self.interrupts.count))

    def _cells(self) -> Iterator[PlannedRun]:
        """The runs that are left, in order. Learning rates are chosen as soon as their trials are over."""
        for number, seed in enumerate(self.plan.seeds):
            for condition in self.plan.conditions:
                if number == 0:
                    yield from filter(self._is_left, self.plan.tries(condition))
                    self._choose(condition)
                for cell in self.plan.cells(seed, condition):
                    if self._is_left(cell) and not (cell.lr is None and self.plan.is_tuned(cell.entry)):
                        yield cell

    def _is_left(self, cell: PlannedRun) -> bool:
        return cell not in self._started and self.folders.read(cell).status != "finished"

    def _planned(self) -> list[PlannedRun]:
        """All runs of this call. Where a learning rate has still to be chosen, the run's `lr` is None."""
        planned: dict[PlannedRun, None] = {}
        for condition in self.plan.conditions:
            tries = dict.fromkeys(self.plan.tries(condition))
            is_tried = {cell.entry for cell in tries if not cell.is_virtual and self.plan.is_tuned(cell.entry)}
            planned |= tries
            for seed in self.plan.seeds:
                for cell in self.plan.cells(seed, condition):
                    # After real trials the first seed's run is there already: the trial with the chosen learning rate.
                    if not (cell.lr is None and seed == self.plan.tuning_seed and cell.entry in is_tried):
                        planned[cell] = None
        return list(planned)

    def _left(self) -> list[PlannedRun]:
        return list(filter(self._is_left, self._planned()))

    def _choose(self, condition: str) -> None:
        """Chooses the learning rates under one condition from the trials."""
        if self.interrupts.count:
            return
        for entry in sorted(self.plan.entries, key=lambda entry: entry.tuned_as is not None):
            if self.plan.is_tuned(entry) and self.plan.lr_of(entry, condition) is None:
                lr = self.plan.borrowed_lr(entry, condition)
                if lr is None:
                    lr = best(trials(self.plan, entry, condition, self.folders))
                if lr is None:
                    self.progress.say(f"{entry.label}, {condition}: all runs of the learning-rate grid failed")
                else:
                    self.plan = self.plan.with_choice(condition, entry.label, lr)
                    store(self.plan, self.out)
                    self.progress.say(f"{entry.label}, {condition}: learning rate {lr:g}")

    def _run(self, cell: PlannedRun, claim: int) -> None:
        """Runs one cell. Its process inherits `claim`: as long as it lives, no other comparison can use the folder."""
        self._started.add(cell)
        folder = self.out / cell.folder
        if folder.exists():
            shutil.rmtree(folder)  # an earlier attempt did not finish
        (folder / LOG).parent.mkdir(parents=True)
        settings = cell.entry.settings(self.plan.shared, cell.condition, cell.seed, cell.lr)
        if cell.is_virtual:  # only its final loss is needed
            settings = settings.model_copy(update={"evaluations": 1})
        command = entries.simulate if cell.is_virtual else cell.entry.command
        begin_s = time.monotonic()
        self.progress.begin(cell, lambda: last_line(folder / LOG))
        reason, code = None, None
        try:
            argv, limit_s = command(settings, folder), self.run_limit_s
            code = run_child(
                argv, folder / LOG, self.interrupts, watch=self.progress.tick, keep_open=(claim,), limit_s=limit_s
            )
            if limit_s is not None and time.monotonic() - begin_s > limit_s and code != 0:
                reason = f"stopped after --run-limit-s {limit_s:g}"
        except LasgdError as error:
            reason = str(error)
        took_s = time.monotonic() - begin_s
        (folder / LOG).parent.mkdir(parents=True, exist_ok=True)
        write_json_atomically(folder / ENDED, {"code": code, "took_s": took_s, "reason": reason})
        self.progress.end(cell, read_run_output(folder))

    def _write(self) -> dict[str, Any]:
        found = results(self.plan, self.folders)
        write_json_atomically(self.out / RESULTS, found)
        return found


def prepare(out: Path) -> None:
    """Creates the folder `out`. Raises ConfigurationError where it holds other files or cannot be used."""
    try:
        if out.is_dir() and not (out / FILE).exists() and any(out.iterdir()):
            raise ConfigurationError(
                f"--out: {out} is not empty and holds no comparison that could be continued. Name another folder."
            )
        out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigurationError(f"--out: {out} cannot be used as a folder: {error.strerror or error}.") from error
