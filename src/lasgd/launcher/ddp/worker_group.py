"""The ranks of one machine in one attempt, with the environment that torchrun would give them."""

from __future__ import annotations

import contextlib
import math
import os
import re
import tempfile
import time
from pathlib import Path

import msgspec
import psutil

from lasgd.common.rank_state_file import STATE_FILE
from lasgd.communication.backend.rank_environment import LAUNCH_VARIABLE, Launch
from lasgd.communication.network import sockets
from lasgd.communication.network.interfaces import LOOPBACK
from lasgd.ddp.patching import bootstrap_variables
from lasgd.launcher.ddp import program_hooks
from lasgd.launcher.ddp.rendezvous import DEFAULT_TIMEOUT_S, REFUSED, Assignment, Outcome
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.processes.child import ChildProcess, wait_stopped
from lasgd.launcher.processes.command_main import SHELL_SIGNAL_OFFSET
from lasgd.launcher.processes.program_command import ProgramCommand
from lasgd.launcher.processes.rank_main import read_error
from lasgd.launcher.processes.supervisor import RankCommand, RankExit, start_rank
from lasgd.system.host import usable_cores

ROOT_CAUSE_S = 5.0
"""A rank's PeerError is reported after this delay, so that its root cause is reported first."""
SUSPENSION_CHECK_S = 2.0

_OWN_STORE = (
    "the program connects to MASTER_ADDR without lasgd. Its command must use a Python that has "
    "lasgd, and must extend PYTHONPATH and not replace it. A TCPStore or RPC needs --keep-backend"
)


