"""A trial: a run upon which faults come, a calm one with as many samples, and a verdict on what the faults have cost.

OUT/faulty/      the run with faults
OUT/calm/        the same training without
OUT/chaos.json   the faults, the verdict, and the settings
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from lasgd.errors import LasgdError
from lasgd.lab.cluster.faults import FaultPlan
from lasgd.lab.compare.entry import train
from lasgd.lab.compare.figures import LOG, read_run_output
from lasgd.lab.compare.verdict import ChaosLimits, Check, verdict
from lasgd.processes.child import InterruptCounter, last_line, run_child
from lasgd.recipe.settings import Settings
from lasgd.run_folder.lock import lock_folder
from lasgd.run_folder.records import environment, read_json, write_json_atomically

FILE = "chaos.json"

MAX_S = 600.0
"""Seconds that a run may take beyond its budget of time: ranks have to start, and the model is evaluated."""


@dataclass(frozen=True)
class ChaosResult:
    """What came of a trial."""

    checks: list[Check]
    interrupted: bool = False

    @property
    def holds(self) -> bool:
        """Whether all checks hold."""
        return not self.interrupted and all(check.holds for check in self.checks)


def run_chaos_test(settings: Settings, bars: ChaosLimits, out: Path) -> ChaosResult:
    """Trains with the faults of `settings`, whose budget is in seconds, and then without, in the new folder `out`.

    Raises LasgdError if one of the runs fails.
    """
    assert settings.seconds is not None
    interrupts, limit_s = InterruptCounter(), settings.seconds + MAX_S
    with lock_folder(out), interrupts.install():
        run = _run(settings, out / "faulty", interrupts, limit_s)
        if run is None:
            return ChaosResult([], interrupted=True)
        as_long = settings.model_dump(exclude_unset=True) | {"samples": run["samples"], "seconds": None}
        # Without faults, more ranks may be at work, so it takes no longer.
        calm = _run(Settings.model_validate(as_long | {"faults": FaultPlan()}), out / "calm", interrupts, limit_s)
        if calm is None:
            return ChaosResult([], interrupted=True)
    trial = ChaosResult(verdict(run, out / "faulty", calm, bars, settings.world_size))
    written = {
        "holds": trial.holds,
        "checks": [asdict(check) for check in trial.checks],
        "faults": run["faults"],
        "bars": asdict(bars),
        "top1": {"faulty": run["final"]["top1"], "calm": calm["final"]["top1"]},
        "settings": settings.model_dump(mode="json"),
        "environment": environment(),
        "at": time.time(),
    }
    write_json_atomically(out / FILE, written)
    return trial


def _run(settings: Settings, folder: Path, interrupts: InterruptCounter, limit_s: float) -> Mapping[str, Any] | None:
    """The run.json of a finished run; None if it was interrupted."""
    (folder / LOG).parent.mkdir(parents=True)
    code = run_child(train(settings, folder), folder / LOG, interrupts, limit_s=limit_s)
    if interrupts.count:
        return None
    if code != 0 and not _lacks_only_faults(folder):
        raise LasgdError(f"the run in {folder} has failed: {read_run_output(folder).error or last_line(folder / LOG)}")
    return read_json(folder / "run.json")


def _lacks_only_faults(folder: Path) -> bool:
    """Whether the run has its results, and has failed because some faults did not happen: the verdict says so."""
    run = read_json(folder / "run.json") if (folder / "run.json").exists() else {}
    return bool(run.get("final")) and any(fault["happened_s"] is None for fault in run["faults"])
