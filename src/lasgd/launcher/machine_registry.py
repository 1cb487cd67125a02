"""The lighthouse's record of the launchers, from which it decides whether the run has succeeded.

The membership service knows only the ranks that have connected. A launcher also knows those that
failed before that, and how their scripts ended afterwards. Like the membership service, the
registry is rebuilt after a restart.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import astuple, dataclass, field, replace
from typing import Annotated, Literal

from msgspec import Meta

from lasgd.library.common.errors import MalformedMessageError, escape_controls
from lasgd.library.common.protocol import Label, RandomId, Rank, decode, decode_text, encode
from lasgd.library.communication.network.key_value_service import ReplyCallback, RequestRejected
from lasgd.library.communication.rendezvous.membership_messages import MAX_RANKS, Ranks
from lasgd.library.communication.rendezvous.membership_service import MembershipService

MachineState = Literal["running", "finished", "left", "failed", "lost"]
"""Whether a machine has ranks, or else how they have ended. One that stops reporting while running
is lost too."""

SILENT_TIMEOUT_S = 120.0
"""How long the lighthouse waits for a machine that is silent, because the network may recover."""
CLOSED_TIMEOUT_S = 4.0
"""The same if its connection was closed, which usually means that its command was killed."""
MAX_REPORT_INTERVAL_S = 15.0
"""A connected launcher reports at least this often, so the lighthouse stays this long for it to
learn the outcome."""
MAX_FAILURE_LENGTH = 500
MAX_MACHINES = 4096

_Failure = Annotated[str, Meta(max_length=MAX_FAILURE_LENGTH)]
_QuotedFailure = Annotated[str, Meta(max_length=2 * MAX_FAILURE_LENGTH)]
_ExitCodes = Annotated[list[tuple[Rank, int | None]], Meta(max_length=MAX_RANKS)]
_Report = tuple[RandomId, MachineState, _ExitCodes, _Failure, Rank | None, Label]
_Status = tuple[bool, bool, bool, _QuotedFailure, Ranks]


@dataclass(frozen=True)
class MachineReport:
    """What a launcher tells the lighthouse about its machine."""

    name: str
    """The random name of the launcher's connection."""
    state: MachineState = "running"
    exit_codes: dict[int, int | None] = field(default_factory=dict)
    """The exit code of every rank that the launcher has started, or None while it runs."""
    failure: str = ""
    leader: int | None = None
    """The rank whose script is expected to save the model, if this machine has finished the run."""
    host: str = "a machine"

    def encode(self) -> bytes:
        """Returns the argument of a request."""
        failure = escape_controls(self.failure)[:MAX_FAILURE_LENGTH]
        exit_codes = list(self.exit_codes.items())
        return encode([self.name, self.state, exit_codes, failure, self.leader, self.host])

    @staticmethod
    def decode(payload: bytes) -> MachineReport:
        """Parses the result of `encode`. Raises MalformedMessageError for anything else."""
        name, state, exit_codes, *rest = decode(payload, "a launcher", "its report", schema=_Report)
        return MachineReport(name, state, dict(exit_codes), *rest)


@dataclass(frozen=True)
class RunStatus:
    """The lighthouse's reply to a report."""

    has_started: bool = False
    has_ended: bool = False
    """Whether training has finished. The scripts may still be running."""
    is_decided: bool = False
    """Whether `failure` is the outcome of the run."""
    failure: str = ""
    host_ranks: tuple[int, ...] = ()
    """The ranks that are running on the machine of the lighthouse, and would be lost with it."""

    def encode(self) -> bytes:
        """Returns the result of a request."""
        return encode(astuple(self))

    @staticmethod
    def decode(payload: bytes) -> RunStatus:
        """Parses the result of `encode`. Raises MalformedMessageError for anything else."""
        *fields, host_ranks = decode(
            payload, "the lighthouse", "the status of the run", schema=_Status
        )
        return RunStatus(*fields, host_ranks=tuple(host_ranks))


