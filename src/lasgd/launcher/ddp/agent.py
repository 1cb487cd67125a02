"""The agent that runs a DDP program on one machine.

The agent joins each attempt and starts the machine's ranks. Its heartbeat tells the rendezvous that
the machine is alive and how its ranks have ended, and receives the outcome of the attempt.
"""

from __future__ import annotations

import hashlib
import os
import signal
import threading
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from lasgd.common.errors import ConfigurationError, LasgdError, PeerError, format_count
from lasgd.common.protocol import PROTOCOL_VERSION, encode, require
from lasgd.communication.network.interfaces import listening_address
from lasgd.communication.network.sockets import format_address, parse_address
from lasgd.communication.network.store_client import StoreClient
from lasgd.core.agreement.timeouts import POLL_INTERVAL_S
from lasgd.ddp.notices import report
from lasgd.launcher.ddp.program_hooks import NESTED_LAUNCHER
from lasgd.launcher.ddp.rendezvous import (
    DEFAULT_TIMEOUT_S,
    LINGER_S,
    OUTAGE_S,
    Assignment,
    Machine,
    Outcome,
    digest_parts,
    silence,
)
from lasgd.launcher.ddp.worker_group import WorkerGroup
from lasgd.launcher.network.invitation import PROBE_TIMEOUT_S, Invitation
from lasgd.launcher.network.reachability import UnreachableError
from lasgd.launcher.processes.command_main import SHELL_SIGNAL_OFFSET
from lasgd.launcher.processes.gpus import visible_gpus
from lasgd.launcher.processes.program_command import ProgramCommand
from lasgd.system.host import host_name
from lasgd.system.signals import signal_name
from lasgd.system.tcp import reserve_port

INTERVAL_S = 1.0
WAITING_INTERVAL_S = 0.1
"""The time between an agent's requests while it waits for other machines. INTERVAL_S is added while
its ranks run."""


def wait_reply(client: StoreClient, operation: str, message: Any, **options: Any) -> Any:
    """Sends a request to the rendezvous. See `StoreClient.request_json` for the `options`."""
    return client.request_json(operation, b"%d" % PROTOCOL_VERSION, encode(message), **options)


class Heartbeat:
    """Reports to the rendezvous on a thread, until the attempt is decided or the server is lost."""

    def __init__(self, client: StoreClient, agent_id: str, assignment: Assignment, server: str):
        """`server` is the name of the rendezvous machine in error messages."""
        self.outcome = assignment.outcome
        self.timeout_s = assignment.settings.timeout_s or DEFAULT_TIMEOUT_S
        self._client = client
        self._agent_id = agent_id
        self._assignment = assignment
        self._server = server
        self._own: Outcome | None = None
        self._has_ended = threading.Event()
        threading.Thread(target=self._run, name="lasgd-heartbeat", daemon=True).start()

    def report(self, own: Outcome) -> None:
        """Sends how this machine's ranks have ended. It does not block."""
        self._own = own
        self._has_ended.set()

    def give_up(self, outcome: Outcome) -> None:
        """Ends the attempt on this machine, without an answer from the rendezvous."""
        may_restart = self._assignment.attempt < self._assignment.settings.max_restarts
        self.outcome = self.outcome or outcome._replace(restarts=outcome.restarts and may_restart)

    def wait_outcome(self, timeout_s: float) -> Outcome | None:
        """Returns the outcome, or None after the timeout."""
        deadline_s = time.perf_counter() + timeout_s
        while self.outcome is None and time.perf_counter() < deadline_s:
            time.sleep(POLL_INTERVAL_S)
        return self.outcome

    def _run(self) -> None:
        heard_s = time.perf_counter()
        while self.outcome is None:
            time.sleep(WAITING_INTERVAL_S)
            self._has_ended.wait(INTERVAL_S)
            message = self._agent_id, self._own, self.timeout_s
            try:
                reply = wait_reply(
                    self._client,
                    "report ddp",
                    message,
                    timeout_s=min(self.timeout_s, OUTAGE_S),  # the timeout may still change
                    schema=Outcome | None,
                )
                self.outcome = self.outcome or reply
                heard_s = time.perf_counter()
            except TimeoutError:
                if time.perf_counter() - heard_s >= self.timeout_s:
                    self.give_up(silence(self._server, self.timeout_s))
            except (OSError, LasgdError) as error:
                self.give_up(Outcome(1, f"the connection to {self._server} has failed: {error}"))


