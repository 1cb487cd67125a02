"""The lighthouse's membership service, which decides which ranks average together.

A generation is a fixed set of members. When a rank misses its heartbeats, leaves or wants to join,
all ranks request the next generation, and the server sends them the same member list. The commands
are:

    allocate_rank     reserves a rank for a process that is about to start
    next_generation   waits for the next generation; the first waits for all initial members
    heartbeat         reports that the sender and the peers that it hears are alive; the reply
                      announces a change
    expel             removes ranks that have sent a malformed message, permanently
    leave             deregisters the sender; the reply says whether it was the last with the model
    alive             reports, from the relay, that traffic has arrived from a process
    paused            reports, from the relay, that a silent process is running nevertheless
    disconnected      reports, from the relay, that all connections of a process are closed
    end               reports that training has finished, so that no more ranks are admitted; the
                      first rank that sends it with the complete final average is the leader

If all ranks that have the model are lost, ranks with a checkpoint restart the run. The server has
no persistent state: after a restart it rebuilds its state from the heartbeats.
"""

from __future__ import annotations

import json
import os
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Any

from lasgd.elastic.lighthouse.lease import MIN_EVICTION_S
from lasgd.elastic.lighthouse.membership_messages import MAX_RANKS, RankStatus, Versioned
from lasgd.elastic.lighthouse.process_table import ProcessTable, RegisteredProcess
from lasgd.errors import MalformedMessageError
from lasgd.network.messaging.key_value_service import ReplyCallback, RequestRejected
from lasgd.network.messaging.protocol import PROTOCOL_VERSION, decode, decode_text

HEARTBEAT_TIMEOUT_S = MIN_EVICTION_S
"""A rank is evicted after this long without a sign of life, unless its measured delays call for a
longer timeout."""

STARTUP_HEARTBEAT_TIMEOUT_S = 10.0
"""The heartbeat timeout between connecting and training, when loading models and data can block a
rank's other threads."""


REJOIN_TIMEOUT_S = 8.0
"""How long a new generation waits for a live member. This time exceeds the members' timeout for
connecting."""

INITIAL_MEMBERS_TIMEOUT_S = 30.0
"""How long the first generation waits for all initial members."""

RESUME_GRACE_S = 3.0
"""How long resuming ranks wait for a further rank, which may have a newer checkpoint. It applies
only if the number of initial members is unknown."""

MAX_ROUND_S = 300.0
"""How long joining ranks wait for the members to finish their current round."""

MODEL_LOST_TIMEOUT_S = 10.0
"""The model counts as lost if no rank that has it sends a heartbeat for this long."""


GENERATION_ID_BYTES = 5
"""The ID of a generation is short, because every message of a collective carries it."""

MAX_RECORDS = 10 * MAX_RANKS
"""The maximum size of each collection that requests can add to, such as the ranks that have
left."""


