"""Runs any training script in virtual time, with the real `attach` and real rounds."""

import functools
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from faults.network import VirtualStoreClient
from faults.schedule import Fault, Schedule
from faults.scheduler import Process
from faults.simulation import ADDRESS, VirtualCluster
from faults.workload import Workload
from lasgd.elastic.lighthouse.membership_messages import allocate_rank


@dataclass(frozen=True)
class Machine:
    """What a script knows of the virtual machine on which it runs."""

    index: int
    folder: Path
    compute: Callable[..., None]
    """`compute(steps=1)` takes the time of this many local steps. Scripts call it before
    `optimizer.step()`."""


@dataclass
class ScriptResults:
    """The values that the scripts have returned, by machine, and the warnings that the library has
    logged.
    """

    values: dict[int, Any] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)


def run_script(
    script: Callable[[Machine], Any],
    step_s: Sequence[float] = (0.4, 0.4),
    *,
    faults: Sequence[Fault] = (),
    seed: int = 0,
    bytes_per_s: float = 1e9,
    limit_s: float = 10_000.0,
) -> ScriptResults:
    """Runs `script` as one rank on each of `len(step_s)` machines.

    Raises the first exception of any of them.

    The `faults` may be freezes, partitions, joins and crashes of machines.

    All scripts share the global random generators, so they should use generators of their own.
    """
    ranks, workload = (1,) * len(step_s), Workload(saves=False)
    schedule = Schedule(
        ranks, tuple(faults), workload, tuple(step_s), seed, bytes_per_s=bytes_per_s
    )
    # A rank that a fault has killed leaves its files open, and Windows cannot delete those.
    with tempfile.TemporaryDirectory(prefix="lasgd-script-", ignore_cleanup_errors=True) as folder:
        cluster = _ScriptCluster(schedule, Path(folder), script)
        with cluster.installed():
            return cluster.run_scripts(limit_s)


class _ScriptCluster(VirtualCluster):
    def __init__(self, schedule: Schedule, folder: Path, script: Callable[[Machine], Any]):
        super().__init__(schedule, folder)
        self._script, self._results = script, ScriptResults()
        self._errors: list[BaseException] = []

    def run_scripts(self, limit_s: float) -> ScriptResults:
        self._start_all_machines()
        for fault in self._schedule.faults:
            self._later(fault.at_s, functools.partial(self._inject, fault))
        has_ended = self._scheduler.run(
            lambda: bool(self._errors) or not (self._living or self._pending), limit_s
        )
        if self._errors:
            raise self._errors[0]
        if not has_ended:
            raise TimeoutError(f"the scripts still run after {limit_s:g} virtual seconds")
        return self._results

    @property
    def _is_run_over(self) -> bool:
        return bool(self._results.values)  # a machine that restarts now would begin another run

    def _record(self, process: Process | None, kind: str, **details: Any) -> None:
        if kind == "warning":
            self._results.warnings.append(details["message"])
        elif kind == "crashed":
            self._errors.append(RuntimeError(str(details)))

    def _run_rank(self, process: Process) -> None:
        step_s = self._schedule.step_s_on(process.machine)

        def compute(steps: float = 1) -> None:
            self._scheduler.block(steps * step_s * self._random.uniform(0.9, 1.1))

        rank = allocate_rank(
            VirtualStoreClient(self._network, ADDRESS, None), should_retry=lambda: True
        )
        process.environment["LASGD_RANK"] = str(rank)
        try:
            machine = Machine(process.machine, self._folder / str(process.machine), compute)
            self._results.values[process.machine] = self._script(machine)
        except Exception as error:
            self._errors.append(error)
        self._later(0.0, functools.partial(self._end_rank, process))
