"""The reports of the launchers, from which the lighthouse decides whether the run has succeeded.

Each launcher reports through a `MachineLink` to the lighthouse's `MachineRegistry`. The membership
service knows only the ranks that have connected. A launcher also knows the ranks that failed before
connecting, and how the scripts ended after training.

Each launcher always has a request open. The request is its heartbeat, and the reply tells it the
status of the run. Like the membership service, the registry is rebuilt after a restart.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import math
import os
import queue
import threading
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from lasgd.common.errors import LasgdError, MalformedMessageError, PeerError, escape_controls
from lasgd.common.protocol import (
    MAX_TEXT_LENGTH,
    PROTOCOL_VERSION,
    Count,
    Label,
    RandomId,
    Rank,
    Text,
    check_protocol,
    decode,
    decode_text,
    encode,
)
from lasgd.communication.network.key_value_service import ReplyCallback, RequestRejected
from lasgd.communication.network.store_client import StoreClient
from lasgd.communication.rendezvous.membership_messages import MAX_RANKS, Ranks
from lasgd.communication.rendezvous.membership_service import MembershipService
from lasgd.core.agreement.timeouts import POLL_INTERVAL_S
from lasgd.launcher.network.invitation import Invitation
from lasgd.system.host import MAX_HOST_NAME_LENGTH, host_name

MachineState = Literal["running", "finished", "left", "failed", "lost"]
"""Whether a machine's ranks are running, or else how they have ended. A running machine that stops
reporting is "lost" too."""

REPLY_AFTER_S = 3.0
"""A request is answered after this long, unless the run enters another phase before."""
SILENT_TIMEOUT_S = 20.0
"""A machine counts as absent after this long without a request, or without a reply."""
OUTAGE_TIMEOUT_S = 120.0
"""The outcome of a run waits this long for a silent machine, because the network may recover."""
CLOSED_TIMEOUT_S = 4.0
"""The outcome of a run waits this long for a machine whose connection was closed, which usually
means that its command was killed."""
MAX_MACHINES = 1024


class MachineReport(Struct, frozen=True, omit_defaults=True):
    """The state of one machine, which its launcher sends to the lighthouse."""

    connection: RandomId
    host: Label = ""
    place: Label = ""
    """A digest of the host name and working directory, so a restarted launcher keeps its name."""
    state: MachineState = "running"
    reason: Text = ""
    """Why the machine's ranks are no longer running."""
    exit_codes: Annotated[Sequence[tuple[Rank, int | None]], Meta(max_length=MAX_RANKS)] = ()
    """Every rank that the launcher has started, with its exit code, or with None while it runs."""
    leader: Rank | None = None
    """The rank whose script is expected to save the model, if this machine has finished the run."""
    version: Count = 0
    """The number of changes to the report. Two threads send it, so versions may be reordered."""
    known_phase: tuple[bool, bool, bool] | None = None
    """The last `RunStatus.phase` that the launcher has seen. The reply waits for a different phase,
    or for REPLY_AFTER_S."""


class RunStatus(Struct, frozen=True, omit_defaults=True):
    """The status of the run, with which the lighthouse replies to a launcher."""

    protocol: Count
    exit_code: int | None = None
    summary: Text = ""
    """Why the run has failed, or "". `exit_code` is None until the outcome is decided."""
    has_started: bool = False
    has_ended: bool = False
    """Whether training has finished. The scripts may still be running."""
    host_ranks: Ranks = msgspec.field(default_factory=list)
    """The ranks that are running on the machine of the lighthouse, and would be lost with it."""

    @property
    def phase(self) -> tuple[bool, bool, bool]:
        """The part of the status whose changes launchers learn at once."""
        return self.has_started, self.has_ended, self.exit_code is not None


