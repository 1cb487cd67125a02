"""The ranks of one machine in one attempt, with the environment that torchrun would give them."""

from __future__ import annotations

import contextlib
import math
import re
import signal
import time
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import msgspec
import psutil

from lasgd.ddp.patching import bootstrap_variables
from lasgd.launcher.control.agent import Agent, thread_variables
from lasgd.launcher.control.heartbeat import Heartbeat
from lasgd.launcher.ddp import program_hooks
from lasgd.launcher.ddp.attempt_state import ROOT_CAUSE_S
from lasgd.launcher.ddp.attempts import LINGER_S
from lasgd.launcher.ddp.offers import (
    DEFAULT_TIMEOUT_S,
    REFUSED,
    Assignment,
    AttemptReport,
    AttemptStatus,
    Outcome,
    Positions,
    disappearance,
    silence,
)
from lasgd.launcher.ddp.stopping import OrderlyStop
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.processes.command_main import SHELL_SIGNAL_OFFSET
from lasgd.launcher.processes.program_command import ProgramCommand
from lasgd.launcher.processes.progress_file import (
    MachineProgress,
    Progress,
    ProgressFile,
    progress_path,
)
from lasgd.launcher.processes.rank_main import read_error
from lasgd.launcher.processes.supervisor import RankCommand, RankExit, StopRules
from lasgd.network.backend.rank_environment import LAUNCH_VARIABLE, EarlierStarts, Launch
from lasgd.network.messaging import sockets
from lasgd.network.messaging.interfaces import LOOPBACK
from lasgd.system.signals import INTERRUPTED, STOP_SIGNALS, signal_name
from lasgd.system.timeouts import POLL_INTERVAL_S

STOP_RULES = StopRules(as_sigterm=set(STOP_SIGNALS) - {signal.SIGINT}, grace_s=30.0)
"""By default, the ranks get as long to save a checkpoint as under torchrun."""
SUSPENSION_CHECK_S = 2.0
ADMISSION_INTERVAL_S = 0.2
"""While a further machine waits for a checkpoint, the positions are reported this often."""

_OWN_STORE = (
    "the program connects to MASTER_ADDR without lasgd. Its command must use a Python that has "
    "lasgd, and must extend PYTHONPATH and not replace it. A TCPStore or RPC needs --keep-backend"
)


class Host(NamedTuple):
    """How this machine takes part in a run."""

    invitation: Invitation
    address: str
    """The IP address at which its ranks accept direct connections."""
    keeps_backend: bool
    uses_ssh: bool