ANNOUNCE_AFTER_S = 2.0
RETRY_INTERVAL_S = 1.0
STOP_GRACE_S = 30.0
"""After Ctrl-C or SIGTERM, the ranks get as long to save a checkpoint as under torchrun."""
FAILURE_GRACE_S = 5.0


class Job(NamedTuple):
    """The options of one machine."""

    command: ProgramCommand
    ranks: int | None
    wait_s: float
    keeps_backend: bool
    allows_differences: bool


class Agent:
    """Runs a job on this machine. Only the main thread may use it."""

    def __init__(
        self, job: Job, invitation: Invitation, position: int, name: str = "", address: str = ""
    ):
        """Under --hosts, `name` is the host's name, and other ranks reach the host at `address`."""
        self._job = job
        self._invitation = invitation
        self._position = position
        self._uses_ssh = bool(name)
        self._is_quiet = self._uses_ssh and position > 0  # all hosts print to one terminal
        self._name = name or host_name()
        self._address = address or listening_address(parse_address(invitation.address)[0])
        self._ranks = job.ranks or max(1, len(visible_gpus()))
        self._parts = digest_parts(job.command.words, job.command.is_module)
        self._said = ""

    def wait_ended(self) -> Outcome:
        """Returns the outcome of the last attempt. Raises LasgdError if an attempt cannot begin."""
        wait_s = self._job.wait_s
        if self._position > 0 and not self._uses_ssh:
            self._wait_reachable(time.perf_counter() + wait_s)
        while True:
            with ExitStack() as stack:
                address, secret, *_ = self._invitation
                # A tunnel that refuses connections has been closed for good.
                client = StoreClient(address, secret, waits_for_restart=not self._uses_ssh)
                stack.callback(client.close)
                machine = self._describe(stack.enter_context(reserve_port()))
                assignment = self._wait_assigned(client, machine, wait_s)
                server = "the launcher" if self._uses_ssh else next(iter(assignment.ranks))
                heartbeat = Heartbeat(client, machine.agent_id, assignment, server)
                outcome = assignment.outcome or self._wait_attempt(assignment, heartbeat)
            if not outcome.restarts:
                return outcome
            _, max_restarts, timeout_s = assignment.settings
            wait_s = timeout_s or wait_s
            self._say(outcome.message)
            self._say(f"restarting all ranks ({assignment.attempt + 1} of {max_restarts})")

    def _wait_reachable(self, deadline_s: float) -> None:
        """Waits for the first machine's command, which in a sweep may not have started yet."""
        was_rejected = False
        while True:
            try:
                return self._invitation.wait_checked()
            except UnreachableError as error:
                # No cause means that a port mapping has answered in the place of the command.
                is_alive = isinstance(error.__cause__, ConnectionRefusedError | None)
                if not is_alive or time.perf_counter() > deadline_s:
                    raise
                self._say(
                    f"waiting for the first machine's command at {self._invitation.address}. If "
                    f"that is running, then {error}"
                )
            except ConfigurationError:
                if was_rejected:
                    raise
                was_rejected = True  # the previous run may have ended during the handshake
            time.sleep(RETRY_INTERVAL_S)

    def _describe(self, port: int) -> Machine:
        return Machine(
            position=self._position,
            name=self._name[:64],
            place=hashlib.sha256(os.fsencode(f"{self._address} {os.getcwd()}")).hexdigest(),
            agent_id=os.urandom(8).hex(),
            ranks=self._ranks,
            address=format_address(self._address, port),
            command=self._parts,
            keeps_backend=self._job.keeps_backend,
            allows_differences=self._job.allows_differences,
        )

    def _wait_assigned(self, client: StoreClient, machine: Machine, wait_s: float) -> Assignment:
        begin_s = time.perf_counter()
        while True:
            problem = "the other machines have not joined, or are in another run"
            try:
                assignment = wait_reply(
                    client, "join ddp", machine, timeout_s=PROBE_TIMEOUT_S, schema=Assignment | None
                )
                if assignment:
                    is_valid = assignment.ranks.get(assignment.name) == machine.ranks
                    require(is_valid, "the first machine", "the ranks", "their count is wrong")
                    return assignment
            except TimeoutError:
                problem = f"the first machine does not respond at {client.address}"
            waited_s = time.perf_counter() - begin_s
            if waited_s > wait_s:
                raise PeerError(f"after {wait_s:g} s, {problem}. Start all commands again")
            if waited_s > ANNOUNCE_AFTER_S:
                self._say(f"waiting for up to {wait_s:g} s until all machines have joined")
            time.sleep(WAITING_INTERVAL_S)

    def _wait_attempt(self, assignment: Assignment, heartbeat: Heartbeat) -> Outcome:
        if assignment.attempt == 0:
            self._say(describe_start(assignment.ranks))
        workers = WorkerGroup(assignment, self._invitation, self._address, self._job.keeps_backend)
        with closing(workers):
            try:
                workers.start(self._job.command)
                own = None
                while not (outcome := heartbeat.wait_outcome(POLL_INTERVAL_S)):
                    heartbeat.timeout_s = workers.timeout_s
                    if own is None and (own := workers.poll()):
                        heartbeat.report(own)
                    if own and own.exit_code:  # the rendezvous may be out of reach for good
                        workers.wait_stopped(signal.SIGTERM, FAILURE_GRACE_S)
                        if not heartbeat.wait_outcome(FAILURE_GRACE_S):
                            heartbeat.give_up(own)
            except SystemExit as request:
                outcome = stopped(request, assignment.name)
                heartbeat.report(outcome)
            signum = outcome.exit_code - SHELL_SIGNAL_OFFSET
            if signum in (signal.SIGINT, signal.SIGTERM):
                workers.wait_stopped(signum, STOP_GRACE_S)
            workers.wait_stopped(signal.SIGTERM, FAILURE_GRACE_S)
            heartbeat.wait_outcome(LINGER_S)
            if outcome.exit_code == 0 and workers.were_independent:
                self._say("the ranks ran independently, because none has called init_process_group")
        return outcome

    def _say(self, message: str) -> None:
        if message != self._said and not self._is_quiet:
            self._said = message
            report(message)


