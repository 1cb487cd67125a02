"""Runs a schedule with one real `lasgd run` per machine on this host, and checks the history that
the ranks write.

Faults are signals, and their times count from the first step. Beyond the invariants of the history,
the exit code of every command is checked.
"""

import contextlib
import functools
import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import psutil

from faults.invariants import Event, History, Outcome, Violation
from faults.real_process import SLOW_DOWN
from faults.schedule import Fault, Schedule
from faults.workload import STEP_SETS, checkpoint_samples

PROGRAM = "faults.real_process"
POLL_INTERVAL_S = 0.05
MAX_RUN_S = 400.0
"""Every command must have exited after this long."""
STEPS_BETWEEN_FAULTS = 25


def run_real(schedule: Schedule, folder: Path, is_sequential: bool = False) -> Outcome:
    """Runs one schedule in the empty `folder`, which keeps the output of all commands.

    With `is_sequential`, each fault follows the recovery from the previous one, whatever its time.
    Leaves no process behind.
    """
    cluster_type = SequentialCluster if is_sequential else RealCluster
    cluster, history = cluster_type(schedule, folder), History(schedule)
    try:
        has_ended = cluster.run()
    finally:
        cluster.kill_all()
    try:
        for event in cluster.read_events():
            history.add(event)
        if not has_ended:
            raise Violation("every process ends", f"some commands run after {MAX_RUN_S:g} s")
        if problem := cluster.find_untrue_exit(history):
            raise Violation("every end is truthful", problem)
    except Violation as violation:
        return Outcome(schedule, history.events, violation)
    return Outcome(schedule, history.events, None)


@dataclass(eq=False)
class _Command:
    """One `lasgd run`."""

    machine: int
    popen: subprocess.Popen
    pids: set[int] = field(default_factory=set)  # of all ranks that it has started
    was_killed: bool = False
    was_terminated: bool = False
    has_exited: bool = False

    def ranks(self) -> list[psutil.Process]:
        """Returns the ranks that exist now."""
        with contextlib.suppress(psutil.Error):
            if self.popen.poll() is None:
                children = psutil.Process(self.popen.pid).children()
                self.pids.update(child.pid for child in children)
                return children
        return []