class WorkerGroup(Agent[AttemptReport, AttemptStatus]):
    """Reports the first failure of a rank, and stops all ranks when the attempt is decided."""

    def __init__(
        self,
        heartbeat: Heartbeat[AttemptReport, AttemptStatus],
        assignment: Assignment,
        host: Host,
        stack: contextlib.ExitStack,
        read_saved: Callable[[], int] | None = None,
        earlier: EarlierStarts | None = None,
        sync: str = "",
    ):
        """With --sync, `read_saved` returns the position of the latest checkpoint in `sync`."""
        # A checkpoint can be relied on only if the signal has reached all ranks at the same step.
        self._is_notice_survived = assignment.survives_notice
        self._stops_in_order = bool(assignment.contacts)
        deferred = [signal.SIGTERM] if self._is_notice_survived else []
        rules = replace(STOP_RULES, deferred=STOP_SIGNALS if self._stops_in_order else deferred)
        if (shutdown_s := assignment.settings.shutdown_timeout_s) is not None:
            rules = replace(rules, grace_s=shutdown_s, abort_grace_s=shutdown_s)
        super().__init__(heartbeat, host.invitation.secret, rules, stack)
        self.first_step_s: float | None = None
        """When the local ranks have taken their first step."""
        self.last_step_s: float | None = None
        self.complete_at: int | None = None
        """After `wait_outcome`, the position at which the ranks have left complete files, if any.
        It is 0 if the program has finished."""
        self._read_saved = read_saved
        self._stop: OrderlyStop | None = None
        self._reported_s = 0.0
        self._assignment = assignment
        self._uses_ssh = host.uses_ssh
        self._stack = stack
        self._hosts = [name for name, count in assignment.ranks.items() for _ in range(count)]
        self._active_s: dict[int, float] = {}  # when each rank was last seen not suspended
        self._outcome: Outcome | None = None
        self._give_up_s = math.inf  # when this machine's own failure counts without an answer

        uses_relay = len(assignment.ranks) > 1 and not host.keeps_backend
        self._launch = Launch(
            run_id=assignment.run_id,
            attempt=assignment.attempt,
            rank=self._hosts.index(assignment.name),
            hosts=self._hosts,
            relay=host.invitation.address if uses_relay else "",
            address=host.address,
            folder=str(self._folder),
            timeout_s=assignment.settings.timeout_s,
            earlier=earlier,
            sync=sync if len(assignment.ranks) > 1 else "",
        )
        if sync:
            (self._folder / program_hooks.PUBLISHED_FILE).touch()
        self._files: list[ProgressFile] = []
        if assignment.settings.max_restarts or assignment.contacts:
            ranks = range(self._launch.rank, self._launch.rank + assignment.ranks[assignment.name])
            self._files = [ProgressFile.create(progress_path(self._folder, each)) for each in ranks]
        for file in self._files:
            stack.callback(file.detach)
        # With lasgd's store, MASTER_PORT leads here. A rank that connects to it would hang.
        self._unused_store = stack.enter_context(sockets.listen(LOOPBACK, 0))
        self._unused_store.setblocking(False)

    def wait_outcome(self, command: ProgramCommand) -> Outcome:
        """Runs `command` on all local ranks, and returns the outcome of the attempt."""
        count = self._assignment.ranks[self._assignment.name]
        for local_rank in range(count):
            rank = self._launch.rank + local_rank
            environment = self._torchrun_variables(rank, local_rank, count)
            environment |= self._own_variables(rank, count)
            streams = {"stdin": None} if rank == 0 else {}
            argv = command.argv(is_elastic=False)
            error_file = self._folder / f"{rank}.error"
            self.supervisor.start(rank, RankCommand(argv, environment, error_file, None, streams))
        with self.supervisor:
            exits = self.supervisor.wait_ended().ended.values()
            while not (outcome := self._poll()):
                if self._heartbeat.report.state == "running":
                    self._heartbeat.wait_reported(state="finished")
                time.sleep(POLL_INTERVAL_S)
        if outcome.exit_code == 0:
            self.complete_at = 0
        elif self._stop:
            self.complete_at = self._stop.find_position(exits)
        return outcome

    def read_progress(self) -> MachineProgress:
        """Returns what the local ranks have reached. Any thread may call it."""
        return MachineProgress([file.read_progress() for file in self._files] or [Progress()])

    @property
    def were_independent(self) -> bool:
        """Whether there are several ranks, but no local rank has initialized a process group."""
        return len(self._hosts) > 1 and not (self._folder / program_hooks.INITIALIZED_FILE).exists()

    def _torchrun_variables(self, rank: int, local_rank: int, count: int) -> dict[str, str]:
        assignment = self._assignment
        host, port = sockets.parse_address(assignment.master_address)
        if self._launch.relay:
            host, port = self._unused_store.getsockname()
        variables = {
            "RANK": rank,
            "WORLD_SIZE": len(self._hosts),
            "LOCAL_RANK": local_rank,
            "LOCAL_WORLD_SIZE": count,
            "GROUP_RANK": list(assignment.ranks).index(assignment.name),
            "GROUP_WORLD_SIZE": len(assignment.ranks),
            "ROLE_NAME": "default",
            "ROLE_RANK": rank,
            "ROLE_WORLD_SIZE": len(self._hosts),
            "MASTER_ADDR": host,
            "MASTER_PORT": port,
            "TORCHELASTIC_RUN_ID": assignment.run_id,
            "TORCHELASTIC_RESTART_COUNT": assignment.attempt,
            "TORCHELASTIC_MAX_RESTARTS": assignment.settings.max_restarts,
            "TORCHELASTIC_USE_AGENT_STORE": bool(self._launch.relay),
        }
        return {name: str(value) for name, value in variables.items()}

    def _own_variables(self, rank: int, count: int) -> dict[str, str]:
        launch = msgspec.structs.replace(self._launch, rank=rank)
        variables = self._variables(rank) | bootstrap_variables(program_hooks.__name__)
        variables[LAUNCH_VARIABLE] = msgspec.json.encode(launch).decode()
        variables["LASGD_DDP_TIMEOUT_S"] = str(launch.timeout_s or "")
        if self._assignment.settings.extra_machines:
            variables["LASGD_MAY_RESIZE"] = "1"
        if rank > 0:  # without an input, the debugger would end the rank
            variables["PYTHONBREAKPOINT"] = "0"
        if count > 1:
            variables |= thread_variables(count)
        return variables

    def _tolerate_failure(self, status: RankExit) -> bool:
        """Reports the failure. The other ranks continue until the registry has found its cause."""
        self._report_own_problem()  # which may be why the rank has exited
        code = status.code if status.code > 0 else SHELL_SIGNAL_OFFSET - status.code
        description = status.description
        if status.is_peer_error:
            description = self._with_hosts(description)
        message = f"rank {status.rank} on {self._assignment.name} {description}"
        cause = "machine" if status.is_peer_error else "program"
        self._report(Outcome(min(code, 255), message, True, cause), status.is_peer_error)
        return True

    def _poll(self) -> Outcome | None:
        """Returns the outcome of the attempt once there is one, and then stops the ranks."""
        if self._stop:
            self._stop.poll()
        if self._outcome:
            return self._outcome
        self._report_positions()
        timeout_s = self._read_timeout_s()
        if timeout_s != self._heartbeat.report.timeout_s:
            self._heartbeat.update(timeout_s=timeout_s)
        self._report_own_problem()
        if suspended := self._find_suspended(timeout_s):
            self._report(suspended)

        self._outcome = find_outcome(self._heartbeat, self._assignment) or self._give_up(timeout_s)
        if self._outcome and not self.supervisor.is_ending:
            self._stop_ranks(self._outcome)
        return self._outcome

    def _stop_ranks(self, outcome: Outcome) -> None:
        signum = outcome.exit_code - SHELL_SIGNAL_OFFSET
        is_planned = outcome.cause in ("notice", "arrival")
        if is_planned or (outcome.cause == "signal" and self._stops_in_order):
            self._stop = OrderlyStop(signum, self._files, self._heartbeat, self.supervisor)
        elif signum in STOP_SIGNALS:
            self.supervisor.request_stop(signum)
        else:
            self.supervisor.abort()

    def _report_positions(self) -> None:
        progress = self.read_progress()
        now_s = time.perf_counter()
        is_first_step = progress.latest > 0 and self.first_step_s is None
        if is_first_step:
            self.first_step_s = now_s
        saved = self._read_saved() if self._read_saved else progress.saved
        positions = Positions(progress.latest, progress.settled, saved, progress.steps)
        heartbeat = self._heartbeat
        if positions.latest != heartbeat.report.positions.latest:
            self.last_step_s = now_s
        if positions != heartbeat.report.positions:
            heartbeat.update(positions=positions)
            is_due = heartbeat.status.admits and now_s - self._reported_s > ADMISSION_INTERVAL_S
            if is_due or is_first_step:
                heartbeat.wait_reported(heartbeat.report.reason)
                self._reported_s = time.perf_counter()

    def _report_own_problem(self) -> None:
        """Reports a request to stop, or a mistake in the program."""
        name = self._assignment.name
        if signum := self.supervisor.first_signal:
            self._report(stopped(signum, name, self._is_notice_survived))
        elif INTERRUPTED in self.supervisor.exit_codes.values():
            self._report(stopped(signal.SIGINT, name))
        elif refusal := self._find_refusal():
            self._report(Outcome(REFUSED, f"on {name}, {refusal}"))

    def _report(self, own: Outcome, is_peer_error: bool = False) -> None:
        """Sends the first failure of this machine, or the cause of an earlier PeerError."""
        earlier = self._heartbeat.report
        is_cause = earlier.is_peer_error and not is_peer_error
        if self._outcome or (earlier.state == "failed" and not is_cause):
            return
        self._give_up_s = time.perf_counter() + LINGER_S + ROOT_CAUSE_S * is_peer_error
        report_outcome(self._heartbeat, own, is_peer_error)

    def _give_up(self, timeout_s: float) -> Outcome | None:
        """Returns an outcome if the registry will probably not send one."""
        heartbeat = self._heartbeat
        now_s = time.perf_counter()
        server = "the launcher" if self._uses_ssh else self._hosts[0]
        max_silence_s = self._assignment.settings.max_silence_s(self._assignment.history, timeout_s)
        if heartbeat.report.is_peer_error and isinstance(heartbeat.error, ConnectionError):
            outcome = disappearance(server)
        elif now_s > self._give_up_s:
            outcome = heartbeat.report.outcome
        elif now_s - heartbeat.heard_s > max_silence_s:
            outcome = silence(server, max_silence_s)
        elif error := find_lasting_error(heartbeat, self._uses_ssh):
            outcome = Outcome(1, f"the connection to {server} has failed: {error}")
        else:
            return None
        return outcome._replace(restarts=outcome.restarts and self._assignment.may_restart)

    def _read_timeout_s(self) -> float:
        """Returns the time after which a machine or a rank that does not respond counts as lost."""
        own_s = DEFAULT_TIMEOUT_S
        with contextlib.suppress(OSError, ValueError):  # no rank has written the file yet
            own_s = float((self._folder / program_hooks.INITIALIZED_FILE).read_bytes())
        return self._launch.timeout_s or own_s

    def _find_refusal(self) -> str:
        with contextlib.suppress(BlockingIOError):
            # Closing the connection now would make PyTorch print a stack trace.
            self._stack.enter_context(self._unused_store.accept()[0])
            return _OWN_STORE
        error = read_error(self._folder / program_hooks.REFUSAL_FILE)
        return error.text if error else ""

    def _find_suspended(self, timeout_s: float) -> Outcome | None:
        """Detects a suspended rank, even before the other ranks have connected to it."""
        now_s = time.perf_counter()
        for rank, pid in self.supervisor.running.items():
            active_s = self._active_s.setdefault(rank, now_s)
            if now_s - active_s > SUSPENSION_CHECK_S and not _is_suspended(pid):
                self._active_s[rank] = now_s
            elif now_s - active_s > timeout_s:
                message = f"rank {rank} has been suspended for {timeout_s:g} s"
                return Outcome(1, self._with_hosts(message), restarts=True)
        return None

    def _with_hosts(self, message: str) -> str:
        names = {f"rank {rank}": f"rank {rank} on {host}" for rank, host in enumerate(self._hosts)}
        return re.sub(r"rank \d+", lambda match: names.get(match[0], match[0]), message)