def describe_start(ranks: dict[str, int]) -> str:
    """Returns the line that names the machines, and reminds the user of the batch size."""
    total = sum(ranks.values())
    first, own = next(iter(ranks.items()))
    if len(ranks) == 1:
        return f"starting {format_count(total, 'rank')}. --machines or --hosts adds machines"
    machines = ", ".join(f"{count} on {name}" for name, count in ranks.items())
    return (
        f"starting {total} ranks: {machines}. Most trainers take the batch size per rank, so "
        f"divide it or the accumulation by {total / own:.3g} if it was tuned on the machine "
        f"{first} alone"
    )


def check_command(command: ProgramCommand) -> None:
    """Raises ConfigurationError for torchrun, which might wait for its own rendezvous first."""
    modules = {"torch.distributed.run", "torch.distributed.launch"}
    if Path(command.words[0]).stem == "torchrun" or modules.intersection(command.words):
        raise ConfigurationError(NESTED_LAUNCHER)


def exit_on_signal(signum: int, frame: object) -> NoReturn:
    """A signal handler that raises SystemExit. A second Ctrl-C raises again, and ends any wait."""
    if signum != signal.SIGINT:  # `timeout` and closing terminals send their signals twice
        signal.signal(signum, signal.SIG_IGN)
    raise SystemExit(SHELL_SIGNAL_OFFSET + signum)


def stopped(request: SystemExit, name: str) -> Outcome:
    """Returns the outcome of a run that `exit_on_signal` has ended on the machine `name`."""
    code = request.args[0]
    cause = signal_name(code - SHELL_SIGNAL_OFFSET).replace("SIGINT", "Ctrl-C")
    return Outcome(code, f"{cause} on {name} has stopped the run")