def judge_run(machines: Sequence[MachineReport], missing_for_start: int) -> str | None:
    """Returns why the run has failed, "" if it has not, or None while that is undecided.

    Args:
        machines: The latest report of each machine. Machines that are no longer running are in the
            order in which they ended.
        missing_for_start: How many more running machines the run needs to start. It is 0 once it
            has started.
    """
    failures = [machine.reason for machine in machines if machine.state == "failed"]
    if missing_for_start > 0 and failures:
        return f"the run cannot start, because a machine has failed: {failures[0]}"
    leaders = [machine.leader for machine in machines if machine.leader is not None]
    if leaders:
        # The leader's script saves the model, so its end decides, whatever other ranks have done.
        return _judge_script(machines, leaders[-1])
    states = [machine.state for machine in machines]
    if "finished" in states:
        return ""
    if "running" in states:
        return None
    if not machines or states[-1] == "left":
        return ""
    reason = machines[-1].reason or "its ranks were lost"
    return f"no machine has finished the run. The last machine has failed: {reason}"


def _judge_script(machines: Sequence[MachineReport], leader: int) -> str | None:
    """Returns why the leader's script has failed, "" if it has succeeded, or None while it runs.

    The script of a rank that no launcher has reported counts as succeeded.
    """
    for machine in reversed(machines):
        exit_codes = dict(machine.exit_codes)
        if leader not in exit_codes:
            continue
        if exit_codes[leader] is None and machine.state == "running":
            return None
        return "" if exit_codes[leader] == 0 else leader_failure(leader, exit_codes[leader])
    return ""


def leader_failure(leader: int, exit_code: int | None) -> str:
    """Returns the message for a leader whose script has failed, or has no known `exit_code`."""
    if exit_code is None:
        return (
            f"training has finished, but the connection to the leader, rank {leader}, was lost "
            "while its script was running. Check on its machine whether the model has been saved"
        )
    return (
        f"training has finished, but the leader, rank {leader}, did not reach the end of its script"
    )


@dataclass
class _Machine:
    report: MachineReport
    name: str
    seen_s: float = 0.0
    lost_s: float = 0.0  # when it counts as lost, unless it reports again
    ended_s: float = math.inf  # when it first reported an end, or was killed
    is_connected: bool = True
    reply: ReplyCallback | None = None

    @property
    def is_present(self) -> bool:
        return self.is_connected and self.report.state == "running"