def find_lasting_error(heartbeat: Heartbeat, uses_ssh: bool) -> Exception | None:
    """Returns the error of the latest request, unless it may be due to an outage."""
    error = heartbeat.error
    # A tunnel that refuses connections has been closed for good.
    is_closed = uses_ssh and isinstance(error, ConnectionError)
    if is_closed or not isinstance(error, OSError):
        return error
    return None


def report_outcome(
    heartbeat: Heartbeat[AttemptReport, AttemptStatus], own: Outcome, is_peer_error: bool = False
) -> Outcome:
    """Tells the registry that this machine has failed or was asked to stop, and returns `own`."""
    heartbeat.wait_reported(
        own.message,
        state="failed",
        exit_code=own.exit_code,
        restarts=own.restarts,
        cause=own.cause,
        is_peer_error=is_peer_error,
    )
    return own


def find_outcome(
    heartbeat: Heartbeat[AttemptReport, AttemptStatus], assignment: Assignment
) -> Outcome | None:
    """Returns the outcome that the registry has sent, if any."""
    outcome = heartbeat.status.outcome
    # A new command on the first machine does not know whether the old one had restarts left.
    if outcome and not heartbeat.status.has_started:
        return outcome._replace(restarts=outcome.restarts and assignment.may_restart)
    return outcome


def stopped(signum: int, name: str, is_notice_survived: bool = False) -> Outcome:
    """Returns the outcome of an attempt that a signal has ended on the machine `name`."""
    exit_code = SHELL_SIGNAL_OFFSET + signum
    if is_notice_survived and signum == signal.SIGTERM:
        return Outcome(exit_code, f"{name} has left after SIGTERM", True, "notice")
    cause = signal_name(signum).replace("SIGINT", "Ctrl-C")
    return Outcome(exit_code, f"{cause} on {name} has stopped the run", cause="signal")


def _is_suspended(pid: int) -> bool:
    with contextlib.suppress(psutil.Error):
        descendants = psutil.Process(pid).children(recursive=True)
        return any(each.status() == psutil.STATUS_STOPPED for each in descendants)
    return False