class MembershipService:
    """Tracks ranks by their heartbeats and decides which ones average together.

    Runs on the store server's thread.
    """

    operations: Collection[str] = (
        "allocate_rank",
        "next_generation",
        "heartbeat",
        "leave",
        "end",
        "expel",
        "alive",
        "paused",
        "disconnected",
    )

    def __init__(
        self,
        initial_size: int = 1,
        now_s: Callable[[], float] = time.perf_counter,
        is_new: bool = False,
        machines: int = 1,
        recovery_s: float = HEARTBEAT_TIMEOUT_S,
    ):
        """Creates the service.

        The first generation waits for `initial_size` ranks and for `machines` machines. Unless
        `is_new` is True, the service first waits up to `recovery_s` for the members of a run in
        progress.
        """
        self._now_s = now_s
        self._machines = machines
        self.missing_machines = 0
        """The number of machines that the start of the run still waits for. Any thread may read
        this attribute."""
        self.left: frozenset[int] = frozenset()
        """The ranks that have deregistered. Any thread may read this attribute."""
        self.exited: frozenset[int] = frozenset()
        """The ranks whose launchers have reported that their processes are gone. Any thread may
        read this attribute."""
        self._ready_s = now_s()  # nothing is decided before this time
        if not is_new:
            self._ready_s += recovery_s
        self._rank_requests: list[ReplyCallback] = []
        self._initial_size = initial_size
        self._processes = ProcessTable(now_s())
        self._generation = ""
        self._next_rank = 0
        self._members: list[int] = []  # of the current generation
        self._contacts: list[Sequence[str]] = []  # of those members
        self._has_failed = False  # the current generation has lost a member
        self._is_complete = False  # all members have the final average
        # The name of the first process that has claimed the leadership of the complete run.
        self._leader = ""
        self._is_resumed = False  # ranks with checkpoints are about to restart the run
        self._model_seen_s: float | None = None  # the latest request from a rank with the model
        self._lost: set[str] = set()  # initial members that were lost before training began
        self._expelled: set[str] = set()
        self.has_ended = False
        """Whether training has finished."""
        self.present: tuple[int, ...] = ()
        """The current members. Any thread may read this attribute."""
        self._first_request_s: float | None = None  # the first request of an initial member

    def handle_request(self, operation: str, arguments: list[bytes], answer: ReplyCallback) -> None:
        """Handles a command.

        The command's argument is the sender's status as a JSON object or, for an event of the
        relay, the name of a process.
        """
        if operation == "allocate_rank":
            if len(self._rank_requests) >= MAX_RECORDS:
                raise RequestRejected(f"{MAX_RECORDS:,} processes are waiting for a rank already")
            self._rank_requests.append(answer)
            self._allocate_ranks()
        elif len(arguments) != 1:
            raise RequestRejected(f"{operation} takes one argument")
        elif operation in ("alive", "paused", "disconnected"):
            name = decode_text(arguments[0])
            _send(answer, self._processes.record_relay_event(operation, name, self._now_s()))
        else:
            self._handle_status(operation, arguments[0], answer)

    def report_exited(self, ranks: frozenset[int]) -> None:
        """Records the ranks whose processes have exited, as their launchers report them."""
        self.exited = ranks

    def tick(self, now_s: float) -> None:
        """Evicts the ranks that have been silent, and forms the next generation if it is ready."""
        self._evict_silent_processes(now_s)
        self._allocate_ranks()
        self._decide()
        ranks = [process.rank for process in self._processes.values() if process.generation]
        self.present = tuple(sorted(ranks))

    def _handle_status(self, operation: str, payload: bytes, answer: ReplyCallback) -> None:
        """Handles one of the commands whose argument is a `RankStatus`."""
        status = _decode_status(operation, payload)
        if status is None:
            # The rank compares this with its own version, and reports the mismatch to its user.
            _send(answer, {"protocol": PROTOCOL_VERSION})
            return
        if status.name in self._expelled:
            _send(answer, {"is_expelled": True, "is_excluded": True, "has_failed": True})
            return
        self._is_complete |= status.is_complete
        if operation == "heartbeat":
            self._handle_heartbeat(status, answer)
        elif operation == "next_generation":
            self._handle_next_generation(status, answer)
        elif operation == "expel":
            self._expel(status.ranks)
            _send(answer, {})
        elif operation == "leave":
            self._handle_leave(status, answer)
        else:
            self._handle_end(status, answer)

    def _handle_heartbeat(self, status: RankStatus, answer: ReplyCallback) -> None:
        reply = {}
        if status.name not in self._processes:
            # The server may have been restarted. Its store is then empty, and ranks must refill it.
            reply["is_unknown"] = True
        process = self._record_status(status)
        # A restarted server announces nothing until it is ready. It may not know the current
        # generation yet, and would interrupt members that are averaging.
        is_change_requested = self._is_ready and any(
            other.is_waiting for other in self._processes.values()
        )
        is_outdated = status.generation != self._generation
        is_interrupted = self._has_failed or is_outdated
        # The other side of a partition can complete the run while this generation still trains.
        is_interrupted |= self._is_complete and not process.is_ending
        if self._is_ready and process.generation != self._generation:
            reply["is_excluded"] = True
        reply["is_change_requested"] = is_change_requested
        reply["has_failed"] = self._is_ready and is_interrupted
        _send(answer, reply)

    def _handle_next_generation(self, status: RankStatus, answer: ReplyCallback) -> None:
        """Keeps the request open until `_decide` has a reply for it."""
        process = self._record_status(status)
        # A rank repeats its request after each timeout. Its wait counts from the first request.
        if not process.is_waiting:
            process.requested_s = self._now_s()
        process.answer = answer
        process.is_starting = status.is_starting
        process.resumes = status.resumes
        if process.is_starting and self._first_request_s is None:
            self._first_request_s = process.requested_s
        if self._generation and status.failed == self._generation:
            self._has_failed = True
        if self._has_missed_assignment(process, status):
            _reply(process, self._assignment(process))
        self._decide()

    def _has_missed_assignment(self, process: RegisteredProcess, status: RankStatus) -> bool:
        """Returns whether the reply that made `process` a member arrived after its timeout.

        The other members are waiting for it to connect, so it needs the same reply again.
        """
        if self._has_failed or not self._is_in_current_generation(process):
            return False
        # A restarted server has adopted the generation's ID, but cannot repeat its members.
        if process.rank not in self._members:
            return False
        return status.assigned not in (None, self._generation)

    def _expel(self, ranks: Sequence[int]) -> None:
        for name, process in list(self._processes.items()):
            if process.rank in ranks and len(self._expelled) < MAX_RECORDS:
                self._expelled.add(name)
                self._evict(name)

    def _handle_leave(self, status: RankStatus, answer: ReplyCallback) -> None:
        self._evict(status.name)
        if len(self.left) < MAX_RECORDS:
            self.left |= {status.rank}
        _send(answer, {"was_last": status.has_model and self._is_abandoned})
        self._decide()

    def _handle_end(self, status: RankStatus, answer: ReplyCallback) -> None:
        self.has_ended = True
        if status.name in self._processes:
            self._processes[status.name].is_ending = True
        # Ranks that are disconnected at the very end may finish in different generations, each with
        # its own lowest member. The first to ask is the leader.
        if status.is_complete and not self._leader:
            self._leader = status.name
        _send(answer, {"is_excluded": self._leader not in ("", status.name)})
        self._decide()

    def _record_status(self, status: RankStatus) -> RegisteredProcess:
        """Updates the record of the sender, registering it if necessary, and returns it."""
        process = self._processes.record_status(status, self._now_s())
        self._lost.discard(status.name)
        self.has_ended |= process.is_ending
        if process.has_model:
            self._model_seen_s = process.last_seen_s
        self._recover_generation(status, process.last_seen_s)
        self._next_rank = max(self._next_rank, process.rank + 1, status.max_rank + 1)
        return process

    def _recover_generation(self, status: RankStatus, now_s: float) -> None:
        """Lets a restarted server adopt the generation that most ranks report."""
        if status.generation and not self._generation:
            # This is the first member of a run in progress. Its delays show how long the others
            # may need to reconnect, which is longer for distant members.
            ready_s = min(self._ready_s, now_s + HEARTBEAT_TIMEOUT_S)
            self._ready_s = max(ready_s, now_s + status.usual_timeout_s)
        if not self._generation or not self._is_ready:
            counts = Counter(
                process.generation for process in self._processes.values() if process.generation
            )
            self._generation = max(counts, key=counts.__getitem__, default="")

    def _evict_silent_processes(self, now_s: float) -> None:
        if self._generation and not self._processes.has_model:
            min_timeout_s = STARTUP_HEARTBEAT_TIMEOUT_S
        else:
            min_timeout_s = HEARTBEAT_TIMEOUT_S
        for name in self._processes.find_silent(now_s, min_timeout_s):
            # Losing a process that the members do not average with must not interrupt them.
            if self._is_in_current_generation(self._processes[name]):
                self._has_failed = True
            self._evict(name)

    def _allocate_ranks(self) -> None:
        # Until a restarted server has heard from all members, it could allocate a rank twice.
        while self._rank_requests and self._is_ready:
            reply = {
                "has_ended": self.has_ended,
                "rank": self._next_rank,
                "protocol": PROTOCOL_VERSION,
            }
            _send(self._rank_requests.pop(0), reply)
            self._next_rank += 1

    def _is_in_current_generation(self, process: RegisteredProcess) -> bool:
        return bool(process.generation) and process.generation == self._generation

    def _assignment(self, process: RegisteredProcess) -> dict[str, Any]:
        return {
            "generation": self._generation,
            "rank": process.rank,
            "members": self._members,
            "contacts": self._contacts,
        }

    def _evict(self, name: str) -> None:
        if self._processes.pop(name, None) is None or len(self._lost) >= MAX_RECORDS:
            return
        if not self._processes.has_model:
            # The first generation stops waiting for this process.
            self._lost.add(name)

    def _is_too_late(self, process: RegisteredProcess) -> bool:
        """Returns whether training has finished and `process` cannot get the final average."""
        if self._is_complete:
            has_taken_part = process.is_ending and process.generation == self._generation
            return not process.is_complete and not has_taken_part
        if not self.has_ended or process.is_ending or self._is_in_current_generation(process):
            return False
        if not process.generation:
            return True  # no new rank joins after the end
        # A former member may return only while some rank can tell it how the run has ended.
        return not any(other.is_ending for other in self._processes.values())

    @property
    def _is_abandoned(self) -> bool:
        """Whether the run is unfinished, and no rank is left that could continue it."""
        if self._is_complete:
            return False
        for process in self._processes.values():
            if process.rank in self.left:
                continue  # a late heartbeat has registered it again
            # A new member may not have reported its model yet.
            if process.has_model or process.rank in self._members:
                return False
        return True

    @property
    def has_started(self) -> bool:
        """Whether the first generation has been formed. Any thread may read this property."""
        return bool(self._generation)

    @property
    def _is_ready(self) -> bool:
        """Whether a restarted server has run long enough to have heard from every member."""
        return self._now_s() >= self._ready_s

    def _decide(self) -> None:
        """Replies to the open `next_generation` requests, as far as that is possible now.

        This method runs on every tick and after every request that may change its result.
        """
        if not self._is_ready:
            return
        self._count_machines()
        with_model = self._processes.contacts_with_model()
        candidates = list(self._processes.values())
        initial_size = self._initial_size - len(self._lost)
        self._reject()

        if with_model:
            self._is_resumed = False
        if self._is_resumed:
            # Ranks without a checkpoint join later, when there is a model to receive.
            candidates = [process for process in candidates if process.can_restart_run]
        self._prepare_new_processes(candidates, with_model)

        waiting = [process for process in candidates if process.is_waiting]
        if not waiting:
            return
        if not with_model:
            if self._model_seen_s is not None:
                # Training had begun. A new generation would silently start it from the beginning.
                self._restart(waiting)
                return
            if not self._can_start(waiting, initial_size):
                return
        if not self._must_wait(waiting, candidates):
            self._begin_generation(waiting)

    def _prepare_new_processes(
        self, candidates: list[RegisteredProcess], with_model: dict[int, Sequence[str]]
    ) -> None:
        """Assigns the missing ranks, and tells starting processes if training has begun."""
        for process in candidates:
            if process.is_waiting and process.rank < 0:
                process.rank = self._next_rank
                self._next_rank += 1
            if process.is_starting and with_model:
                # It first checks its settings and then sends another request, so that a process
                # with the wrong settings never interrupts the members.
                reply = {
                    "is_running": True,
                    "rank": process.rank,
                    "members": list(with_model),
                    "contacts": list(with_model.values()),
                }
                _reply(process, reply)

    def _count_machines(self) -> None:
        """Makes the first generation wait for all machines, and for all of their ranks."""
        self.missing_machines = 0
        if not self._processes or self._generation:
            return
        # A process without a launcher counts as a machine that announces no ranks.
        machines = {process.machine or f"{name}/0" for name, process in self._processes.items()}
        announced_ranks = sum(int(machine.rpartition("/")[2]) for machine in machines)
        self._initial_size = max(self._initial_size, announced_ranks)
        self.missing_machines = max(0, self._machines - len(machines))
        if self.missing_machines:
            # Machines are awaited without a limit. The timeout for their ranks starts afterwards.
            self._first_request_s = None
            self._lost = set()

    def _reject(self) -> None:
        """Sends the reason to each waiting process that cannot be in the next generation."""
        for process in self._processes.values():
            if self._is_too_late(process):
                _reply(process, {"has_ended": True})
            elif self._is_complete and not process.is_complete:
                _reply(process, {"is_complete": True})
            elif self.missing_machines:
                _reply(process, {"is_early": True})

    def _restart(self, waiting: list[RegisteredProcess]) -> None:
        """Lets ranks with a checkpoint restart a run whose model is lost, and rejects the rest."""
        now_s = self._now_s()
        if self._model_seen_s is None:
            return
        # A silent member may only be disconnected, and return with a newer model than any
        # checkpoint. That is ruled out only if the launchers have seen all members exit.
        have_all_exited = bool(self._members) and self.exited.issuperset(self._members)
        if not have_all_exited and now_s - self._model_seen_s < MODEL_LOST_TIMEOUT_S:
            return
        for process in waiting:
            if not process.can_restart_run:
                _reply(process, {"is_lost": True})
        if any(process.is_waiting for process in waiting):
            # From here on, `_decide` treats the remaining processes like initial members.
            self._model_seen_s = None
            self._first_request_s = now_s
            self._lost = set()
            self._is_resumed = True
            # Wait for as many ranks as the run had, because any may have the newest checkpoint.
            self._initial_size = max(self._initial_size, len(self._members))

    def _can_start(self, waiting: list[RegisteredProcess], initial_size: int) -> bool:
        """Returns whether all initial members have arrived, or the wait for them has timed out."""
        is_size_unknown = self._initial_size == 1 and not self._generation
        if is_size_unknown and any(process.resumes for process in waiting):
            latest_request_s = max(process.requested_s for process in waiting)
            return self._now_s() - latest_request_s >= RESUME_GRACE_S
        if len(waiting) >= initial_size:
            return True
        if self._first_request_s is None:
            return False
        return self._now_s() - self._first_request_s >= INITIAL_MEMBERS_TIMEOUT_S

    def _must_wait(
        self, waiting: list[RegisteredProcess], candidates: list[RegisteredProcess]
    ) -> bool:
        """Returns whether to wait for live members that have not requested the next generation."""
        late = [
            process
            for process in candidates
            if not process.is_waiting and process.generation == self._generation
        ]
        if not late:
            return False
        now_s = self._now_s()
        # Once one member has left its round, the others follow soon. One that does not is hung,
        # and is left out. Members on slow links get more time.
        extra_s = max(0.0, *(process.timeout_s - MIN_EVICTION_S for process in late))
        rejoin_s = REJOIN_TIMEOUT_S + 2 * extra_s
        if any(now_s - process.paused_s < rejoin_s for process in late):
            return True
        for process in waiting:
            if self._is_in_current_generation(process) and now_s - process.requested_s >= rejoin_s:
                return False
        # A joining or returning rank waits for the members to finish their whole round.
        first_request_s = min(process.requested_s for process in waiting)
        return now_s - first_request_s < MAX_ROUND_S

    def _begin_generation(self, members: list[RegisteredProcess]) -> None:
        # A random ID, unlike a counter, does not repeat after a restart of the server.
        self._generation = os.urandom(GENERATION_ID_BYTES).hex()
        self._has_failed = False
        members = sorted(members, key=lambda process: process.rank)
        self._members = [process.rank for process in members]
        self._contacts = [process.contact for process in members]
        for process in members:
            process.generation = self._generation
            _reply(process, self._assignment(process))


def _decode_status(operation: str, payload: bytes) -> RankStatus | None:
    """Returns the status, or None if it has another protocol version. Raises RequestRejected."""
    try:
        version = decode(payload, "a rank", operation, schema=Versioned).protocol
        if version != PROTOCOL_VERSION:
            return None
        status = decode(payload, "a rank", operation, schema=RankStatus)
    except MalformedMessageError as error:
        raise RequestRejected(str(error)) from error
    if status.contact is not None and status.contact.name != status.name:
        raise RequestRejected("the contact belongs to another process")
    return status


def _reply(process: RegisteredProcess, reply: dict[str, Any]) -> None:
    """Replies to the open `next_generation` request of `process`, if it has one."""
    answer = process.answer
    if answer is not None:
        process.answer = None
        _send(answer, reply)


def _send(answer: ReplyCallback, value: Any) -> None:
    answer([json.dumps(value).encode()])
