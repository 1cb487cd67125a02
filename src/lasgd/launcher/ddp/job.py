"""Runs a DDP program on one machine: it joins each attempt, and starts the machine's ranks."""

from __future__ import annotations

import os
import signal
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, NoReturn

from lasgd.errors import ConfigurationError
from lasgd.launcher.control.heartbeat import Heartbeat, first_report
from lasgd.launcher.ddp.attempts import AttemptRegistry
from lasgd.launcher.ddp.command_digests import digest_parts
from lasgd.launcher.ddp.history import History
from lasgd.launcher.ddp.joining import wait_assigned, wait_reachable
from lasgd.launcher.ddp.offers import (
    Assignment,
    AttemptReport,
    AttemptStatus,
    Offer,
    Outcome,
    RunSettings,
)
from lasgd.launcher.ddp.one_start import OneStart
from lasgd.launcher.ddp.placeholders import fill, find_totals
from lasgd.launcher.ddp.program_hooks import NESTED_LAUNCHER
from lasgd.launcher.ddp.succession import Succession
from lasgd.launcher.ddp.worker_group import Host, report_outcome, stopped
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.processes.command_main import SHELL_SIGNAL_OFFSET
from lasgd.launcher.processes.gpus import visible_gpus
from lasgd.launcher.processes.program_command import ProgramCommand
from lasgd.launcher.sync.shared_folder import SharedFolder, check_folder
from lasgd.network.messaging.interfaces import listening_address
from lasgd.network.messaging.sockets import format_address, parse_address
from lasgd.system.output import report
from lasgd.system.tcp import reserve_port
from lasgd.system.user_input import read_variable

if TYPE_CHECKING:
    from lasgd.launcher.ddp.job_record import JobRecord


class Job(NamedTuple):
    """The options of one machine."""

    command: ProgramCommand
    ranks: int | None
    wait_s: float
    keeps_backend: bool
    sync: str | None = None
    """The folder of --sync, as the user has written it."""
    shutdown_timeout_s: float | None = None
    """The time between SIGTERM and SIGKILL. Without one, that of the first machine applies."""