class MachineRegistry:
    """Collects the reports of the launchers.

    Runs on the store server's thread. Any thread may read the attributes.
    """

    operations: Collection[str] = ("machine", "disconnected")

    def __init__(
        self,
        membership: MembershipService,
        machines: int = 1,
        now_s: Callable[[], float] = time.perf_counter,
    ):
        """The run whose ranks `membership` tracks starts when `machines` machines are ready."""
        self.status = RunStatus(PROTOCOL_VERSION)
        self.host_connection = os.urandom(8).hex()
        """The connection ID of the launcher that runs in the lighthouse's own process."""
        self.events: queue.SimpleQueue[str] = queue.SimpleQueue()
        """The messages that announce when another machine joins or leaves."""
        self.names: dict[int, str] = {}
        """The machine name of every rank that a launcher has started."""
        self.is_needed = False
        """Whether the run is undecided, or another machine may not have learned the outcome."""
        self._membership = membership
        self._required = machines
        self._now_s = now_s
        self._machines: dict[str, _Machine] = {}  # by connection
        self._undecided_s = now_s()  # when the outcome was last undecided

    def handle_request(self, operation: str, arguments: list[bytes], reply: ReplyCallback) -> None:
        """Handles a launcher's report, or the relay's notice that a connection has closed."""
        if len(arguments) != 1:
            raise RequestRejected(f"{operation} takes one argument")
        [payload] = arguments
        now_s = self._now_s()
        try:
            if operation == "machine":
                report = decode(payload, "a launcher", "its report", schema=MachineReport)
                self._record(report, reply, now_s)
            else:
                self._record_disconnection(decode_text(payload), now_s)
                reply([])
        except MalformedMessageError as error:
            raise RequestRejected(str(error)) from error

    def tick(self, now_s: float) -> None:
        """Updates the attributes, notices silent machines, and sends the replies that are due."""
        self._judge_ranks(now_s)
        exit_code = self.status.exit_code
        if exit_code is None:
            self._undecided_s = now_s

        is_other_connected = False
        for connection, machine in self._machines.items():
            silent_s = now_s - machine.seen_s
            is_due = silent_s > REPLY_AFTER_S or machine.report.known_phase != self.status.phase
            if machine.reply and is_due:
                self._answer(machine.reply)
                machine.reply = None
            if silent_s > SILENT_TIMEOUT_S:
                self._announce_leaving(machine, f"it has not answered for {SILENT_TIMEOUT_S:g} s")
                machine.is_connected = False
            is_other_connected |= machine.is_connected and connection != self.host_connection
        may_be_uninformed = is_other_connected and now_s < self._undecided_s + SILENT_TIMEOUT_S
        self.is_needed = exit_code is None or may_be_uninformed

    def _record(self, report: MachineReport, reply: ReplyCallback, now_s: float) -> None:
        machine = self._machines.get(report.connection) or self._add(report)
        if report.version >= machine.report.version:
            self._update(machine, report, now_s)
        machine.is_connected = True
        machine.seen_s = now_s
        machine.lost_s = now_s + OUTAGE_TIMEOUT_S
        if report.known_phase is None:
            self.tick(now_s)
            self._answer(reply)
        else:
            machine.reply = reply

    def _update(self, machine: _Machine, report: MachineReport, now_s: float) -> None:
        if report.state == "running":
            machine.ended_s = math.inf
            if not machine.is_connected:
                self._announce(machine, "is back")
        else:
            # Reports are repeated, and the first one determines the order of the ends.
            machine.ended_s = min(machine.ended_s, now_s)
            if report.state != "finished":
                self._announce_leaving(machine, report.reason or "its ranks have stopped")
        machine.report = report

    def _add(self, report: MachineReport) -> _Machine:
        # A standalone lighthouse serves the next attempt, whose outcome must not depend on the
        # machines of the previous attempt.
        is_attempt_over = self.status.exit_code is not None and not self.status.has_ended
        if is_attempt_over and self.host_connection not in self._machines:
            self._machines.clear()
        if len(self._machines) >= MAX_MACHINES:
            raise RequestRejected(f"{MAX_MACHINES:,} machines have joined already")
        machine = _Machine(report, self._choose_name(report))
        self._machines[report.connection] = machine
        self._announce(machine, "has joined")
        return machine

    def _choose_name(self, report: MachineReport) -> str:
        """Returns a name that is unused, or was used by an ended launcher of the same `place`."""
        if report.connection == self.host_connection:
            return host_name()
        taken = {host_name()}
        for other in self._machines.values():
            if other.is_present or other.report.place != report.place:
                taken.add(other.name)
        host = report.host[:MAX_HOST_NAME_LENGTH]
        names = itertools.chain([host], (f"{host}-{number}" for number in itertools.count(2)))
        return next(name for name in names if name not in taken)

    def _record_disconnection(self, connection: str, now_s: float) -> None:
        machine = self._machines.get(connection)
        if machine is None:
            return
        self._announce_leaving(machine, "its command was killed, or its connection was cut")
        machine.is_connected = False
        # After a longer silence, it is the lighthouse that has closed the connection, during an
        # outage from which the machine may recover.
        if now_s - machine.seen_s < SILENT_TIMEOUT_S - REPLY_AFTER_S:
            machine.lost_s = now_s + CLOSED_TIMEOUT_S
            machine.ended_s = min(machine.ended_s, now_s)

    def _announce_leaving(self, machine: _Machine, reason: str) -> None:
        if machine.is_present and self.status.exit_code is None:
            self._announce(machine, f"has left, because {reason}")

    def _announce(self, machine: _Machine, event: str) -> None:
        if machine.report.connection != self.host_connection:
            self.events.put(f"{machine.name} {event}")

    def _answer(self, reply: ReplyCallback) -> None:
        reply([encode(msgspec.to_builtins(self.status))])

    def _reports(self, now_s: float) -> list[MachineReport]:
        """Returns the latest reports as `judge_run` needs them."""
        reports = []
        for machine in sorted(self._machines.values(), key=lambda m: min(m.ended_s, m.lost_s)):
            report = machine.report
            # Ranks exit with their launcher. If a rank is present, the launcher has only lost its
            # connection, as when a laptop wakes up, and will reconnect for its next report.
            has_live_rank = any(rank in self._membership.present for rank, _ in report.exit_codes)
            if report.state == "running" and now_s > machine.lost_s and not has_live_rank:
                reason = "its command was killed or has lost its connection"
                report = replace(report, state="lost", reason=reason)
            reports.append(report)
        return reports

    def _judge_ranks(self, now_s: float) -> None:
        """Decides the outcome, and tells the membership service which ranks have exited."""
        membership = self._membership
        reports = self._reports(now_s)
        exited, host_ranks, names = set(), [], {}
        for report in reports:
            for rank, code in report.exit_codes:
                names[rank] = self._machines[report.connection].name
                if code is not None or report.state == "lost":
                    exited.add(rank)
                elif report.connection == self.host_connection:
                    host_ranks.append(rank)
        self.names = names
        membership.report_exited(frozenset(exited))

        missing_for_start = 0
        if not membership.has_started:
            missing_for_start = self._required - sum(each.state == "running" for each in reports)
        failure = judge_run(reports, missing_for_start)
        self.status = replace(
            self.status,
            exit_code=None if failure is None else int(bool(failure)),
            summary=(failure or "")[:MAX_TEXT_LENGTH],
            has_started=membership.has_started,
            has_ended=membership.has_ended,
            host_ranks=host_ranks,
        )