class RealCluster:
    """Starts the commands of a run and disturbs them.

    Like an operator, it repeats one that has found no lighthouse.
    """

    def __init__(self, schedule: Schedule, folder: Path):
        self._schedule, self._folder, self._random = schedule, folder, random.Random(schedule.seed)
        self._commands: list[_Command] = []
        self._actions: list[tuple[float, Callable[[], None]]] = []
        # with the ID of the process
        self._events: list[tuple[float, int | None, str, dict[str, Any]]] = []
        self._numbers: dict[int, int] = {}  # of the ranks in the history, by the ID of the process
        self._crashes: Counter[int] = Counter()
        self._full_disks: Counter[int] = Counter()
        self._freezes: Counter[psutil.Process] = Counter()
        # the files that start the faults, by their `after_end`
        self._triggers = {"began": False, "ended": True}
        self._listed_s = 0.0
        (folder / "history").mkdir()
        step_s = [schedule.step_s_on(machine) for machine in range(schedule.all_machines)]
        settings = {
            "workload": asdict(schedule.workload),
            "step_s": step_s,
            "devices": schedule.devices,
        }
        (folder / "settings.json").write_text(json.dumps(settings))

    def run(self) -> bool:
        """Runs the schedule, and all commands again if nobody has finished.

        Returns False if one does not exit.
        """
        for _ in range(2):
            self._start(0, waits_for=len(self._schedule.ranks))
            for machine in range(1, len(self._schedule.ranks)):
                self._start(machine)
            if not self._wait_exited():
                return False
            if self._is_run_over:
                break
            self._triggers.clear()
            self._record(None, "repeat")
        return True

    def kill_all(self) -> None:
        for command in self._commands:
            self._kill_command(command)

    def _wait_exited(self) -> bool:
        deadline_s = time.monotonic() + MAX_RUN_S
        while self._actions or not all(command.has_exited for command in self._commands):
            if time.monotonic() > deadline_s:
                return False
            time.sleep(POLL_INTERVAL_S)
            self._trigger_faults()
            self._poll_commands()
            self._actions.sort(key=lambda action: action[0])
            while self._actions and self._actions[0][0] <= time.monotonic():
                self._actions.pop(0)[1]()
        return True

    def _trigger_faults(self) -> None:
        for name, after_end in list(self._triggers.items()):
            if (self._folder / name).exists():
                del self._triggers[name]
                for fault in self._schedule.faults:
                    if fault.after_end == after_end:
                        self._later(fault.at_s, functools.partial(self._inject, fault))

    def _poll_commands(self) -> None:
        # listing processes is slow, and a rank lives for seconds
        if time.monotonic() > self._listed_s + 0.5:
            self._listed_s = time.monotonic()
            for command in self._commands:
                command.ranks()
        for command in self._commands:
            if command.has_exited or command.popen.poll() is None:
                continue
            command.has_exited = True
            self._record(None, "exit", machine=command.machine, code=command.popen.returncode)
            was_refused = not (command.pids or command.was_killed or command.was_terminated)
            if command.machine and was_refused and self._expects_lighthouse:
                self._later(1.0, functools.partial(self._start, command.machine))

    @property
    def _expects_lighthouse(self) -> bool:
        return bool(self._crashes[0] or self._running([0]))

    @property
    def _is_run_over(self) -> bool:
        logs = (path.read_text() for path in self._folder.glob("history/*.jsonl"))
        return any(self._folder.glob("*/model.safetensors")) or any(
            '"finished"' in text for text in logs
        )

    def _later(self, delay_s: float, action: Callable[[], None]) -> None:
        self._actions.append((time.monotonic() + delay_s, action))

    def _record(self, pid: int | None, kind: str, **details: Any) -> None:
        self._events.append((time.monotonic(), pid, kind, details))

    def _running(self, machines: Collection[int]) -> list[_Command]:
        return [
            each
            for each in self._commands
            if each.machine in machines and each.popen.poll() is None
        ]

    def _start(self, machine: int, waits_for: int = 1) -> None:
        if self._is_run_over or self._running([machine]) or self._crashes[machine]:
            return
        invitation = self._folder / "invitation"
        if machine and not invitation.exists():
            if self._expects_lighthouse:
                self._later(0.5, functools.partial(self._start, machine))
            return
        if self._schedule.workload.saves:
            self._record(
                None,
                "disk",
                machine=machine,
                samples=checkpoint_samples(self._folder / str(machine)),
            )

        options = ["--ranks", self._schedule.ranks_on(machine)]
        if machine:
            options += ["--join", invitation]
        else:
            options += [
                "--machines",
                waits_for,
                "--bind",
                "127.0.0.1",
                "--port",
                0,
                "--invitation-file",
                invitation,
            ]
        words = [
            sys.executable,
            "-m",
            PROGRAM,
            "launcher",
            *options,
            "--elastic",
            "-m",
            PROGRAM,
            "rank",
            self._folder,
            machine,
        ]
        environment = {
            name: value for name, value in os.environ.items() if not name.startswith("LASGD_")
        }
        paths = [
            str(Path(__file__).resolve().parents[1]),
            *filter(None, [os.environ.get("PYTHONPATH")]),
        ]
        environment |= {"PYTHONPATH": os.pathsep.join(paths), "OMP_NUM_THREADS": "1"}
        environment |= {"XDG_CACHE_HOME": str(self._folder / "cache")}
        with (self._folder / f"machine-{machine}.log").open("a") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            popen = subprocess.Popen(
                list(map(str, words)), env=environment, cwd=self._folder, **streams
            )
        self._commands.append(_Command(machine, popen))

    # Faults

    def _inject(self, fault: Fault) -> None:
        self._record(None, "fault", fault=str(fault), disrupts=fault.disrupts)
        undo = getattr(self, f"_{fault.kind.replace(' ', '_')}")(fault)

        def repair() -> None:
            undo()
            self._record(None, "repair", fault=str(fault), disrupts=fault.disrupts)

        if undo is not None:
            self._later(fault.duration_s, repair)

    def _kill(self, fault: Fault) -> None:
        if ranks := [rank for command in self._running(fault.machines) for rank in command.ranks()]:
            rank = self._random.choice(ranks)
            _send(rank, signal.SIGKILL)
            self._record(rank.pid, "killed")

    def _kill_command(self, command: _Command) -> None:
        if command.popen.poll() is not None:
            return
        command.popen.send_signal(signal.SIGSTOP)  # so that it replaces no rank
        for rank in command.ranks():
            _send(rank, signal.SIGKILL)
            self._record(rank.pid, "killed")
        command.was_killed = True
        command.popen.kill()
        command.popen.wait()

    def _crash(self, fault: Fault) -> Callable[[], None]:
        self._crashes.update(fault.machines)
        machines = sorted({command.machine for command in self._commands} & set(fault.machines))
        for command in self._running(fault.machines):
            self._kill_command(command)

        def restart() -> None:
            self._crashes.subtract(fault.machines)
            for machine in machines:
                self._start(machine)

        return restart

    def _freeze(self, fault: Fault) -> Callable[[], None]:
        commands = self._running(fault.machines)
        launchers = [psutil.Process(command.popen.pid) for command in commands]
        return self._freeze_processes(
            [*launchers, *(rank for command in commands for rank in command.ranks())]
        )

    def _freeze_ranks(self, fault: Fault) -> Callable[[], None]:
        return self._freeze_processes(
            [rank for command in self._running(fault.machines) for rank in command.ranks()]
        )

    def _freeze_processes(self, processes: list[psutil.Process]) -> Callable[[], None]:
        self._freezes.update(processes)
        for process in processes:
            _send(process, signal.SIGSTOP)

        def thaw() -> None:
            self._freezes.subtract(processes)
            for process in processes:
                if not self._freezes[process]:
                    _send(process, signal.SIGCONT)

        return thaw

    def _join(self, fault: Fault) -> None:
        self._start(fault.machines[0])

    def _leave(self, fault: Fault) -> None:
        for command in self._running(fault.machines):
            if command.was_terminated:  # a second signal would stop the lighthouse
                continue
            for rank in command.ranks():
                self._record(rank.pid, "sigterm")
            command.was_terminated = True
            command.popen.terminate()

    def _full_disk(self, fault: Fault) -> Callable[[], None]:
        self._full_disks.update(fault.machines)
        for machine in fault.machines:
            (self._folder / f"full-{machine}").touch()

        def free() -> None:
            self._full_disks.subtract(fault.machines)
            for machine in fault.machines:
                if not self._full_disks[machine]:
                    (self._folder / f"full-{machine}").unlink()

        return free

    # Afterwards

    def read_events(self) -> list[Event]:
        """Returns the events of all ranks and of this cluster, in the order of their time."""
        events = []
        for path in self._folder.glob("history/*.jsonl"):
            # a killed rank may have written half of its last line
            lines = path.read_text().split("\n")[:-1]
            events += map(self._parse_event, lines)
        started_s = {event.process: event.time_s for event in events if event.kind == "started"}
        for time_s, pid, kind, details in self._events:
            if pid is None:
                events.append(Event(time_s, None, kind, details))
            elif (number := self._numbers.get(pid)) is not None:
                events.append(Event(max(time_s, started_s[number]), number, kind, details))
        events.sort(key=lambda event: event.time_s)
        return [event._replace(time_s=event.time_s - events[0].time_s) for event in events]

    def _parse_event(self, line: str) -> Event:
        event = Event(*json.loads(line))
        details = event.details
        details |= {name: int(details[name], 16) for name in STEP_SETS if name in details}
        if "weights" in details:
            details["weights"] = {int(step): weight for step, weight in details["weights"].items()}
        if event.kind == "started":
            self._numbers[details.pop("pid")] = event.process
        return event

    def find_untrue_exit(self, history: History) -> str | None:
        """Describes a command whose exit code contradicts what its ranks have done, if there is
        one.
        """
        if not self._is_run_over:
            return "the run cannot be finished"
        finished = {event.process for event in history.finished}
        left = {event.process for event in history.events if event.kind == "left"}
        for command in self._commands:
            ranks, code = [self._numbers.get(pid) for pid in command.pids], command.popen.returncode
            if command.was_killed:
                continue
            if code == 0 and not (finished or command.was_terminated):
                return f"machine {command.machine} exits with 0, but no rank has finished"
            # The first machine also reports the failure of a run that it has left, and any that of
            # a lost leader.
            has_leader = any(event.details["is_leader"] for event in history.finished)
            # SIGTERM after the end of training kills a script before its own end, which is a
            # failure.
            has_succeeded = has_leader and finished.issuperset(ranks) and not command.was_terminated
            has_left = command.machine != 0 and left.issuperset(ranks)
            if code != 0 and ranks and (has_succeeded or has_left):
                return (
                    f"all ranks of machine {command.machine} have finished or left, but it exits "
                    f"with {code}"
                )
        return None


