"""Runs a DDP program on one machine: it joins each attempt, and starts the machine's ranks."""

from __future__ import annotations

import os
import signal
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, NoReturn

from lasgd.errors import ConfigurationError, PeerError
from lasgd.launcher.control.heartbeat import DELIVERY_TIMEOUT_S, Heartbeat, first_report
from lasgd.launcher.ddp.command_digests import digest_parts
from lasgd.launcher.ddp.history import History
from lasgd.launcher.ddp.offers import Assignment, AttemptReport, AttemptStatus, Offer, Outcome
from lasgd.launcher.ddp.one_start import OneStart
from lasgd.launcher.ddp.placeholders import fill, find_totals
from lasgd.launcher.ddp.program_hooks import NESTED_LAUNCHER
from lasgd.launcher.ddp.worker_group import Host, find_lasting_error, report_outcome, stopped
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.network.reachability import UnreachableError
from lasgd.launcher.processes.command_main import SHELL_SIGNAL_OFFSET
from lasgd.launcher.processes.gpus import visible_gpus
from lasgd.launcher.processes.program_command import ProgramCommand
from lasgd.launcher.sync.shared_folder import SharedFolder, check_folder
from lasgd.network.messaging.interfaces import listening_address
from lasgd.network.messaging.protocol import require
from lasgd.network.messaging.sockets import format_address, parse_address
from lasgd.system.output import report
from lasgd.system.tcp import reserve_port
from lasgd.system.timeouts import POLL_INTERVAL_S
from lasgd.system.user_input import read_variable

if TYPE_CHECKING:
    from lasgd.launcher.ddp.job_record import JobRecord

ANNOUNCE_AFTER_S = 2.0
RETRY_INTERVAL_S = 1.0


