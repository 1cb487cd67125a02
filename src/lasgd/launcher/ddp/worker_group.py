"""The ranks of one machine in one attempt, with the environment that torchrun would give them."""

from __future__ import annotations

import contextlib
import math
import re
import signal
import time
from typing import NamedTuple

import msgspec
import psutil

from lasgd.ddp.patching import bootstrap_variables
from lasgd.launcher.control.agent import Agent, thread_variables
from lasgd.launcher.control.heartbeat import Heartbeat
from lasgd.launcher.ddp import program_hooks
from lasgd.launcher.ddp.attempts import (
    DEFAULT_TIMEOUT_S,
    LINGER_S,
    REFUSED,
    ROOT_CAUSE_S,
    Assignment,
    AttemptReport,
    AttemptStatus,
    Outcome,
    silence,
)
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.processes.command_main import SHELL_SIGNAL_OFFSET
from lasgd.launcher.processes.program_command import ProgramCommand
from lasgd.launcher.processes.rank_main import read_error
from lasgd.launcher.processes.supervisor import RankCommand, RankExit, StopRules
from lasgd.network.backend.rank_environment import LAUNCH_VARIABLE, Launch
from lasgd.network.messaging import sockets
from lasgd.network.messaging.interfaces import LOOPBACK
from lasgd.system.signals import INTERRUPTED, STOP_SIGNALS, signal_name
from lasgd.system.timeouts import POLL_INTERVAL_S

STOP_RULES = StopRules(as_sigterm=set(STOP_SIGNALS) - {signal.SIGINT}, grace_s=30.0)
"""The ranks get as long to save a checkpoint as under torchrun."""
SUSPENSION_CHECK_S = 2.0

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
    ):
        super().__init__(heartbeat, host.invitation.secret, STOP_RULES, stack)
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
        )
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
            self.supervisor.wait_ended()
            while not (outcome := self._poll()):
                if self._heartbeat.report.state == "running":
                    self._heartbeat.wait_reported(state="finished")
                time.sleep(POLL_INTERVAL_S)
        # A request to stop may have come after a failure had already decided the attempt.
        if outcome.restarts and (signum := self.supervisor.first_signal):
            return stopped(signum, self._assignment.name)
        return outcome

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
        self._report(Outcome(min(code, 255), message, restarts=True), status.is_peer_error)
        return True

    def _poll(self) -> Outcome | None:
        """Returns the outcome of the attempt once there is one, and then stops the ranks."""
        if self._outcome:
            return self._outcome
        timeout_s = self._read_timeout_s()
        if timeout_s != self._heartbeat.report.timeout_s:
            self._heartbeat.update(timeout_s=timeout_s)
        self._report_own_problem()
        if suspended := self._find_suspended(timeout_s):
            self._report(suspended)

        self._outcome = self._heartbeat.status.outcome or self._give_up(timeout_s)
        if self._outcome and not self.supervisor.is_ending:
            signum = self._outcome.exit_code - SHELL_SIGNAL_OFFSET
            if signum in STOP_SIGNALS:
                self.supervisor.request_stop(signum)
            else:
                self.supervisor.abort()
        return self._outcome

    def _report_own_problem(self) -> None:
        """Reports a request to stop, or a mistake in the program."""
        name = self._assignment.name
        if signum := self.supervisor.first_signal:
            self._report(stopped(signum, name))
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
        self._heartbeat.wait_reported(
            own.message,
            state="failed",
            exit_code=own.exit_code,
            restarts=own.restarts,
            is_peer_error=is_peer_error,
        )

    def _give_up(self, timeout_s: float) -> Outcome | None:
        """Returns an outcome if the registry will probably not send one."""
        heartbeat = self._heartbeat
        now_s = time.perf_counter()
        server = "the launcher" if self._uses_ssh else self._hosts[0]
        if now_s > self._give_up_s:
            outcome = heartbeat.report.outcome
        elif now_s - heartbeat.heard_s > timeout_s:
            outcome = silence(server, timeout_s)
        elif error := find_lasting_error(heartbeat, self._uses_ssh):
            outcome = Outcome(1, f"the connection to {server} has failed: {error}")
        else:
            return None
        may_restart = self._assignment.attempt < self._assignment.settings.max_restarts
        return outcome._replace(restarts=outcome.restarts and may_restart)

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


def stopped(signum: int, name: str) -> Outcome:
    """Returns the outcome of a run that a signal has ended on the machine `name`."""
    cause = signal_name(signum).replace("SIGINT", "Ctrl-C")
    return Outcome(SHELL_SIGNAL_OFFSET + signum, f"{cause} on {name} has stopped the run")


def _is_suspended(pid: int) -> bool:
    with contextlib.suppress(psutil.Error):
        descendants = psutil.Process(pid).children(recursive=True)
        return any(each.status() == psutil.STATUS_STOPPED for each in descendants)
    return False