class SequentialCluster(RealCluster):
    """Injects the next fault when all ranks have taken `STEPS_BETWEEN_FAULTS` steps.

    While a rank is missing, the others slow down, so that its start does not use up the budget.
    """

    def __init__(self, schedule: Schedule, folder: Path):
        super().__init__(schedule, folder)
        self._faults = list(schedule.faults)
        self._read_bytes: Counter[Path] = Counter()
        self._steps: Counter[Path] = Counter()  # since the latest fault, by the rank's file

    def _trigger_faults(self) -> None:
        for path in self._folder.glob("history/*.jsonl"):
            with path.open("rb") as file:
                file.seek(self._read_bytes[path])
                self._steps[path] += file.read().count(b'"stepped"')
                self._read_bytes[path] = file.tell()
        ranks = sum(self._schedule.ranks)
        counts = sorted(self._steps.values(), reverse=True) + [0] * ranks
        min_steps = counts[ranks - 1]
        if min_steps > 1:  # a killed rank may have recorded one more
            (self._folder / SLOW_DOWN).unlink(missing_ok=True)
        if min_steps >= STEPS_BETWEEN_FAULTS and self._faults:
            self._steps.clear()
            (self._folder / SLOW_DOWN).touch()
            self._inject(self._faults.pop(0))


def _send(process: psutil.Process, signum: int) -> None:
    with contextlib.suppress(psutil.NoSuchProcess):
        process.send_signal(signum)