class Job(NamedTuple):
    """The options of one machine."""

    command: ProgramCommand
    ranks: int | None
    wait_s: float
    keeps_backend: bool
    sync: str | None = None
    """The folder of --sync, as the user has written it."""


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
        self._address = address
        self._ranks = count_ranks(job.ranks)
        self._totals = find_totals(job.command.words)
        self._parts = digest_parts(job.command.words, job.command.is_module)
        self._said = ""
        self._agent = os.urandom(8).hex()
        self._history = History()
        self._ended_s = time.perf_counter()  # of the previous start
        self._folder: SharedFolder | None = None
        self._record: JobRecord | None = None

    def wait_ended(self) -> Outcome:
        """Returns the outcome of the last attempt. Raises LasgdError if an attempt cannot begin."""
        root = None if self._job.sync is None else check_folder(self._job.sync)
        if not self._ticket:
            self._wait_reachable(time.perf_counter() + self._job.wait_s)
        invitation = self._invitation
        address = self._address or listening_address(parse_address(invitation.address)[0])
        host = Host(invitation, address, self._job.keeps_backend, uses_ssh=bool(self._name))
        outcome = Outcome(1, "the job has ended between two starts")
        with ExitStack() as stack:
            if root:
                prefix = f"on {self._name}, " if self._name else ""
                self._folder = SharedFolder(root, invitation, address, prefix)
                stack.callback(self._folder.close)
            try:
                outcome = self._wait_attempts(host)
            finally:
                if self._record:
                    self._record.close(self._history, outcome)
        if self._history.length > 1 and outcome.cause != "notice":
            self._say(self._history.describe_job())
        return outcome

    def _wait_attempts(self, host: Host) -> Outcome:
        while True:
            with ExitStack() as stack:
                heartbeat = self._join(host, stack)
                try:
                    assignment = self._wait_assigned(heartbeat)
                except SystemExit as request:
                    signum = request.args[0] - SHELL_SIGNAL_OFFSET
                    if signum == signal.SIGTERM or not self._history.starts:
                        raise
                    # Ctrl-C on a machine of the job ends the job, also between two starts.
                    return report_outcome(heartbeat, stopped(signum, heartbeat.report.host))
                if assignment is None:
                    return heartbeat.status.outcome or Outcome()
                outcome = self._wait_start(OneStart(heartbeat, assignment, host, self._folder))
            if not outcome.restarts:
                return outcome
            if self._record:
                self._record.add_restart(self._history)
            self._say(outcome.message)
            count = f" ({self._history.restarts} of {assignment.settings.max_restarts})"
            self._say(f"restarting all ranks{'' if outcome.cause == 'arrival' else count}")

    def _wait_start(self, start: OneStart) -> Outcome:
        """Runs one start, and returns its outcome for this machine."""
        assignment = start.assignment
        if assignment.history.starts:
            self._ended_s = time.perf_counter() - assignment.idle_s
        outcome = start.wait_prepared()
        if outcome is None:
            self._say(assignment.history.describe_next(assignment.ranks, self._totals))
            words = fill(self._job.command.words, sum(assignment.ranks.values()))
            command = replace(self._job.command, words=words)
            outcome = start.wait_outcome(command, self._open_record(assignment))
            if outcome.exit_code == 0 and start.were_independent:
                self._say("the ranks ran independently, because none has called init_process_group")
        self._history = assignment.history.add(start.summarize(outcome, self._ended_s))
        self._ended_s = start.ended_s
        start.wait_copied(outcome)
        if outcome.restarts and start.signum:
            # The signal may have come after something else had already ended the start.
            own = stopped(start.signum, assignment.name, is_notice_survived=True)
            return own._replace(restarts=False)
        return outcome._replace(restarts=False) if start.must_leave else outcome

    def _open_record(self, assignment: Assignment) -> bool:
        """Returns whether this launcher keeps the folder LASGD_RUN open for all starts."""
        is_first = assignment.name == next(iter(assignment.ranks))
        if not (is_first and assignment.settings.max_restarts and read_variable("LASGD_RUN")):
            return False
        from lasgd.launcher.ddp.job_record import JobRecord  # pydantic is slow to import

        self._record = self._record or JobRecord(os.environ["LASGD_RUN"])
        self._record.begin_start(assignment.history)
        return self._record.is_open

    def _wait_reachable(self, deadline_s: float) -> None:
        """Waits for the first machine's command, which in a sweep may not have started yet."""
        was_rejected = False
        while True:
            try:
                return self._invitation.wait_checked()
            except UnreachableError as error:
                # No cause means that a port mapping has answered in the place of the command.
                is_alive = isinstance(error.__cause__, ConnectionRefusedError | None)
                # The machines of an unattended job come up in any order.
                if not (is_alive or self._job.sync) or time.perf_counter() > deadline_s:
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

    def _join(self, host: Host, stack: ExitStack) -> Heartbeat[AttemptReport, AttemptStatus]:
        offer = Offer(
            self._ticket,
            self._ranks,
            format_address(host.address, stack.enter_context(reserve_port())),
            self._parts,
            self._job.keeps_backend,
            self._agent,
            self._folder.contact if self._folder else None,
            self._history,
            time.perf_counter() - self._ended_s,
            self._totals,
        )
        own = first_report(AttemptReport, host=self._name, offer=offer)
        heartbeat = stack.enter_context(closing(Heartbeat(self._invitation, own, AttemptStatus)))
        heartbeat.start()
        return heartbeat

    def _wait_assigned(
        self, heartbeat: Heartbeat[AttemptReport, AttemptStatus]
    ) -> Assignment | None:
        """Returns None if the registry has sent an outcome in the place of an assignment."""
        wait_s = self._job.wait_s
        begin_s = time.perf_counter()
        offer = heartbeat.report.offer
        assert offer is not None
        # Even without time to wait, a first machine that is ready gets a chance to answer.
        heartbeat.wait_reported()
        while not (assignment := (status := heartbeat.status).assignment):
            if status.outcome:
                return None
            if error := find_lasting_error(heartbeat, uses_ssh=bool(self._name)):
                raise error
            now_s = time.perf_counter()
            is_answered = now_s - heartbeat.heard_s < DELIVERY_TIMEOUT_S and heartbeat.is_reachable
            if status.is_waiting and is_answered:
                begin_s = now_s
                self._say(
                    "the job is running. It admits this machine at a checkpoint, if it has room "
                    "and can divide its batch among the new number of ranks"
                )
            elif now_s - begin_s > wait_s:
                problem = (
                    status.obstacle or "the other machines have not joined, or are in another run"
                )
                if not is_answered:
                    problem = f"the first machine does not respond at {self._invitation.address}"
                raise PeerError(f"after {wait_s:g} s, {problem}. Start all commands again")
            elif now_s - begin_s > ANNOUNCE_AFTER_S and is_answered and status.obstacle:
                self._say(f"waiting for up to {wait_s:g} s for further machines. {status.obstacle}")
            elif now_s - begin_s > ANNOUNCE_AFTER_S and is_answered:
                self._say(f"waiting for up to {wait_s:g} s until all machines have joined")
            elif now_s - begin_s > ANNOUNCE_AFTER_S:
                self._say(
                    f"waiting for up to {wait_s:g} s for the first machine's command at "
                    f"{self._invitation.address}, with the same invitation or LASGD_SECRET"
                )
            heartbeat.update(offer=offer._replace(idle_s=now_s - self._ended_s))
            time.sleep(POLL_INTERVAL_S)
        is_valid = assignment.ranks.get(assignment.name) == self._ranks
        require(is_valid, "the first machine", "the ranks", "their count is wrong")
        heartbeat.update(offer=None)
        return assignment

    def _say(self, message: str) -> None:
        if message != self._said and not self._is_quiet:
            self._said = message
            report(message)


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