def judge_run(machines: Sequence[MachineReport], missing_for_start: int) -> str | None:
    """Returns why the run has failed, "" if it has not, or None while that is undecided.

    Args:
        machines: The latest reports. Those of machines that are no longer running are in the order
            of their ends.
        missing_for_start: How many more running machines the run needs to start. It is 0 once it
            has started.
    """
    failures = [machine.failure for machine in machines if machine.state == "failed"]
    if missing_for_start > 0 and failures:
        return f"the run cannot start, because a machine has failed: {failures[0]}"
    leaders = [machine.leader for machine in machines if machine.leader is not None]
    if leaders:
        # The leader's script saves the model, so its end decides, whatever the others have done.
        verdicts = {"running": None, "succeeded": "", "failed": leader_failure(leaders[-1])}
        return verdicts[script_state(machines, leaders[-1])]
    states = [machine.state for machine in machines]
    if "finished" in states:
        return ""
    if "running" in states:
        return None
    if not machines or states[-1] == "left":
        return ""
    reason = machines[-1].failure or "its ranks were lost"
    return f"no machine has finished the run. The last one has failed: {reason}"


def script_state(
    machines: Sequence[MachineReport], rank: int
) -> Literal["running", "succeeded", "failed"]:
    """Returns what has become of the script of `rank`.

    A rank that no launcher has reported counts as succeeded.
    """
    owners = [machine for machine in machines if rank in machine.exit_codes]
    if not owners:
        return "succeeded"
    machine = owners[-1]
    if machine.exit_codes[rank] == 0:
        return "succeeded"
    if machine.exit_codes[rank] is None and machine.state == "running":
        return "running"
    return "failed"


def leader_failure(leader: int) -> str:
    """Returns the message for a run whose leader has not completed its script."""
    return (
        f"training has finished, but the leader, rank {leader}, did not reach the end of its script"
    )


@dataclass
class _Machine:
    report: MachineReport
    seen_s: float
    ended_s: float = math.inf  # when it first reported that its ranks have exited
    closed_s: float = math.inf  # when its connection was closed

    @property
    def lost_s(self) -> float:
        return min(self.seen_s + SILENT_TIMEOUT_S, self.closed_s + CLOSED_TIMEOUT_S)

    @property
    def end_s(self) -> float:
        return min(self.ended_s, self.closed_s, self.lost_s)

    def report_at(self, now_s: float, present: Collection[int]) -> MachineReport:
        # Ranks exit with their launcher. If one is `present`, the launcher has only lost a
        # connection, as when a laptop wakes up, and its next report will come over a new one.
        has_live_rank = any(rank in present for rank in self.report.exit_codes)
        if self.report.state == "running" and now_s > self.lost_s and not has_live_rank:
            return replace(
                self.report,
                state="lost",
                failure="its command was killed or has lost its connection",
            )
        return self.report