class WorkerGroup:
    """Starts and monitors the ranks of this machine. `close` kills their remaining processes."""

    def __init__(
        self, assignment: Assignment, invitation: Invitation, address: str, keeps_backend: bool
    ):
        """The ranks accept direct connections at the IP `address`."""
        self._assignment = assignment
        self._secret = invitation.secret
        self._stack = contextlib.ExitStack()
        self.close = self._stack.close
        folder = tempfile.TemporaryDirectory(prefix="lasgd-", ignore_cleanup_errors=True)
        self._folder = Path(self._stack.enter_context(folder))
        self._hosts = [name for name, count in assignment.ranks.items() for _ in range(count)]
        self._running: dict[int, ChildProcess] = {}
        self._failures: list[RankExit] = []
        self._active_s: dict[int, float] = {}  # when each rank was last seen not suspended

        relay = "" if keeps_backend or len(assignment.ranks) == 1 else invitation.address
        self._launch = Launch(
            run_id=assignment.run_id,
            attempt=assignment.attempt,
            rank=self._hosts.index(assignment.name),
            hosts=self._hosts,
            relay=relay,
            address=address,
            folder=folder.name,
            timeout_s=assignment.settings.timeout_s,
        )
        # With lasgd's store, MASTER_PORT leads here. A rank that connects to it would hang.
        self._unused_store = self._stack.enter_context(sockets.listen(LOOPBACK, 0))
        self._unused_store.setblocking(False)

    def start(self, command: ProgramCommand) -> None:
        """Starts all ranks. Only rank 0 gets the standard input."""
        count = self._assignment.ranks[self._assignment.name]
        for local_rank in range(count):
            rank = self._launch.rank + local_rank
            environment = self._torchrun_variables(rank, local_rank, count)
            environment |= self._own_variables(rank, count)
            streams = {"stdin": None} if rank == 0 else {}
            argv = command.argv(is_elastic=False)
            child = start_rank(
                RankCommand(argv, environment, self._error_file(rank), None, streams)
            )
            self._stack.callback(child.wait_killed)
            self._running[rank] = child
            self._active_s[rank] = time.perf_counter()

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
        variables = self._secret.environment() | bootstrap_variables(program_hooks.__name__)
        variables |= {
            LAUNCH_VARIABLE: msgspec.json.encode(launch).decode(),
            STATE_FILE: str(self._folder / str(rank)),
            "LASGD_DDP_TIMEOUT_S": str(launch.timeout_s or ""),
            "LASGD_INVITATION": "",
            "PYTHONUNBUFFERED": "1",
        }
        if rank > 0:  # without an input, the debugger would end the rank
            variables["PYTHONBREAKPOINT"] = "0"
        if count > 1 and "OMP_NUM_THREADS" not in os.environ:
            variables["OMP_NUM_THREADS"] = str(max(1, usable_cores() // count))
        return variables

    def _error_file(self, rank: int) -> Path:
        return self._folder / f"{rank}.error"

    @property
    def were_independent(self) -> bool:
        """Whether there are several ranks, but no local rank has initialized a process group."""
        return len(self._hosts) > 1 and not (self._folder / program_hooks.INITIALIZED_FILE).exists()

    @property
    def timeout_s(self) -> float:
        """The time after which a machine or a rank that does not respond counts as lost."""
        own_s = DEFAULT_TIMEOUT_S
        with contextlib.suppress(OSError, ValueError):  # no rank has written the file yet
            own_s = float((self._folder / program_hooks.INITIALIZED_FILE).read_bytes())
        return self._launch.timeout_s or own_s

    def poll(self) -> Outcome | None:
        """Returns the first failure, or a success once all ranks have exited, or else None."""
        self._reap()
        if refusal := self._find_refusal():
            return Outcome(REFUSED, f"on {self._assignment.name}, {refusal}")
        for failure in sorted(self._failures, key=_precedence):
            if not failure.is_peer_error or time.perf_counter() > failure.time_s + ROOT_CAUSE_S:
                return self._describe(failure)
        if not self._running and not self._failures:
            return Outcome()
        return self._find_suspended()

    def wait_stopped(self, signum: int, grace_s: float) -> None:
        """Sends a signal to the ranks, and waits for up to `grace_s` until they have exited."""
        wait_stopped(self._running.values(), signum, grace_s)

    def _reap(self) -> None:
        for rank, child in list(self._running.items()):
            code = child.poll()
            if code is not None:
                del self._running[rank]
            if code:
                error = read_error(self._error_file(rank))
                self._failures.append(RankExit(rank, code, time.perf_counter(), error))

    def _find_refusal(self) -> str:
        with contextlib.suppress(BlockingIOError):
            # Closing the connection now would make PyTorch print a stack trace.
            self._stack.enter_context(self._unused_store.accept()[0])
            return _OWN_STORE
        error = read_error(self._folder / program_hooks.REFUSAL_FILE)
        return error.text if error else ""

    def _find_suspended(self) -> Outcome | None:
        """Detects a suspended rank, even before the other ranks have connected to it."""
        now_s = time.perf_counter()
        timeout_s = self.timeout_s
        for rank, child in self._running.items():
            if now_s - self._active_s[rank] > SUSPENSION_CHECK_S and not _is_suspended(child.pid):
                self._active_s[rank] = now_s
            if now_s - self._active_s[rank] > timeout_s:
                message = f"rank {rank} has been suspended for {timeout_s:g} s"
                return Outcome(1, self._with_hosts(message), restarts=True)
        return None

    def _describe(self, failure: RankExit) -> Outcome:
        code = failure.code if failure.code > 0 else SHELL_SIGNAL_OFFSET - failure.code
        description = failure.description
        if failure.is_peer_error:
            description = self._with_hosts(description)
        message = f"rank {failure.rank} on {self._assignment.name} {description}"
        return Outcome(min(code, 255), message, restarts=True)

    def _with_hosts(self, message: str) -> str:
        names = {f"rank {rank}": f"rank {rank} on {host}" for rank, host in enumerate(self._hosts)}
        return re.sub(r"rank \d+", lambda match: names.get(match[0], match[0]), message)


def _precedence(failure: RankExit) -> float:
    """Orders failures by time. An exit without an exception is first, as the likely root cause."""
    return failure.error.time_s if failure.error else -math.inf


def _is_suspended(pid: int) -> bool:
    with contextlib.suppress(psutil.Error):
        descendants = psutil.Process(pid).children(recursive=True)
        return any(each.status() == psutil.STATUS_STOPPED for each in descendants)
    return False
