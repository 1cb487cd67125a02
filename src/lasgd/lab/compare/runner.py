"""Executes the runs of a comparison as child processes, one at a time."""

from __future__ import annotations

import os
import shutil
import signal
import time
from collections.abc import Sequence
from pathlib import Path

from lasgd.errors import ConfigurationError
from lasgd.lab.compare.plan import (
    ComparisonEntry,
    ComparisonPlan,
    PlannedRun,
    RunResult,
    read_result,
)
from lasgd.lab.recipe.settings import option
from lasgd.launcher.processes.child import ChildProcess, wait_stopped
from lasgd.records.folder.lock import is_locked, lock_folder
from lasgd.records.folder.run_info import (
    is_finished,
    read_json,
    read_lines,
    read_run,
    write_json_atomically,
)
from lasgd.system.interrupts import signal_handler
from lasgd.system.output import print_line
from lasgd.system.signals import STOP_SIGNALS
from lasgd.system.timeouts import POLL_INTERVAL_S

STOP_GRACE_S = 30.0
"""How long a run gets to exit when the comparison is interrupted."""

_CHANGEABLE_SETTINGS = {"timeout_s", "start_timeout_s", "workers"}
"""Settings that do not affect the results, and may change when a comparison is continued."""


class ComparisonRunner:
    """Executes a comparison in the folder `out`, and reuses the runs that have finished there.

    A failed run does not stop the comparison.
    """

    def __init__(self, plan: ComparisonPlan, out: Path):
        self._plan = plan
        self._out = out
        self.results: list[RunResult] = []
        """One result for each entry, condition and seed that has been executed."""
        self.executed: dict[Path, RunResult] = {}
        """The results of all runs by folder, including the runs of the learning rate search."""

    def run(self) -> None:
        """Executes all runs. SIGTERM and SIGHUP raise KeyboardInterrupt, like Ctrl-C.

        Raises ConfigurationError if the folder cannot be used, or has runs with other settings.
        """
        self._prepare_folder()
        plan = self._plan
        with lock_folder(self._out), signal_handler(signal.default_int_handler, STOP_SIGNALS):
            # The entries take turns, so that a drift in the machine's speed affects them alike.
            for seed in plan.seeds:
                for condition in plan.conditions:
                    for entry in plan.entries:
                        self.results.append(self._run_tuned(entry, condition, seed))

    def _prepare_folder(self) -> None:
        path = self._out / "compare.json"
        settings = self._plan.shared.model_dump(mode="json", exclude=_CHANGEABLE_SETTINGS)
        if path.exists():
            stored = read_json(path)
            changed = [option(name) for name in settings if stored.get(name) != settings[name]]
            if changed:
                raise ConfigurationError(
                    f"--out: the runs in {self._out} have other values of {', '.join(changed)}, so "
                    f"they cannot be compared. Name another folder, or use the values in {path}."
                )
            return
        try:
            self._out.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigurationError(
                f"--out: {self._out} cannot be used as a folder: {error.strerror or error}."
            ) from error
        if any(self._out.iterdir()):
            raise ConfigurationError(
                f"--out: {self._out} is not empty and holds no comparison. Name another folder."
            )
        write_json_atomically(path, settings)

    def _run_tuned(self, entry: ComparisonEntry, condition: str, seed: int) -> RunResult:
        """Returns the result of a run with the learning rate whose trial has the lowest loss."""
        trials = [self._result(trial) for trial in self._plan.trials(entry, condition)]
        lr = None
        if trials:
            losses = [(trial.loss, trial.lr) for trial in trials if trial.loss is not None]
            if not losses:
                error = f"every learning rate has failed; the first error: {trials[0].error}"
                return RunResult(entry.label, condition, seed, None, error)
            _, lr = min(losses)
        return self._result(PlannedRun(entry, condition, seed, lr))

    def _result(self, run: PlannedRun) -> RunResult:
        if run.folder not in self.executed:
            self.executed[run.folder] = self._execute(run)
        return self.executed[run.folder]

    def _execute(self, run: PlannedRun) -> RunResult:
        folder = self._out / run.folder
        if _is_evaluated(folder):
            return read_result(run, folder)
        if is_locked(folder):
            raise ConfigurationError(f"an earlier run still uses {folder}. Wait for it to end.")
        shutil.rmtree(folder, ignore_errors=True)
        folder.parent.mkdir(parents=True, exist_ok=True)
        log = folder.with_name(f"{folder.name}.log")
        print_line(f"training {folder}")
        code = wait_command(run.command(self._plan.shared, folder), log)
        if _is_evaluated(folder):
            return read_result(run, folder)
        error = f"exit code {code}, see {log}"
        print_line(f"the run has failed: {error}")
        return RunResult(run.entry.label, run.condition, run.seed, run.lr, error)


def _is_evaluated(folder: Path) -> bool:
    """Returns whether a run has finished, and has not been interrupted in its evaluation."""
    metrics = read_lines(folder / "metrics.jsonl")
    return (
        is_finished(folder) and bool(metrics) and metrics[-1]["samples"] >= read_run(folder).samples
    )


def wait_command(argv: Sequence[str], log: Path) -> int:
    """Runs a command with its output in `log`, and returns its exit code.

    An exception, such as KeyboardInterrupt, stops the command.
    """
    environment = dict(os.environ)
    environment.pop("LASGD_INVITATION", None)  # the child must start a run of its own
    child = ChildProcess(argv, log, env=environment)
    try:
        while child.poll() is None:  # on Windows, Ctrl-C would not interrupt `wait`
            time.sleep(POLL_INTERVAL_S)
        return child.wait()
    finally:
        wait_stopped([child], signal.SIGINT, STOP_GRACE_S)
