"""The first machine's registry, which starts each attempt of a DDP program and decides its outcome.

An agent reports an `Offer` until it gets an `Assignment`, and has a new connection in each attempt.
An attempt succeeds when all machines have succeeded, and fails with the first failure.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Annotated, NamedTuple

from msgspec import Meta

from lasgd.launcher.control.heartbeat import ExitCode, MachineReport, RunStatus
from lasgd.launcher.control.machine_registry import MAX_MACHINES, Machine, MachineRegistry
from lasgd.launcher.ddp.command_digests import find_differences
from lasgd.network.messaging.protocol import (
    MAX_TEXT_LENGTH,
    PROTOCOL_VERSION,
    Address,
    Count,
    Label,
    RandomId,
    Seconds,
)
from lasgd.system.timeouts import POLL_INTERVAL_S

MAX_LOCAL_RANKS = 256
REFUSED = 2
"""The exit code for a mistake in the command or the program."""

REPLY_AFTER_S = 1.0
"""Several heartbeats fit into the shortest timeout."""
ROOT_CAUSE_S = 5.0
"""A rank's PeerError decides an attempt only if no other failure is reported within this time."""
LINGER_S = 3.0
"""After a failure, the server stays this long for the machines that have not learned of it."""
DEFAULT_TIMEOUT_S = 1800.0
"""PyTorch's default timeout, which applies until the program has created its process group."""
OUTAGE_S = 60.0
"""After a success, the server stays this long for machines that are cut off."""

LocalRanks = Annotated[int, Meta(ge=1, le=MAX_LOCAL_RANKS)]


class RunSettings(NamedTuple):
    """The settings that the first machine decides for all machines."""

    machines: Count
    max_restarts: Count
    timeout_s: Seconds | None
    """The user's timeout. Without one, each agent reports that of its program."""
    allows_differences: bool = False


class Offer(NamedTuple):
    """What a machine would contribute to an attempt."""

    ticket: Label
    """One of `AttemptRegistry.tickets`, or "" on a machine that has joined by invitation."""
    ranks: LocalRanks
    address: Address
    """The address at which the machine could host PyTorch's own store."""
    command: dict[str, Label]
    """The digests of the parts of the machine's command, from `digest_parts`."""
    keeps_backend: bool


class Outcome(NamedTuple):
    """How an attempt has ended, or how the ranks of one machine have ended."""

    exit_code: int = 0
    message: str = ""
    restarts: bool = False
    """Whether another attempt follows. For one machine, whether a restart might help."""


class Assignment(NamedTuple):
    """A machine's place in an attempt."""

    settings: RunSettings
    run_id: RandomId
    attempt: Count
    ranks: Annotated[dict[str, LocalRanks], Meta(max_length=MAX_MACHINES)]
    """The number of ranks of each machine, by a unique name and in rank order."""
    name: str
    master_address: Address


class AttemptReport(MachineReport, frozen=True):
    """The state of a machine in one attempt."""

    operation = "attempt"

    offer: Offer | None = None
    """None once the machine has its assignment."""
    timeout_s: Seconds | None = None
    """The timeout of the program's process group, once the machine has started its ranks."""
    exit_code: ExitCode = 0
    restarts: bool = False
    is_peer_error: bool = False
    """Whether the failure is probably the consequence of another one."""

    @property
    def outcome(self) -> Outcome:
        """How the machine's ranks have ended, unless they are running."""
        return Outcome(self.exit_code, self.reason, self.restarts)


class AttemptStatus(RunStatus, frozen=True):
    """The status of the attempt in which a machine takes part."""

    assignment: Assignment | None = None
    """Only in the reply to an offer."""
    restarts: bool = False

    @property
    def outcome(self) -> Outcome | None:
        """The outcome of the attempt, once it is decided."""
        if self.exit_code is None:
            return None
        return Outcome(self.exit_code, self.summary, self.restarts)


@dataclass
class _Attempt:
    number: int
    timeout_s: float
    machines: dict[str, Machine[AttemptReport]] = field(default_factory=dict)  # by unique name
    outcome: Outcome | None = None
    decided_s: float = math.inf
    peer_error: tuple[float, Outcome] | None = None  # the first one, and when it has arrived


