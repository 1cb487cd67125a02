"""The first machine's registry, which starts each attempt of a DDP program and decides its outcome.

An attempt succeeds when all machines have succeeded, and ends with the first failure. It also ends
just after a checkpoint if a further machine is waiting.
"""

from __future__ import annotations

import functools
import math
import os
import signal
import time
from collections.abc import Callable

from lasgd.launcher.control.heartbeat import SILENT_TIMEOUT_S
from lasgd.launcher.control.machine_registry import Machine, MachineRegistry
from lasgd.launcher.ddp.attempt_state import Attempt
from lasgd.launcher.ddp.failures import judge_end
from lasgd.launcher.ddp.history import History
from lasgd.launcher.ddp.machine_selection import compare_offers, describe_mismatch, select_machines
from lasgd.launcher.ddp.offers import (
    DEFAULT_TIMEOUT_S,
    MAX_SUCCESSORS,
    REFUSED,
    Assignment,
    AttemptReport,
    AttemptStatus,
    Offer,
    Outcome,
    RunSettings,
)
from lasgd.launcher.processes.command_main import SHELL_SIGNAL_OFFSET
from lasgd.network.messaging.protocol import MAX_TEXT_LENGTH, PROTOCOL_VERSION
from lasgd.system.timeouts import POLL_INTERVAL_S

REPLY_AFTER_S = 1.0
"""Several heartbeats fit into the shortest timeout."""
LINGER_S = 3.0
"""After a failure, the server stays this long for the machines that have not learned of it."""
OUTAGE_S = 60.0
"""After a success, the server stays this long for machines that are cut off."""
LAST_CALL_S = 10.0
"""A first start with room for further machines waits this long after the latest arrival."""
REJOIN_S = 2.0
"""The time that an agent may take from closing one connection to offering through the next."""