# The launcher's side


RETRY_INTERVAL_S = 0.5
DELIVERY_TIMEOUT_S = 5.0
"""How long the launcher waits for the reply to a changed report. After that, the background thread
resends the report."""


class MachineLink:
    """Reports this machine's state to the `MachineRegistry`, and receives the status of the run.

    A background thread keeps a request open.
    """

    def __init__(self, invitation: Invitation, connection: str = ""):
        """Joins the run, which from here on waits for this machine. Raises LasgdError."""
        place = hashlib.sha256(os.fsencode(f"{host_name()} {os.getcwd()}")).hexdigest()
        self.report = MachineReport(connection or os.urandom(8).hex(), host_name(), place)
        self._client = StoreClient(
            invitation.address, invitation.secret, False, self.report.connection
        )
        self._closed = threading.Event()
        self.is_reachable = True
        """Whether the latest request has been answered."""
        with contextlib.ExitStack() as on_error:
            on_error.callback(self.close)
            try:
                self.status = self._request(self.report, SILENT_TIMEOUT_S)
                """The latest `RunStatus`. The caller's and the background thread replace it."""
            except OSError:
                raise PeerError(
                    f"the lighthouse at {invitation.address} is gone. See the output of the first "
                    "machine's command"
                ) from None
            on_error.pop_all()
        threading.Thread(target=self._follow_run, name="lasgd-machine", daemon=True).start()

    def close(self) -> None:
        """Closes the connection, which tells the lighthouse that this machine is done with it."""
        self._closed.set()
        self._client.close()

    def wait_reported(self, reason: str = "", **fields: Any) -> None:
        """Changes fields of the report, sends it, and updates `status` and `is_reachable`."""
        reason = escape_controls(reason)[:MAX_TEXT_LENGTH]
        self.report = replace(self.report, reason=reason, version=self.report.version + 1, **fields)
        try:
            self.status = self._request(self.report, DELIVERY_TIMEOUT_S)
            self.is_reachable = True
        except (OSError, LasgdError) as error:
            self.is_reachable &= isinstance(error, TimeoutError)  # the link may just be slow

    def _follow_run(self) -> None:
        while not self._closed.wait(POLL_INTERVAL_S if self.is_reachable else RETRY_INTERVAL_S):
            previous = self.status
            known_phase = previous.phase if self.is_reachable else None
            report = replace(self.report, known_phase=known_phase)
            try:
                self.status = self._request(report, SILENT_TIMEOUT_S)
                self.is_reachable = True
            except (OSError, LasgdError):
                # A request that was lost in an outage can time out after a later one was answered.
                if self.status is previous:
                    self.is_reachable = False

    def _request(self, report: MachineReport, timeout_s: float) -> RunStatus:
        payload = encode(msgspec.to_builtins(report))
        status = self._client.request_json(
            "machine", payload, timeout_s=timeout_s, schema=RunStatus
        )
        check_protocol(status.protocol, "the first machine")
        return status
