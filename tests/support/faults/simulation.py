"""Runs `lasgd.attach` on a cluster in virtual time, injects the faults of a schedule, and checks
the invariants.

Everything from the training script down to the collectives of the ZeroMQ transport and the services
of the lighthouse is the library's own code. Only the sockets (network.py), the threads and clocks
(virtual_modules.py) and the launchers (this module) are simulated.
"""

import contextlib
import functools
import logging
import os
import random
import tempfile
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch

import lasgd
import simulated_device
from faults.invariants import Event, History, Outcome, Violation, WarningRecorder
from faults.network import Network, VirtualMessenger, VirtualStoreClient, VirtualStoreServer
from faults.schedule import NETWORK_KINDS, Fault, Schedule
from faults.scheduler import Process, Scheduler, Task
from faults.virtual_modules import replaced_globals, virtual_modules
from faults.workload import LIBRARY_CONSTANTS, MAX_PROCESSES, checkpoint_samples, train
from lasgd.elastic.lighthouse.membership_messages import allocate_rank
from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.errors import LasgdError, PeerError
from lasgd.launcher.elastic.hosting import RECOVERY_S

ADDRESS = "10.0.0.1:29600"
LOG_INTERVAL_S = 10.0
"""Replaces the interval of the progress file, which would take a third of the time."""
ROUND_COMPUTE_S = 0.04
"""The processor time of a round, at most. Without it, a rank alone could complete any number of
them at once."""
MAX_RUN_S = 400.0
"""Every process must have ended after this long."""


def simulate(schedule: Schedule) -> Outcome:
    """Runs one schedule. The same schedule always has the same outcome."""
    with tempfile.TemporaryDirectory(prefix="lasgd-faults-") as folder:
        cluster = VirtualCluster(schedule, Path(folder))
        with cluster.installed():
            cluster.run()
    return Outcome(schedule, cluster.history.events, cluster.violation)


