"""Decides from the reports of the agents whether an elastic run has succeeded.

The membership service knows only the ranks that have connected. An agent also knows the ranks that
failed before connecting, and how the scripts ended after training.
"""

from __future__ import annotations

import itertools
import math
import os
import queue
import time
from collections.abc import Callable, Sequence
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from lasgd.elastic.lighthouse.membership_messages import MAX_RANKS, Ranks
from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.launcher.control.heartbeat import SILENT_TIMEOUT_S, MachineReport, RunStatus
from lasgd.launcher.control.machine_registry import Machine, MachineRegistry
from lasgd.network.messaging.protocol import MAX_TEXT_LENGTH, PROTOCOL_VERSION, Rank
from lasgd.system.host import MAX_HOST_NAME_LENGTH, host_name

REPLY_AFTER_S = 3.0
OUTAGE_TIMEOUT_S = 120.0
"""The outcome of a run waits this long for a silent machine, because the network may recover."""
CLOSED_TIMEOUT_S = 4.0
"""The outcome of a run waits this long for a machine whose connection was closed, which usually
means that its command was killed."""


class ElasticReport(MachineReport, frozen=True):
    """The state of a machine whose ranks come and go."""

    operation = "machine"

    exit_codes: Annotated[Sequence[tuple[Rank, int | None]], Meta(max_length=MAX_RANKS)] = ()
    """Every rank that the agent has started, with its exit code, or with None while it runs."""
    leader: Rank | None = None
    """The rank whose script is expected to save the model, if this machine has finished the run."""


class ElasticStatus(RunStatus, frozen=True):
    """The status of an elastic run."""

    host_ranks: Ranks = msgspec.field(default_factory=list)
    """The ranks that are running on the machine of the lighthouse, and would be lost with it."""


def judge_run(machines: Sequence[ElasticReport], missing_for_start: int) -> str | None:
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


def _judge_script(machines: Sequence[ElasticReport], leader: int) -> str | None:
    """Returns why the leader's script has failed, "" if it has succeeded, or None while it runs.

    The script of a rank that no agent has reported counts as succeeded.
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


class ElasticRegistry(MachineRegistry[ElasticReport]):
    """Lets machines join and leave at any time. Any thread may read the attributes."""

    def __init__(
        self,
        membership: MembershipService,
        machines: int = 1,
        now_s: Callable[[], float] = time.perf_counter,
    ):
        """The run whose ranks `membership` tracks starts when `machines` machines are ready."""
        super().__init__(ElasticReport, REPLY_AFTER_S, now_s)
        self.status = ElasticStatus(PROTOCOL_VERSION)
        self.host_connection = os.urandom(8).hex()
        """The connection ID of the agent that runs in the lighthouse's own process."""
        self.events: queue.SimpleQueue[str] = queue.SimpleQueue()
        """The messages that announce when another machine joins or leaves."""
        self.names: dict[int, str] = {}
        """The machine name of every rank that an agent has started."""
        self.is_needed = False
        """Whether the run is undecided, or another machine may not have learned the outcome."""
        self._membership = membership
        self._required = machines
        self._machine_names: dict[str, str] = {}  # by connection, like the next
        self._ended_s: dict[str, float] = {}  # when a machine first reported an end
        self._undecided_s = now_s()  # when the outcome was last undecided

    def _status_for(self, report: ElasticReport) -> RunStatus:
        return self.status

    def _judge(self, now_s: float) -> None:
        self._judge_ranks(now_s)
        is_undecided = self.status.exit_code is None
        if is_undecided:
            self._undecided_s = now_s
        connected = {key for key, machine in self._machines.items() if machine.is_connected}
        has_others = bool(connected - {self.host_connection})
        may_be_uninformed = has_others and now_s < self._undecided_s + SILENT_TIMEOUT_S
        self.is_needed = is_undecided or may_be_uninformed

    def _add(self, report: ElasticReport) -> Machine[ElasticReport]:
        # A standalone lighthouse serves the next attempt, whose outcome must not depend on the
        # machines of the previous attempt.
        is_attempt_over = self.status.exit_code is not None and not self.status.has_ended
        if is_attempt_over and self.host_connection not in self._machines:
            self._machines.clear()
        name = self._choose_name(report)
        machine = super()._add(report)
        self._machine_names[report.connection] = name
        self._announce(report, "has joined")
        return machine

    def _choose_name(self, report: ElasticReport) -> str:
        """Returns a name that is unused, or was used by an ended agent of the same `place`."""
        if report.connection == self.host_connection:
            return host_name()
        taken = {host_name()}
        for connection, other in self._machines.items():
            if other.is_present or other.report.place != report.place:
                taken.add(self._machine_names[connection])
        host = report.host[:MAX_HOST_NAME_LENGTH]
        names = itertools.chain([host], (f"{host}-{number}" for number in itertools.count(2)))
        return next(name for name in names if name not in taken)

    def _on_change(
        self, machine: Machine[ElasticReport], report: ElasticReport, now_s: float
    ) -> None:
        if report.state != "running":
            # Reports are repeated, and the first one determines the order of the ends.
            self._ended_s.setdefault(report.connection, now_s)
            if report.state != "finished":
                self._on_disconnection(machine, report.reason or "its ranks have stopped")
        elif not machine.is_connected:
            self._announce(report, "is back")

    def _on_disconnection(self, machine: Machine[ElasticReport], reason: str) -> None:
        if machine.is_present and self.status.exit_code is None:
            self._announce(machine.report, f"has left, because {reason}")

    def _announce(self, report: ElasticReport, event: str) -> None:
        if report.connection != self.host_connection:
            self.events.put(f"{self._machine_names[report.connection]} {event}")

    def _reports(self, now_s: float) -> list[ElasticReport]:
        """Returns the latest reports as `judge_run` needs them."""
        reports = []
        for machine in sorted(self._machines.values(), key=self._end_time_s):
            report = machine.report
            lost_s = min(machine.seen_s + OUTAGE_TIMEOUT_S, machine.closed_s + CLOSED_TIMEOUT_S)
            # Ranks exit with their agent. If a rank is present, the agent has only lost its
            # connection, as when a laptop wakes up, and will reconnect for its next report.
            has_live_rank = any(rank in self._membership.present for rank, _ in report.exit_codes)
            if report.state == "running" and now_s > lost_s and not has_live_rank:
                reason = "its command was killed or has lost its connection"
                report = replace(report, state="lost", reason=reason)
            reports.append(report)
        return reports

    def _end_time_s(self, machine: Machine[ElasticReport]) -> float:
        reported_s = self._ended_s.get(machine.report.connection, math.inf)
        return min(reported_s, machine.closed_s, machine.seen_s + OUTAGE_TIMEOUT_S)

    def _judge_ranks(self, now_s: float) -> None:
        """Decides the outcome, and tells the membership service which ranks have exited."""
        membership = self._membership
        reports = self._reports(now_s)
        exited, host_ranks, names = set(), [], {}
        for report in reports:
            for rank, code in report.exit_codes:
                names[rank] = self._machine_names[report.connection]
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
