"""Executes the runs of a comparison as child processes, one at a time, and writes results.json.

A failed run does not stop the comparison. Starting the comparison again repeats only failed and
interrupted runs.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lasgd.lab.compare.child_run import last_line, run_child
from lasgd.lab.compare.plan import (
    PLAN_FILE,
    ComparisonPlan,
    PlannedRun,
    resume_plan,
    save_plan,
    simulate_command,
)
from lasgd.lab.compare.progress import ComparisonProgress
from lasgd.lab.compare.results import (
    EXIT_FILE,
    LOG_FILE,
    RESULTS_FILE,
    RunOutputCache,
    best_lr,
    compute_results,
)
from lasgd.library.common.errors import ConfigurationError, LasgdError
from lasgd.library.common.signals import InterruptCounter
from lasgd.library.run_folder.lock import lock_folder
from lasgd.library.run_folder.records import write_json_atomically


@dataclass(frozen=True)
class ComparisonResult:
    """The content of a comparison's results.json, and whether the user interrupted it."""

    results: dict[str, Any]
    interrupted: bool

    @property
    def failed(self) -> list[dict[str, Any]]:
        """The rows of results.json for the runs that did not finish."""
        return [run for run in self.results["runs"] if run["status"] != "finished"]


class ComparisonRunner:
    """Executes a comparison plan in the folder `out`, resuming an earlier comparison there.

    Raises ConfigurationError if `out` cannot be used or holds a comparison with other settings.
    """

    def __init__(self, plan: ComparisonPlan, out: Path, progress: ComparisonProgress) -> None:
        prepare_output_folder(out)
        self.plan = resume_plan(plan, out)
        self.out = out
        self.progress = progress
        self.outputs = RunOutputCache(out)
        self.interrupts = InterruptCounter()
        self._started: set[PlannedRun] = set()

    def run(self) -> ComparisonResult:
        """Executes all runs of the plan that have not finished yet.

        Raises LasgdError if files cannot be written.
        """
        with lock_folder(self.out) as lock_fd, self.interrupts.install(), self.progress:
            save_plan(self.plan, self.out)
            self._write_results()
            self.progress.set_completed(len(self._all_runs()) - len(self._remaining_runs()))
            for run in self._schedule():
                if self.interrupts.count:
                    break
                self.progress.set_remaining(self._remaining_runs())
                self._execute(run, lock_fd)
                self.progress.show_results(self._write_results()["runs"])
            return ComparisonResult(self._write_results(), bool(self.interrupts.count))

    def _schedule(self) -> Iterator[PlannedRun]:
        """Yields the remaining runs in order, and chooses learning rates once trials have ended."""
        for index, seed in enumerate(self.plan.seeds):
            for condition in self.plan.conditions:
                if index == 0:
                    yield from filter(self._is_remaining, self.plan.tuning_runs(condition))
                    self._choose_lrs(condition)
                for run in self.plan.runs(seed, condition):
                    # If all of an entry's trials failed, it has no learning rate to run with.
                    lacks_lr = run.lr is None and self.plan.is_tuned(run.entry)
                    if self._is_remaining(run) and not lacks_lr:
                        yield run

    def _is_remaining(self, run: PlannedRun) -> bool:
        return run not in self._started and self.outputs.read(run).status != "finished"

    def _all_runs(self) -> list[PlannedRun]:
        """Returns all runs of this invocation.

        `lr` is None in runs whose learning rate is still to be tuned.
        """
        runs: dict[PlannedRun, None] = {}
        for condition in self.plan.conditions:
            tuning_runs = dict.fromkeys(self.plan.tuning_runs(condition))
            tuned_in_real_runs = {
                run.entry
                for run in tuning_runs
                if not run.is_virtual and self.plan.is_tuned(run.entry)
            }
            runs |= tuning_runs
            for seed in self.plan.seeds:
                for run in self.plan.runs(seed, condition):
                    # The best real trial doubles as the run of the tuning seed.
                    is_trial = seed == self.plan.tuning_seed and run.entry in tuned_in_real_runs
                    if run.lr is not None or not is_trial:
                        runs[run] = None
        return list(runs)

    def _remaining_runs(self) -> list[PlannedRun]:
        return list(filter(self._is_remaining, self._all_runs()))

    def _choose_lrs(self, condition: str) -> None:
        """Chooses and saves each entry's learning rate under one condition."""
        if self.interrupts.count:
            return
        # Entries that reuse another entry's rate come last, when that rate is known.
        for entry in sorted(self.plan.entries, key=lambda entry: entry.tuned_as is not None):
            if not self.plan.is_tuned(entry) or self.plan.chosen_lr(entry, condition) is not None:
                continue
            name = f"{entry.label}, {condition}"
            lr = self.plan.inherited_lr(entry, condition)
            if not lr:
                lr = best_lr(self.plan.lr_trials(entry, condition), self.outputs)
            if lr is None:
                self.progress.log(f"{name}: all runs of the learning-rate grid failed")
                continue
            self.plan = self.plan.with_chosen_lr(condition, entry.label, lr)
            save_plan(self.plan, self.out)
            self.progress.log(f"{name}: learning rate {lr:g}")

    def _execute(self, run: PlannedRun, lock_fd: int) -> None:
        """Executes one run.

        Its process inherits `lock_fd`, so the folder stays locked for as long as it lives.
        """
        self._started.add(run)
        folder = self.out / run.folder
        if folder.exists():
            shutil.rmtree(folder)  # an earlier attempt did not finish
        (folder / LOG_FILE).parent.mkdir(parents=True)
        settings = run.entry.settings(self.plan.shared, run.condition, run.seed, run.lr)
        command = run.entry.command
        if run.is_virtual:
            command = simulate_command
            settings = settings.model_copy(update={"evaluations": 1})  # only the final loss counts
        start_s = time.perf_counter()
        self.progress.start_run(run, lambda: last_line(folder / LOG_FILE))
        reason = None
        code = None
        try:
            argv = command(settings, folder)
            code = run_child(
                argv,
                folder / LOG_FILE,
                self.interrupts,
                watch=self.progress.tick,
                keep_open=(lock_fd,),
            )
        except LasgdError as error:
            reason = str(error)
        took_s = time.perf_counter() - start_s
        (folder / LOG_FILE).parent.mkdir(parents=True, exist_ok=True)
        write_json_atomically(
            folder / EXIT_FILE, {"code": code, "took_s": took_s, "reason": reason}
        )
        self.progress.end_run(run, self.outputs.read(run))

    def _write_results(self) -> dict[str, Any]:
        results = compute_results(self.plan, self.outputs)
        write_json_atomically(self.out / RESULTS_FILE, results)
        return results


def prepare_output_folder(out: Path) -> None:
    """Creates the output folder of a comparison.

    Raises ConfigurationError if it has unrelated files or is unusable.
    """
    try:
        if out.is_dir() and not (out / PLAN_FILE).exists() and any(out.iterdir()):
            raise ConfigurationError(
                f"--out: {out} is not empty and holds no comparison that could be continued. Name "
                "another folder."
            )
        out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigurationError(
            f"--out: {out} cannot be used as a folder: {error.strerror or error}."
        ) from error