class VirtualCluster:
    """Starts and disturbs the processes of a run, like the launchers and the faults of a real
    cluster.
    """

    def __init__(self, schedule: Schedule, folder: Path):
        self.history = History(schedule)
        self.violation: Violation | None = None
        self._schedule, self._folder = schedule, folder
        self._scheduler = Scheduler(schedule.seed, schedule.preemption_rate)
        self._scheduler.on_thread_error = self._on_thread_error
        self._network = Network(self._scheduler, schedule.latency_s, schedule.bytes_per_s)
        self._random = random.Random(f"cluster {schedule.seed}")
        self._numbers: dict[Process, int] = {}  # of all ranks that were ever started
        self._averagings: dict[Process, lasgd.Averaging] = {}
        # by machine; that of machine 0 hosts the lighthouse
        self._launchers: dict[int, Process] = {}
        self._service: MembershipService | None = None
        self._full_disks: Counter[int] = Counter()
        self._crashes: Counter[int] = Counter()
        self._living = self._pending = 0  # ranks, and actions that are scheduled
        self._has_seen_end = False

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Context manager in which the library runs on this cluster."""
        network, handler = self._network, WarningRecorder(self._record_warning)
        replacements = virtual_modules(
            self._scheduler, lambda machine: self._full_disks[machine] > 0
        ) | {
            "create_messenger": lambda address, secret: VirtualMessenger(network),
            "StoreClient": functools.partial(VirtualStoreClient, network),
            **LIBRARY_CONSTANTS,
            "MAX_STEPS_ALONE": self._schedule.max_steps_alone,
            "LOG_INTERVAL_S": LOG_INTERVAL_S,
        }
        logger = logging.getLogger("lasgd")
        with (
            replaced_globals(replacements),
            mock.patch.dict(os.environ, LASGD_SECRET="the secret of a simulated run"),
            mock.patch.multiple(logger, handlers=[handler], propagate=False),
            mock.patch.object(simulated_device.settings, "now_s", lambda: self._scheduler.now_s),
            warnings.catch_warnings(action="ignore"),
            _seeded_generators(),
        ):
            try:
                yield
            finally:
                for process in [*self._numbers, *self._launchers.values()]:
                    self._scheduler.kill(process)

    def run(self) -> None:
        """Runs until all processes have ended.

        If none has finished, repeats all commands to finish the run.
        """
        self._start_all_machines()
        for fault in self._schedule.faults:
            if not fault.after_end:
                self._later(fault.at_s, functools.partial(self._inject, fault))
        self._wait_all_ended()
        if self.violation is None and not self._is_run_over:
            self._record(None, "repeat")
            self._has_seen_end = True
            for machine in self._launchers:
                self._kill_machine(machine)
            self._start_all_machines()
            self._wait_all_ended()
        if self.violation is None and not self._is_run_over:
            self.violation = Violation("every end is truthful", "the run cannot be finished")

    def _wait_all_ended(self) -> None:
        def is_done() -> bool:
            return self.violation is not None or not (self._living or self._pending)

        if not self._scheduler.run(is_done, self._scheduler.now_s + MAX_RUN_S):
            numbers = [number for process, number in self._numbers.items() if process.is_alive]
            self.violation = Violation(
                "every process ends", f"the processes {numbers} run after {MAX_RUN_S:g} s"
            )

    @property
    def _is_run_over(self) -> bool:
        return bool(self.history.finished) or any(self._folder.glob("*/model.safetensors"))

    # The history

    def _record(self, process: Process | None, kind: str, **details: Any) -> None:
        if self.violation is not None or (process is not None and not process.is_alive):
            return
        try:
            self.history.add(
                Event(self._scheduler.now_s, self._numbers.get(process), kind, details)
            )
        except Violation as violation:
            self.violation = violation
        if details.get("has_ended") and not self._has_seen_end:
            self._has_seen_end = True
            for fault in self._schedule.faults:
                if fault.after_end:
                    self._later(fault.at_s, functools.partial(self._inject, fault))

    def _record_warning(self, message: str) -> None:
        message = message.replace(str(self._folder), "")
        self._record(self._scheduler.current.process, "warning", message=message)

    def _record_disk(self, machine: int) -> None:
        if self._schedule.workload.saves:
            self._record(
                None,
                "disk",
                machine=machine,
                samples=checkpoint_samples(self._folder / str(machine)),
            )

    def _on_thread_error(self, task: Task, error: BaseException) -> None:
        self._record(task.process, "crashed", thread=task.name, error=repr(error))

    def _later(self, delay_s: float, action: Callable[[], None]) -> None:
        def run() -> None:
            self._pending -= 1
            action()

        self._pending += 1
        self._scheduler.call_later(delay_s, run)

    # Launchers

    def _start_all_machines(self) -> None:
        machines = len(self._schedule.ranks)
        for machine in range(machines):
            self._start_machine(machine, waits_for=machines)

    def _start_machine(self, machine: int, waits_for: int = 1) -> None:
        if self._is_run_over:
            return
        self._record_disk(machine)
        ranks = self._schedule.ranks_on(machine)
        environment = {
            "LASGD_LIGHTHOUSE": ADDRESS,
            "LASGD_MACHINE": f"{self._random.getrandbits(64):016x}/{ranks}",
        }
        launcher = self._launchers[machine] = Process("launcher", machine, environment)
        if machine == 0:
            is_new, clock = self._service is None, lambda: self._scheduler.now_s
            self._service = MembershipService(
                now_s=clock, is_new=is_new, machines=waits_for, recovery_s=RECOVERY_S
            )
            VirtualStoreServer(self._network, launcher, self._service)
        for _ in range(ranks):
            self._start_rank(launcher)

    def _start_rank(self, launcher: Process) -> None:
        if not launcher.is_alive or len(self._numbers) == MAX_PROCESSES:
            return
        process = Process("rank", launcher.machine, dict(launcher.environment))
        self._numbers[process] = len(self._numbers)
        self._living += 1
        self._record(process, "started", machine=process.machine)
        self._scheduler.spawn(process, "main", functools.partial(self._run_rank, process))

    def _run_rank(self, process: Process) -> None:
        schedule, record = self._schedule, functools.partial(self._record, process)

        def compute() -> None:
            self._scheduler.block(
                schedule.step_s_on(process.machine) * self._random.uniform(0.9, 1.1)
            )

        def on_attached(averaging: lasgd.Averaging) -> None:
            self._averagings[process] = averaging
            averaging.runtime.on_record(on_interval)

        def on_interval(kind: str, begin_s: float, end_s: float) -> None:
            if kind == "round":
                self._scheduler.block(ROUND_COMPUTE_S * self._random.random())

        try:
            rank = allocate_rank(
                VirtualStoreClient(self._network, ADDRESS, None), should_retry=lambda: True
            )
        except PeerError as error:
            record("failed", error="PeerError", message=str(error))
        else:
            process.environment["LASGD_RANK"] = str(rank)
            self._scheduler.block(self._random.uniform(0.1, 1.0))  # Python starts
            folder = self._folder / str(process.machine)
            with contextlib.suppress(LasgdError):  # which the script has recorded
                train(
                    schedule.workload, self._numbers[process], folder, record, compute, on_attached
                )
        self._later(0.0, functools.partial(self._end_rank, process))

    def _end_rank(self, process: Process, is_silent: bool = False) -> None:
        if not process.is_alive:
            return
        self._scheduler.kill(process)
        self._network.disconnect(process, is_silent)
        self._living -= 1
        if self._service.has_ended and not self._ranks_on([0]):
            self._scheduler.call_later(
                1.0, functools.partial(self._stop_lighthouse, self._launchers[0])
            )

    def _stop_lighthouse(self, launcher: Process) -> None:
        """The first machine's command exits once the members on all other machines have."""
        if not launcher.is_alive:
            return
        if self._service.present or launcher.freezes:
            self._scheduler.call_later(1.0, functools.partial(self._stop_lighthouse, launcher))
            return
        self._record(None, "fault", fault="the lighthouse exits", disrupts=True)
        self._scheduler.kill(launcher)
        self._network.disconnect(launcher)

    def _ranks_on(self, machines: list[int] | tuple[int, ...]) -> list[Process]:
        return [
            process for process in self._numbers if process.is_alive and process.machine in machines
        ]

    def _kill_machine(self, machine: int) -> None:
        for process in self._ranks_on([machine]):
            self._record(process, "killed")
            self._end_rank(process, is_silent=True)
        if machine in self._launchers:
            self._scheduler.kill(self._launchers[machine])
            self._network.disconnect(self._launchers[machine], is_silent=True)

    # Faults

    def _inject(self, fault: Fault) -> None:
        disrupts = fault.disrupts
        self._record(None, "fault", fault=str(fault), disrupts=disrupts)
        kind = "cut" if fault.kind in NETWORK_KINDS else fault.kind.replace(" ", "_")
        undo = getattr(self, f"_{kind}")(fault)

        def repair() -> None:
            undo()
            self._record(None, "repair", fault=str(fault), disrupts=disrupts)

        if undo is not None:
            self._later(fault.duration_s, repair)

    def _kill(self, fault: Fault) -> None:
        if ranks := self._ranks_on(fault.machines):
            process = self._random.choice(ranks)
            self._record(process, "killed")
            self._end_rank(process)
            rank = self.history.ranks.get(self._numbers[process])  # scripts.py keeps no history
            if rank is not None and not rank.is_asked_to_leave:
                self._later(
                    0.5, functools.partial(self._start_rank, self._launchers[process.machine])
                )

    def _crash(self, fault: Fault) -> Callable[[], None]:
        machines = [machine for machine in fault.machines if machine in self._launchers]
        self._crashes.update(machines)
        for machine in machines:
            self._kill_machine(machine)

        def restart() -> None:
            self._crashes.subtract(machines)
            for machine in machines:
                if not self._crashes[machine]:
                    self._start_machine(machine)

        return restart

    def _freeze(self, fault: Fault) -> Callable[[], None]:
        launchers = [
            self._launchers[machine] for machine in fault.machines if machine in self._launchers
        ]
        return self._freeze_processes([*launchers, *self._ranks_on(fault.machines)])

    def _freeze_ranks(self, fault: Fault) -> Callable[[], None]:
        return self._freeze_processes(self._ranks_on(fault.machines))

    def _freeze_processes(self, processes: list[Process]) -> Callable[[], None]:
        def apply(change: Callable[[Process], None]) -> None:
            for process in processes:
                change(process)
            self._network.refresh()

        apply(self._scheduler.freeze)
        return functools.partial(apply, self._scheduler.thaw)

    def _cut(self, fault: Fault) -> Callable[[], None]:
        links = fault.cut_links(self._schedule.all_machines)
        self._network.cut(links)
        return functools.partial(self._network.heal, links)

    def _join(self, fault: Fault) -> None:
        self._start_machine(fault.machines[0])

    def _leave(self, fault: Fault) -> None:
        for process in self._ranks_on(fault.machines):
            if process in self._averagings:
                self._record(process, "sigterm")
                self._scheduler.spawn(process, "signal handler", self._averagings[process].leave)

    def _full_disk(self, fault: Fault) -> Callable[[], None]:
        def apply(change: Callable[[tuple[int, ...]], None]) -> None:
            change(fault.machines)
            for machine in fault.machines:
                self._record_disk(machine)

        apply(self._full_disks.update)
        return functools.partial(apply, self._full_disks.subtract)


@contextlib.contextmanager
def _seeded_generators() -> Iterator[None]:
    """Context manager that seeds the global generators, which all virtual processes share, and
    restores them.
    """
    python_state, numpy_state = random.getstate(), np.random.get_state()
    with torch.random.fork_rng(devices=[]):
        random.seed(0)
        np.random.seed(0)
        torch.manual_seed(0)
        try:
            yield
        finally:
            random.setstate(python_state)
            np.random.set_state(numpy_state)