class MachineRegistry:
    """Collects the reports of the launchers.

    Runs on the store server's thread; any thread may read the attributes.
    """

    operations: Collection[str] = ("machine", "script_state", "disconnected")

    def __init__(
        self,
        membership: MembershipService,
        machines: int = 1,
        now_s: Callable[[], float] = time.perf_counter,
    ):
        """The run whose ranks `membership` tracks starts when `machines` machines are ready."""
        self.status = RunStatus()
        self.others: tuple[MachineReport, ...] = ()
        """The latest reports of all machines except the host."""
        self.hosts: dict[int, str] = {}
        """The host name of every rank that a launcher has started."""
        self.is_needed = False
        """Whether another machine is still running, or waits for the outcome of the run."""
        self._host = ""  # see `set_host`
        self._membership = membership
        self._required = machines
        self._now_s = now_s
        self._machines: dict[str, _Machine] = {}
        self._undecided_s = now_s()  # when the outcome was last undecided

    def set_host(self, name: str) -> None:
        """Names the launcher in whose process the lighthouse runs, before its first report."""
        self._host = name

    def handle_request(self, operation: str, arguments: list[bytes], answer: ReplyCallback) -> None:
        """Handles one of the `operations`.

        They are a launcher's report, a rank's question about the script of the leader, and the
        relay's notice that a connection was closed.
        """
        if len(arguments) != 1:
            raise RequestRejected(f"{operation} takes one argument")
        try:
            answer([self._reply(operation, arguments[0], self._now_s())])
        except MalformedMessageError as error:
            raise RequestRejected(str(error)) from error

    def _reply(self, operation: str, argument: bytes, now_s: float) -> bytes:
        if operation == "script_state":
            rank = decode(argument, "a rank", operation, schema=Rank)
            return script_state(self._reports(now_s), rank).encode()
        if operation == "machine":
            self._record(MachineReport.decode(argument), now_s)
        else:
            self._record_disconnection(decode_text(argument), now_s)
        self.tick(now_s)
        return self.status.encode()

    def _record(self, report: MachineReport, now_s: float) -> None:
        previous = self._machines.get(report.name)
        if previous is None:
            # A standalone lighthouse serves the next attempt, whose outcome must not depend on the
            # machines of the last one.
            is_attempt_over = self.status.is_decided and not self.status.has_ended
            if is_attempt_over and not self._host:
                self._machines.clear()
            if len(self._machines) >= MAX_MACHINES:
                raise RequestRejected(f"{MAX_MACHINES:,} machines are registered already")
        machine = _Machine(report, now_s)
        self._machines[report.name] = machine
        if report.state != "running":
            # Reports are repeated, and the first one determines the order of the ends.
            machine.ended_s = now_s
            if previous is not None:
                machine.ended_s = min(now_s, previous.ended_s)

    def _record_disconnection(self, name: str, now_s: float) -> None:
        machine = self._machines.get(name)
        if machine is None:
            return
        # After a longer silence, it is the lighthouse that has closed the connection, during an
        # outage from which the machine may recover.
        is_sudden = now_s - machine.seen_s < MAX_REPORT_INTERVAL_S
        machine.closed_s = now_s if is_sudden else math.inf

    def _reports(self, now_s: float) -> list[MachineReport]:
        machines = sorted(self._machines.values(), key=lambda machine: machine.end_s)
        return [machine.report_at(now_s, self._membership.present) for machine in machines]

    def tick(self, now_s: float) -> None:
        """Updates the attributes, and tells the membership service which ranks have exited."""
        reports = self._reports(now_s)
        running = [report for report in reports if report.state == "running"]
        membership = self._membership
        membership.report_exited(_exited_ranks(reports))

        missing_for_start = 0
        if not membership.has_started:
            missing_for_start = self._required - len(running)
        failure = judge_run(reports, missing_for_start)
        if failure is None:
            self._undecided_s = now_s
        self.status = RunStatus(
            has_started=membership.has_started,
            has_ended=membership.has_ended,
            is_decided=failure is not None,
            failure=failure or "",
            host_ranks=self._running_host_ranks(),
        )
        self.hosts = {rank: report.host for report in reports for rank in report.exit_codes}
        self.others = tuple(report for report in reports if report.name != self._host)

        # A connected launcher learns the outcome from the reply to its next report.
        may_be_uninformed = now_s < self._undecided_s + MAX_REPORT_INTERVAL_S
        self.is_needed = failure is None or (may_be_uninformed and self._is_other_connected(now_s))

    def _running_host_ranks(self) -> tuple[int, ...]:
        host = self._machines.get(self._host)
        if host is None:
            return ()
        return tuple(rank for rank, code in host.report.exit_codes.items() if code is None)

    def _is_other_connected(self, now_s: float) -> bool:
        others = [machine for name, machine in self._machines.items() if name != self._host]
        return any(machine.closed_s > now_s and machine.lost_s > now_s for machine in others)


def _exited_ranks(reports: Sequence[MachineReport]) -> frozenset[int]:
    """Returns the ranks that have an exit code, and all ranks of the lost machines."""
    exited = set()
    for report in reports:
        for rank, code in report.exit_codes.items():
            if code is not None or report.state == "lost":
                exited.add(rank)
    return frozenset(exited)