class AttemptRegistry(MachineRegistry[AttemptReport]):
    """Starts each attempt once enough machines are there. Any thread may use the public members."""

    def __init__(
        self,
        settings: RunSettings,
        now_s: Callable[[], float] = time.perf_counter,
        find_move: Callable[[float], str] = lambda now_s: "",
    ):
        """On a successor, `find_move` returns the address of a registry that it prefers, or ""."""
        super().__init__(AttemptReport, REPLY_AFTER_S, now_s)
        self.settings = settings
        self.tickets = [os.urandom(8).hex() for _ in range(settings.machines)]
        """A secret for each position in the order of the machines. Only the agents that this
        command starts get theirs, so a machine that joins by invitation cannot take rank 0."""
        self.moves_to = ""
        """The address of the registry to which the machines move before their next start."""
        self._find_move = find_move
        self._first: Offer | None = None  # that of this machine, with which all are compared
        self._has_dropped_first = False
        self._run_id = os.urandom(8).hex()
        self._current = Attempt(settings.timeout_s or DEFAULT_TIMEOUT_S)
        self._decided: Attempt | None = None  # the latest attempt that has an outcome
        self._places: dict[str, tuple[Attempt, Assignment]] = {}  # by connection
        self._refusals: dict[str, Outcome] = {}  # likewise
        self._waiting: set[str] = set()  # the connections that may be admitted later
        self._arrived_s = now_s()  # when the latest machine has arrived
        self._stop: Outcome | None = None

    @property
    def outcome(self) -> Outcome | None:
        """The outcome of the run's last attempt, or None while the run continues."""
        return self._current.outcome

    @property
    def has_started(self) -> bool:
        """Whether any attempt has had machines."""
        return bool(self._places)

    def stop(self, outcome: Outcome) -> None:
        """Ends the run at the next tick, unless it has ended."""
        self._stop = self._stop or outcome

    def wait_unneeded(self, wait_s: float) -> None:
        """If this machine has been dropped, waits while the others train or may do so again."""
        active_s = time.perf_counter()
        while self._has_dropped_first and self.outcome is None:
            if self._current.machines:
                active_s = time.perf_counter()
            elif self.moves_to or time.perf_counter() - active_s > wait_s:
                return
            time.sleep(POLL_INTERVAL_S)

    def wait_informed(self) -> list[int]:
        """Waits for the machines to learn the last outcome, and returns the informed positions."""
        attempt = self._decided or self._current
        # After a success, an outage must not make the other machines report a failure.
        linger_s = (self.settings.timeout_s or OUTAGE_S) if self.outcome == Outcome() else LINGER_S
        begin_s = time.perf_counter()

        def is_informed(machine: Machine[AttemptReport]) -> bool:
            return machine.seen_s >= attempt.decided_s or machine.closed_s < math.inf

        while True:
            machines = attempt.machines.values()
            informed = [position for position, each in enumerate(machines) if is_informed(each)]
            waited_s = time.perf_counter() - begin_s
            # The machines without a place learn it from the reply to their open request.
            is_reply_due = waited_s < REPLY_AFTER_S and (self._waiting or not machines)
            if (len(informed) == len(machines) and not is_reply_due) or waited_s > linger_s:
                return informed
            time.sleep(POLL_INTERVAL_S)

    def _status_for(self, report: AttemptReport) -> AttemptStatus:
        if report.connection not in self._places:
            return self._status_outside(report)
        attempt, assignment = self._places[report.connection]
        outcome = attempt.outcome or Outcome()
        return AttemptStatus(
            PROTOCOL_VERSION,
            outcome.exit_code if attempt.outcome else None,
            outcome.message,
            has_started=True,
            assignment=assignment if report.offer else None,
            admits=attempt.admits_after is not None,
            saved=attempt.saved,
            stop_at=attempt.stop_at,
            restarts=outcome.restarts,
            cause=outcome.cause,
            culprit=outcome.culprit,
            successors=self._list_successors(attempt),
        )

    def _status_outside(self, report: AttemptReport) -> AttemptStatus:
        """Returns the status for a machine that has no place in an attempt."""
        if report.inquiry:
            return AttemptStatus(PROTOCOL_VERSION, accepts=self._accepts(report.inquiry))
        if not report.offer:
            message = "the first machine's command has ended, and it has begun another one"
            return AttemptStatus(PROTOCOL_VERSION, 1, message, restarts=True, cause="machine")
        if refusal := self._refusals.get(report.connection):
            return AttemptStatus(PROTOCOL_VERSION, refusal.exit_code, refusal.message)
        is_waiting = report.connection in self._waiting
        # The next command of a sweep arrives after the outcome, and waits for the next run.
        if self.outcome and (is_waiting or report.offer.history.starts):
            message = self.outcome.message or "the job has finished without this machine"
            return AttemptStatus(PROTOCOL_VERSION, self.outcome.exit_code, message)
        return AttemptStatus(
            PROTOCOL_VERSION,
            is_waiting=is_waiting or self._expects_survivors(),
            obstacle=self._current.obstacle,
            successors=self._list_successors(self._current),
        )

    def _accepts(self, inquiry: Offer) -> bool:
        if self._first is None or self.outcome or self.moves_to:
            return False
        return not compare_offers(self._first, inquiry, self.settings)

    def _expects_survivors(self) -> bool:
        """Returns whether machines that continue this job elsewhere will come at a checkpoint."""
        inquiries = (each.report.inquiry for each in self._machines.values() if each.is_connected)
        return any(map(self._accepts, filter(None, inquiries)))

    def _list_successors(self, attempt: Attempt) -> tuple[str, ...]:
        offers = list(attempt.offers.values())
        if offers:  # an incomplete list would replace that of the previous start
            offers += filter(None, (self._machines[key].report.offer for key in self._waiting))
        addresses = [self.moves_to, *(offer.successor_address for offer in offers)]
        return tuple(filter(None, addresses))[:MAX_SUCCESSORS]

    def _add(self, report: AttemptReport) -> Machine[AttemptReport]:
        self._arrived_s = self._now_s()
        return super()._add(report)

    def _judge(self, now_s: float) -> None:
        attempt = self._current
        self.moves_to = self._find_move(now_s)
        if self._stop:
            self._decide(attempt, self._stop)
        if attempt.outcome is None and not attempt.machines:
            self._start_if_complete(attempt, now_s)
        if attempt.outcome is None and attempt.machines:
            attempt.update_saved()
            if outcome := attempt.find_end(self.settings, now_s):
                self._decide(attempt, outcome)
        if attempt.outcome is None and attempt.machines:
            self._admit_if_due(attempt, now_s)

    # Starting an attempt

    def _find_offers(self) -> dict[str, Offer]:
        """Returns the offers that may be taken, by connection and in rank order."""
        # The connections of earlier attempts would add up to MAX_MACHINES.
        # A member stays, because it may return from an outage.
        members = self._current.offers_by_connection
        self._machines = {
            key: each for key, each in self._machines.items() if each.is_connected or key in members
        }
        offers = {
            connection: machine.report.offer
            for connection, machine in self._machines.items()
            if machine.report.offer and connection not in self._places
        }
        self._waiting &= offers.keys()
        self._refusals = {key: each for key, each in self._refusals.items() if key in offers}

        # The order does not depend on who arrives first, so a restart keeps the ranks.
        def order(connection: str) -> tuple[int, bool, str, str, str]:
            report = self._machines[connection].report
            offer = offers[connection]
            is_new = not offer.history.starts
            return self._position(offer), is_new, report.host, report.place, offer.address

        firsts = (offer for offer in offers.values() if self._position(offer) == 0)
        first = self._first = next(firsts, self._first)
        for connection, offer in offers.items():
            # A mistake on one machine must not end a job that has begun.
            has_begun = self._current.machines or self._decided or offer.history.starts
            if first and has_begun and (problem := compare_offers(first, offer, self.settings)):
                message = f"the first machine and this one differ in {problem}"
                self._refusals[connection] = Outcome(REFUSED, message)
        return {key: offers[key] for key in sorted(offers, key=order) if key not in self._refusals}

    def _start_if_complete(self, attempt: Attempt, now_s: float) -> None:
        offers = self._find_offers()
        attempt.obstacle = ""
        has_first = any(self._position(offer) == 0 for offer in offers.values())
        if len(offers) < self.settings.machines or self.moves_to:
            return
        if not (has_first or self._has_dropped_first):
            return
        oldest = _longest_history(offers)
        selected = self._select(offers, oldest.history)
        if not selected:
            mismatch = describe_mismatch(offers, self.settings, oldest.history)
            attempt.obstacle = mismatch[:MAX_TEXT_LENGTH]
            if len(offers) >= self.settings.max_machines and not oldest.history.starts:
                self._waiting = set(offers)
                self._decide(attempt, Outcome(REFUSED, mismatch))
        elif len(selected) == self.settings.max_machines or not self._expects_more(offers, now_s):
            self._start(attempt, selected, oldest, now_s)

    def _select(self, offers: dict[str, Offer], history: History) -> dict[str, Offer]:
        """Returns the machines of a start in rank order, preferring the newest checkpoints."""

        def preference(connection: str) -> tuple[int, int]:
            return self._position(offers[connection]), -offers[connection].checkpoint_steps

        preferred = {key: offers[key] for key in sorted(offers, key=preference)}
        selected = select_machines(preferred, self.settings, history)
        return {key: offer for key, offer in offers.items() if key in selected}

    def _expects_more(self, offers: dict[str, Offer], now_s: float) -> bool:
        """Returns whether further machines are probably about to offer themselves."""
        if previous := self._decided:
            present = {offer.agent for offer in offers.values()}
            max_silence_s = self.settings.max_silence_s(previous.history, previous.timeout_s)
            return any(
                previous.offers[name].agent not in present
                and machine.report.cause != "notice"
                and now_s - machine.seen_s < min(max_silence_s, SILENT_TIMEOUT_S)
                and machine.closed_s > max(previous.decided_s, now_s - REJOIN_S)
                for name, machine in previous.machines.items()
            )
        # These machines have the checkpoint of this machine's previous command.
        reports = [machine.report for machine in self._machines.values()]
        if self._expects_survivors() or any(not (each.offer or each.inquiry) for each in reports):
            return True
        starts = _longest_history(offers).history.starts
        expected = starts[-1].machines if starts else self.settings.max_machines
        if self._first and self._first.successor_address:
            expected -= 1  # this machine has taken the place of a lost one
        if len(offers) >= expected:
            return False
        return now_s - self._arrived_s < LAST_CALL_S

    def _start(
        self, attempt: Attempt, offers: dict[str, Offer], oldest: Offer, now_s: float
    ) -> None:
        """Gives the machines their ranks, in the order of `offers`, whose keys are connections.

        The attempt continues the history of the offer `oldest`.
        """
        names: dict[str, str] = {}
        for number, connection in enumerate(offers, start=1):
            name = self._machines[connection].report.host
            while name in names.values():
                name += f"#{number}"
            names[connection] = name
        attempt.machines = {name: self._machines[connection] for connection, name in names.items()}
        attempt.offers = {name: offers[connection] for connection, name in names.items()}
        attempt.started_s = now_s
        attempt.history = oldest.history
        ranks = {name: offer.ranks for name, offer in attempt.offers.items()}
        contacts = {name: offer.contact for name, offer in attempt.offers.items() if offer.contact}
        first, *_ = offers
        common = self.settings, self._run_id, oldest.history, oldest.idle_s, ranks, contacts
        for connection, name in names.items():
            self._places[connection] = attempt, Assignment(*common, name, offers[first].address)
            if problem := compare_offers(offers[first], offers[connection], self.settings):
                message = f"{names[first]} and {name} differ in {problem}"
                self._decide(attempt, Outcome(REFUSED, message))

    def _position(self, offer: Offer) -> int:
        if offer.ticket in self.tickets:
            return self.tickets.index(offer.ticket)
        return len(self.tickets)

    # Ending an attempt

    def _on_change(
        self, machine: Machine[AttemptReport], report: AttemptReport, now_s: float
    ) -> None:
        if report.connection not in self._places:
            if report.cause == "signal" and report.offer and report.offer.history.starts:
                self.stop(report.outcome)
            return
        attempt, assignment = self._places[report.connection]
        attempt.timeout_s = self.settings.timeout_s or report.timeout_s or attempt.timeout_s
        if report.is_peer_error:
            attempt.peer_error = attempt.peer_error or (now_s, report.outcome)
        elif report.state == "failed":
            culprit = attempt.offers[assignment.name].agent
            self._decide(attempt, report.outcome._replace(culprit=culprit))

    def _admit_if_due(self, attempt: Attempt, now_s: float) -> None:
        """Ends the attempt for waiting machines or another registry, once that costs no work."""
        if not self.settings.max_restarts:
            return
        waiting = self._find_waiting(attempt)
        self._waiting = set(waiting)
        is_running = all(each.report.state == "running" for each in attempt.machines.values())
        if not (is_running and (self.moves_to or self._would_grow(attempt, waiting))):
            attempt.admits_after = None
            return
        if attempt.admits_after is None:
            attempt.admits_after = attempt.saved
        if attempt.saved > attempt.admits_after or attempt.is_starting(now_s):
            hosts = ", ".join(self._machines[connection].report.host for connection in waiting)
            message = f"{hosts} has arrived"
            if self.moves_to:
                message = f"the machine at {self.moves_to} has answered"
            code = SHELL_SIGNAL_OFFSET + signal.SIGTERM
            self._decide(attempt, Outcome(code, message, True, "arrival"))

    def _find_waiting(self, attempt: Attempt) -> dict[str, Offer]:
        members = {offer.agent for offer in attempt.offers.values()}
        return {key: each for key, each in self._find_offers().items() if each.agent not in members}

    def _would_grow(self, attempt: Attempt, waiting: dict[str, Offer]) -> bool:
        """Returns whether a restart with the `waiting` machines would have more ranks."""
        if not waiting or len(attempt.machines) == self.settings.max_machines:
            return False
        members = attempt.offers_by_connection
        selected = select_machines(members | waiting, self.settings, attempt.history)
        return _count_ranks(selected) > _count_ranks(members)

    def _can_spare(self, attempt: Attempt, name: str) -> bool:
        """Returns whether a start is possible without the machine `name`."""
        offers = attempt.offers_by_connection | self._find_waiting(attempt)
        del offers[attempt.machines[name].report.connection]
        return bool(select_machines(offers, self.settings, attempt.history))

    def _decide(self, attempt: Attempt, outcome: Outcome) -> None:
        if attempt.outcome is not None:
            return
        can_spare = functools.partial(self._can_spare, attempt)
        has_saved = attempt.saved > 0
        outcome = judge_end(
            outcome, self.settings, attempt.history, attempt.offers, has_saved, can_spare
        )
        if outcome.cause == "removal" and self._first and outcome.culprit == self._first.agent:
            self._has_dropped_first = True
        if outcome.restarts:  # this comes first, so that `outcome` never shows a restart
            self._current = Attempt(attempt.timeout_s)
        self._decided = attempt
        attempt.decided_s = self._now_s()
        attempt.outcome = outcome._replace(message=outcome.message[:MAX_TEXT_LENGTH])


def _count_ranks(offers: dict[str, Offer]) -> int:
    return sum(offer.ranks for offer in offers.values())


def _longest_history(offers: dict[str, Offer]) -> Offer:
    """Returns the offer of the machine that has seen the most of the job."""
    return max(offers.values(), key=lambda offer: offer.history.length)
