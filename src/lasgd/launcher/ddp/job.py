"""Runs a DDP program on one machine: it joins each attempt, and starts the machine's ranks."""

from __future__ import annotations

import signal
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple, NoReturn

from lasgd.errors import ConfigurationError, PeerError, format_count
from lasgd.launcher.control.heartbeat import DELIVERY_TIMEOUT_S, Heartbeat, first_report
from lasgd.launcher.ddp.attempts import Assignment, AttemptReport, AttemptStatus, Offer, Outcome
from lasgd.launcher.ddp.command_digests import digest_parts
from lasgd.launcher.ddp.program_hooks import NESTED_LAUNCHER
from lasgd.launcher.ddp.worker_group import Host, WorkerGroup, find_lasting_error
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.network.reachability import UnreachableError
from lasgd.launcher.processes.command_main import SHELL_SIGNAL_OFFSET
from lasgd.launcher.processes.gpus import visible_gpus
from lasgd.launcher.processes.program_command import ProgramCommand
from lasgd.network.messaging.interfaces import listening_address
from lasgd.network.messaging.protocol import require
from lasgd.network.messaging.sockets import format_address, parse_address
from lasgd.system.output import report
from lasgd.system.tcp import reserve_port
from lasgd.system.timeouts import POLL_INTERVAL_S

ANNOUNCE_AFTER_S = 2.0
RETRY_INTERVAL_S = 1.0


class Job(NamedTuple):
    """The options of one machine."""

    command: ProgramCommand
    ranks: int | None
    wait_s: float
    keeps_backend: bool


class JobRunner:
    """Runs a job on this machine. Only the main thread may use it."""

    def __init__(
        self,
        job: Job,
        invitation: Invitation,
        ticket: str = "",
        *,
        ssh_name: str = "",
        address: str = "",
        is_quiet: bool = False,
    ):
        """Without a `ticket` from the registry, the machine joins by its `invitation`.

        Under --hosts, the host is called `ssh_name`, and other ranks reach it at the IP `address`.
        """
        self._job = job
        self._invitation = invitation
        self._ticket = ticket
        self._name = ssh_name[:64]
        self._is_quiet = is_quiet
        address = address or listening_address(parse_address(invitation.address)[0])
        self._host = Host(invitation, address, job.keeps_backend, uses_ssh=bool(ssh_name))
        self._ranks = job.ranks or max(1, len(visible_gpus()))
        self._parts = digest_parts(job.command.words, job.command.is_module)
        self._said = ""

    def wait_ended(self) -> Outcome:
        """Returns the outcome of the last attempt. Raises LasgdError if an attempt cannot begin."""
        wait_s = self._job.wait_s
        if not self._ticket:
            self._wait_reachable(time.perf_counter() + wait_s)
        while True:
            with ExitStack() as stack:
                heartbeat = self._join(stack)
                assignment = self._wait_assigned(heartbeat, wait_s)
                outcome = heartbeat.status.outcome or self._wait_attempt(heartbeat, assignment)
            if not outcome.restarts:
                return outcome
            settings = assignment.settings
            wait_s = settings.timeout_s or wait_s
            self._say(outcome.message)
            self._say(f"restarting all ranks ({assignment.attempt + 1} of {settings.max_restarts})")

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

    def _join(self, stack: ExitStack) -> Heartbeat[AttemptReport, AttemptStatus]:
        address = format_address(self._host.address, stack.enter_context(reserve_port()))
        offer = Offer(self._ticket, self._ranks, address, self._parts, self._job.keeps_backend)
        own = first_report(AttemptReport, host=self._name, offer=offer)
        heartbeat = stack.enter_context(closing(Heartbeat(self._invitation, own, AttemptStatus)))
        heartbeat.start()
        return heartbeat

    def _wait_assigned(
        self, heartbeat: Heartbeat[AttemptReport, AttemptStatus], wait_s: float
    ) -> Assignment:
        begin_s = time.perf_counter()
        # Even without time to wait, a first machine that is ready gets a chance to answer.
        heartbeat.wait_reported()
        while not (assignment := heartbeat.status.assignment):
            if error := find_lasting_error(heartbeat, self._host.uses_ssh):
                raise error
            waited_s = time.perf_counter() - begin_s
            if waited_s > wait_s:
                problem = "the other machines have not joined, or are in another run"
                if time.perf_counter() - heartbeat.heard_s > DELIVERY_TIMEOUT_S:
                    problem = f"the first machine does not respond at {self._invitation.address}"
                raise PeerError(f"after {wait_s:g} s, {problem}. Start all commands again")
            if waited_s > ANNOUNCE_AFTER_S:
                self._say(f"waiting for up to {wait_s:g} s until all machines have joined")
            time.sleep(POLL_INTERVAL_S)
        is_valid = assignment.ranks.get(assignment.name) == self._ranks
        require(is_valid, "the first machine", "the ranks", "their count is wrong")
        heartbeat.update(offer=None)
        return assignment

    def _wait_attempt(
        self, heartbeat: Heartbeat[AttemptReport, AttemptStatus], assignment: Assignment
    ) -> Outcome:
        if assignment.attempt == 0:
            self._say(describe_start(assignment.ranks))
        with ExitStack() as stack:
            workers = WorkerGroup(heartbeat, assignment, self._host, stack)
            outcome = workers.wait_outcome(self._job.command)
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