class _Moved(Exception):
    """Ends the wait at one registry, because the job goes on at another."""

    def __init__(self, address: str):
        super().__init__(address)
        self.address = address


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
        self.settings: RunSettings | None = None
        """Those of the job, once this machine has taken part in a start."""
        self._job = job
        self._invitation = invitation
        self._ticket = ticket
        self._name = ssh_name[:64]
        self._is_quiet = is_quiet
        self._address = address
        self._ranks = count_ranks(job.ranks)
        self._totals = find_totals(job.command.words)
        self._parts = digest_parts(job.command.words, job.command.is_module)
        self._said = ""
        self._agent = os.urandom(8).hex()
        self._history = History()
        self._ended_s = time.perf_counter()  # of the previous start
        self._has_saved = False
        self._succession: Succession | None = None
        self._folder: SharedFolder | None = None
        self._record: JobRecord | None = None

    def wait_ended(self) -> Outcome:
        """Returns the outcome of the last attempt. Raises LasgdError if an attempt cannot begin."""
        job = self._job
        root = None if job.sync is None else check_folder(job.sync)
        if not self._ticket:
            wait_reachable(self._invitation, job.wait_s, bool(root), self._say)
        server_host, _ = parse_address(self._invitation.address)
        self._address = self._address or listening_address(server_host)
        outcome = Outcome(1, "the job has ended between two starts")
        with ExitStack() as stack:
            # In a folder that the machines share, two halves of a partition would mix their files.
            if root and not self._ticket:
                self._succession = Succession(self._invitation, self._address, job.wait_s)
                stack.callback(self._succession.close)
            try:
                outcome = self._wait_moves(root)
            finally:
                if self._record:
                    self._record.close(self._history, outcome)
            if self._succession and self._succession.registry:
                wait_serving(self._succession.registry, outcome, job.wait_s)
        if self._history.length > 1 and outcome.cause not in ("notice", "removal"):
            self._say(self._history.describe_job())
        return outcome

    def _wait_moves(self, root: Path | None) -> Outcome:
        """Follows the job from one registry to the next."""
        invitation = self._invitation
        while True:
            host = Host(invitation, self._address, self._job.keeps_backend, bool(self._name))
            with ExitStack() as stack:
                if root:  # its messenger uses the relay beside the registry
                    prefix = f"on {self._name}, " if self._name else ""
                    self._folder = SharedFolder(root, invitation, self._address, prefix)
                    stack.callback(self._folder.close)
                try:
                    return self._wait_attempts(host)
                except _Moved as move:
                    invitation = invitation._replace(address=move.address)

    def _wait_attempts(self, host: Host) -> Outcome:
        while True:
            with ExitStack() as stack:
                heartbeat = self._join(host, stack)
                try:
                    assignment = self._wait_assigned(heartbeat, host)
                except SystemExit as request:
                    signum = request.args[0] - SHELL_SIGNAL_OFFSET
                    if signum == signal.SIGTERM or not self._history.starts:
                        raise
                    # Ctrl-C on a machine of the job ends the job, also between two starts.
                    return report_outcome(heartbeat, stopped(signum, heartbeat.report.host))
                if assignment is None:
                    return heartbeat.status.outcome or Outcome()
                outcome = self._wait_start(heartbeat, assignment, host)
                if self._succession:
                    self._succession.learn(heartbeat.status, host.invitation.address)
            is_dropped = outcome.cause == "removal" and outcome.culprit == self._agent
            if is_dropped or not outcome.restarts:
                return outcome._replace(restarts=False)
            if self._record:
                self._record.add_restart(self._history, self._folder)
            self._say(outcome.message)
            if outcome.cause in ("arrival", "removal"):
                self._say("restarting all ranks")
            else:
                count = f"{self._history.restarts} of {assignment.settings.max_restarts}"
                self._say(f"restarting all ranks ({count})")

    def _wait_start(
        self, heartbeat: Heartbeat[AttemptReport, AttemptStatus], assignment: Assignment, host: Host
    ) -> Outcome:
        """Runs one start, and returns its outcome for this machine."""
        self.settings = assignment.settings
        if self._job.shutdown_timeout_s is not None:
            settings = assignment.settings._replace(shutdown_timeout_s=self._job.shutdown_timeout_s)
            assignment = assignment._replace(settings=settings)
        if assignment.history.starts:
            self._ended_s = time.perf_counter() - assignment.idle_s
        start = OneStart(heartbeat, assignment, host, self._folder)
        outcome = start.wait_prepared(self._job.command) or self._wait_ranks(start, heartbeat)
        summary = start.summarize(outcome, self._ended_s)._replace(culprit=outcome.culprit)
        self._history = assignment.history.add(summary)
        self._has_saved |= summary.has_saved
        self._ended_s = start.ended_s
        start.wait_copied(outcome)
        if outcome.restarts and start.signum:
            # The signal may have come after something else had already ended the start.
            own = stopped(start.signum, assignment.name, is_notice_survived=True)
            return own._replace(restarts=False)
        return outcome._replace(restarts=False) if start.must_leave else outcome

    def _wait_ranks(
        self, start: OneStart, heartbeat: Heartbeat[AttemptReport, AttemptStatus]
    ) -> Outcome:
        assignment = start.assignment
        words = fill(self._job.command.words, sum(assignment.ranks.values()))
        self._say(assignment.history.describe_next(assignment.ranks, self._totals))
        is_recorded = self._open_record(assignment)
        with ExitStack() as stack:
            if self._record:
                stack.enter_context(self._record.follow(assignment, heartbeat, self._folder))
            outcome = start.wait_outcome(replace(self._job.command, words=words), is_recorded)
        if outcome.exit_code == 0 and start.were_independent:
            self._say("the ranks ran independently, because none has called init_process_group")
        return outcome

    def _open_record(self, assignment: Assignment) -> bool:
        """Returns whether this launcher keeps the folder LASGD_RUN open for all starts."""
        is_first = assignment.name == next(iter(assignment.ranks))
        is_unattended = assignment.settings.max_restarts or self._folder
        if not ((is_first or self._record) and is_unattended and read_variable("LASGD_RUN")):
            return False
        from lasgd.launcher.ddp.job_record import JobRecord  # pydantic is slow to import

        self._record = self._record or JobRecord(os.environ["LASGD_RUN"])
        self._record.begin_start(assignment.history)
        return self._record.is_open

    def _join(self, host: Host, stack: ExitStack) -> Heartbeat[AttemptReport, AttemptStatus]:
        succession = self._succession
        checkpoint = self._folder.newest_checkpoint if self._folder else None
        offer = Offer(
            succession.registry.tickets[0] if succession and succession.registry else self._ticket,
            self._ranks,
            format_address(host.address, stack.enter_context(reserve_port())),
            self._parts,
            self._job.keeps_backend,
            self._agent,
            self._folder.contact if self._folder else None,
            self._history,
            time.perf_counter() - self._ended_s,
            self._totals,
            self._has_saved,
            checkpoint.steps if checkpoint else 0,
            succession.address if succession else "",
        )
        own = first_report(AttemptReport, host=self._name, offer=offer)
        heartbeat = stack.enter_context(closing(Heartbeat(host.invitation, own, AttemptStatus)))
        heartbeat.start()
        return heartbeat

    def _wait_assigned(
        self, heartbeat: Heartbeat[AttemptReport, AttemptStatus], host: Host
    ) -> Assignment | None:
        """Raises _Moved if the job goes on at another registry."""
        succession = self._succession
        current = host.invitation.address

        def check_registry() -> None:
            if succession:
                succession.learn(heartbeat.status, current)
                if address := succession.find_move(heartbeat, current, self.settings):
                    raise _Moved(address)

        wait_s = self._job.wait_s
        assignment = wait_assigned(
            heartbeat, current, wait_s, self._say, check_registry, host.uses_ssh
        )
        if succession:
            succession.learn(heartbeat.status, current)
            succession.stay()
        return assignment

    def _say(self, message: str) -> None:
        if message != self._said and not self._is_quiet:
            self._said = message
            report(message)


def wait_serving(registry: AttemptRegistry, own: Outcome, wait_s: float) -> None:
    """Keeps `registry` for the other machines if its own machine has been dropped."""
    if own.cause == "removal":
        report(f"{own.message}. This command goes on, because the others connect through it")
        registry.wait_unneeded(wait_s)


def count_ranks(requested: int | None) -> int:
    """Returns the number of ranks on this machine, for the value of --ranks."""
    return requested or max(1, len(visible_gpus()))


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