class AttemptRegistry(MachineRegistry[AttemptReport]):
    """Starts each attempt once all machines have joined. Any thread may use the public members."""

    def __init__(self, settings: RunSettings, now_s: Callable[[], float] = time.perf_counter):
        super().__init__(AttemptReport, REPLY_AFTER_S, now_s)
        self.settings = settings
        self.tickets = [os.urandom(8).hex() for _ in range(settings.machines)]
        """A secret for each position in the order of the machines. Only the agents that this
        command starts get theirs, so a machine that joins by invitation cannot take rank 0."""
        self._run_id = os.urandom(8).hex()
        self._current = _Attempt(0, settings.timeout_s or DEFAULT_TIMEOUT_S)
        self._places: dict[str, tuple[_Attempt, Assignment]] = {}  # by connection
        self._stop: Outcome | None = None

    @property
    def outcome(self) -> Outcome | None:
        """The outcome of the run's last attempt, or None while the run continues."""
        return self._current.outcome

    def stop(self, outcome: Outcome) -> None:
        """Ends the run at the next tick, unless it has ended."""
        self._stop = self._stop or outcome

    def wait_informed(self) -> list[int]:
        """Waits for the machines to learn the `outcome`, and returns the informed positions."""
        attempt = self._current
        # After a success, an outage must not make the other machines report a failure.
        linger_s = (self.settings.timeout_s or OUTAGE_S) if self.outcome == Outcome() else LINGER_S
        deadline_s = time.perf_counter() + linger_s
        while True:
            informed = [
                position
                for position, machine in enumerate(attempt.machines.values())
                if machine.seen_s >= attempt.decided_s or machine.closed_s < math.inf
            ]
            if len(informed) == len(attempt.machines) or time.perf_counter() > deadline_s:
                return informed
            time.sleep(POLL_INTERVAL_S)

    def _status_for(self, report: AttemptReport) -> AttemptStatus:
        if report.connection not in self._places:
            if report.offer:
                return AttemptStatus(PROTOCOL_VERSION)
            message = "the first machine has ended this run, and has begun another one"
            return AttemptStatus(PROTOCOL_VERSION, 1, message)
        attempt, assignment = self._places[report.connection]
        exit_code, message, restarts = attempt.outcome or (None, "", False)
        return AttemptStatus(
            PROTOCOL_VERSION,
            exit_code,
            message,
            has_started=True,
            assignment=assignment if report.offer else None,
            restarts=restarts,
        )

    def _judge(self, now_s: float) -> None:
        attempt = self._current
        if self._stop:
            self._decide(attempt, self._stop)
        if attempt.outcome is None and not attempt.machines:
            self._start_if_complete(attempt)
        if attempt.outcome is None and attempt.machines:
            self._judge_machines(attempt, now_s)

    def _start_if_complete(self, attempt: _Attempt) -> None:
        # The connections of earlier attempts would add up to MAX_MACHINES.
        self._machines = {key: each for key, each in self._machines.items() if each.is_connected}
        offers = {
            connection: machine.report.offer
            for connection, machine in self._machines.items()
            if machine.report.offer and connection not in self._places
        }

        # The order does not depend on who arrives first, so a restart keeps the ranks.
        def order(connection: str) -> tuple[int, str, str, str]:
            report = self._machines[connection].report
            offer = offers[connection]
            return self._position(offer), report.host, report.place, offer.address

        chosen = sorted(offers, key=order)[: self.settings.machines]
        if len(chosen) == self.settings.machines and self._position(offers[chosen[0]]) == 0:
            self._start(attempt, {connection: offers[connection] for connection in chosen})

    def _start(self, attempt: _Attempt, offers: dict[str, Offer]) -> None:
        """Gives the machines their ranks, in the order of `offers`, whose keys are connections."""
        names: dict[str, str] = {}
        for number, connection in enumerate(offers, start=1):
            name = self._machines[connection].report.host
            while name in names.values():
                name += f"#{number}"
            names[connection] = name
        attempt.machines = {name: self._machines[connection] for connection, name in names.items()}
        ranks = {name: offers[connection].ranks for connection, name in names.items()}
        first, *_ = offers
        for connection, name in names.items():
            place = self.settings, self._run_id, attempt.number, ranks, name, offers[first].address
            self._places[connection] = attempt, Assignment(*place)
            if problem := self._compare(offers[first], offers[connection]):
                message = f"{names[first]} and {name} differ in {problem}"
                self._decide(attempt, Outcome(REFUSED, message))

    def _position(self, offer: Offer) -> int:
        if offer.ticket in self.tickets:
            return self.tickets.index(offer.ticket)
        return len(self.tickets)

    def _compare(self, first: Offer, other: Offer) -> str:
        """Describes how the commands of two machines differ, with the remedy, or returns ""."""
        if first.keeps_backend != other.keeps_backend:
            return "--keep-backend. Give it to all machines or to none"
        parts = find_differences(first.command, other.command)
        if not parts or self.settings.allows_differences:
            return ""
        return (
            f"{', '.join(parts)}. Use the same values on all machines, or add --allow-differences "
            "on the first machine"
        )

    def _on_change(
        self, machine: Machine[AttemptReport], report: AttemptReport, now_s: float
    ) -> None:
        if report.connection not in self._places:
            return
        attempt, _ = self._places[report.connection]
        attempt.timeout_s = self.settings.timeout_s or report.timeout_s or attempt.timeout_s
        if report.is_peer_error:
            attempt.peer_error = attempt.peer_error or (now_s, report.outcome)
        elif report.state == "failed":
            self._decide(attempt, report.outcome)

    def _judge_machines(self, attempt: _Attempt, now_s: float) -> None:
        for name, machine in attempt.machines.items():
            if machine.report.state == "running" and now_s - machine.seen_s > attempt.timeout_s:
                self._decide(attempt, silence(name, attempt.timeout_s))
        if attempt.peer_error:
            reported_s, outcome = attempt.peer_error
            if now_s > reported_s + ROOT_CAUSE_S:
                self._decide(attempt, outcome)
        elif all(machine.report.state == "finished" for machine in attempt.machines.values()):
            self._decide(attempt, Outcome())

    def _decide(self, attempt: _Attempt, outcome: Outcome) -> None:
        if attempt.outcome is None:
            restarts = outcome.restarts and attempt.number < self.settings.max_restarts
            if restarts:  # this comes first, so that `outcome` never shows a restart
                self._current = _Attempt(attempt.number + 1, attempt.timeout_s)
            attempt.decided_s = self._now_s()
            message = outcome.message[:MAX_TEXT_LENGTH]
            attempt.outcome = Outcome(outcome.exit_code, message, restarts)


def silence(name: str, timeout_s: float) -> Outcome:
    """Returns the outcome of an attempt in which the machine `name` has become silent."""
    message = (
        f"{name} has not responded for {timeout_s:g} s, so it is cut off or frozen, or its command "
        "was killed. Check that machine, or raise --timeout"
    )
    return Outcome(1, message, restarts=True)
