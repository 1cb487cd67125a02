"""The lighthouse's membership service, which decides which ranks of an elastic run average together.

A generation is a fixed set of members. When a rank misses its heartbeats, leaves or wants to join,
all ranks request the next generation, and the server sends them the same member list. The commands
are:

    allocate_rank     reserves a rank for a process that is about to start
    next_generation   waits for the next generation; the first one waits for all initial members
    heartbeat         reports that the sender and the peers it hears are alive; the reply announces a change
    unreachable       reports ranks that the sender cannot connect to
    leave             deregisters the sender; the reply says whether it was the last rank with the model
    alive             reports, from the relay, that traffic has arrived from a process
    disconnected      reports, from the relay, that all connections of a process are closed
    contacts          lists the registered ranks and their messengers, and changes nothing
    end               reports that training has finished, so that no more ranks are admitted; the first rank that
                      sends it with the complete final average is the leader

In a network partition the largest connected set continues, and the other ranks are retried with
exponential backoff. If all ranks that have the model are lost, ranks with a checkpoint restart the
run. The server has no persistent state: after a restart it rebuilds its state from the heartbeats.
"""

from __future__ import annotations

import json
import math
import os
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any

from lasgd.library.common.errors import MalformedMessageError
from lasgd.library.common.protocol import PROTOCOL_VERSION, decode, decode_text
from lasgd.library.communication.network.key_value_service import ReplyCallback, RequestRejected
from lasgd.library.communication.rendezvous.eviction_timeout import MIN_EVICTION_S
from lasgd.library.communication.rendezvous.membership_messages import (
    MAX_RANKS,
    RankStatus,
    Versioned,
)

HEARTBEAT_TIMEOUT_S = MIN_EVICTION_S
"""A rank is evicted after this long without a sign of life, unless its measured delays call for
more."""

STARTUP_HEARTBEAT_TIMEOUT_S = 10.0
"""The same between connecting and training, when loading models and data can block a rank's other
threads."""

REJOIN_TIMEOUT_S = 8.0
"""How long a new generation waits for a live member. It exceeds the members' timeout for
connecting."""

INITIAL_MEMBERS_TIMEOUT_S = 30.0
"""How long the first generation waits for all initial members."""

RESUME_GRACE_S = 3.0
"""Without an initial size, how long ranks that resume wait for another one, which may have a newer
checkpoint."""

MAX_ROUND_S = 300.0
"""How long joining ranks wait for the members to finish their current round."""

MODEL_LOST_TIMEOUT_S = 10.0
"""The model counts as lost if no rank that has it sends a heartbeat for this long."""

PARTITION_BACKOFF_S = (15.0, 600.0)
"""The initial and the maximum delay before two ranks that could not connect are tried together
again."""

MAX_RECORDS = 10 * MAX_RANKS
"""The limit of each collection that requests can add to, such as the ranks that have left."""


@dataclass(eq=False)
class _RegisteredProcess:
    """The server's record of one registered training process."""

    rank: int  # -1 until one is assigned
    last_seen_s: float
    generation: str = ""  # the latest one that it was assigned to, if any
    timeout_s: float = 0.0  # the eviction timeout that it has derived from its delays
    contact: Sequence[str] = ()  # of its messenger
    has_model: bool = False
    is_ending: bool = False  # it knows that training has finished
    is_complete: bool = False  # it knows that all members have the final average
    answer: ReplyCallback | None = None  # set while it waits for the next generation
    requested_s: float = 0.0  # when it began to wait
    is_starting: bool = False  # it does not know yet whether training has begun
    resumes: bool = False  # its script resumes from checkpoints
    machine: str = ""  # "ID/NUMBER OF RANKS" if a launcher has started it


class MembershipService:
    """Tracks ranks by their heartbeats and decides which ones average together.

    Runs on the store server's thread.
    """

    operations: Collection[str] = (
        *("allocate_rank", "next_generation", "heartbeat", "unreachable", "leave", "end"),
        *("alive", "disconnected", "contacts"),
    )

    def __init__(
        self,
        initial_size: int = 1,
        now_s: Callable[[], float] = time.monotonic,
        is_new: bool = False,
        machines: int = 1,
        recovery_s: float = HEARTBEAT_TIMEOUT_S,
    ):
        """The start waits for `initial_size` ranks and `machines` machines.

        Unless it `is_new`, the service first waits up to `recovery_s` for the members of a run in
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
        self._ready_s = now_s() + (0.0 if is_new else recovery_s)
        self._rank_requests: list[ReplyCallback] = []
        self._initial_size = initial_size
        self._processes: dict[str, _RegisteredProcess] = {}  # by name
        self._generation = ""
        self._next_rank = 0
        # retry time and backoff
        self._unreachable_pairs: dict[frozenset[int], tuple[float, float]] = {}
        self._members: list[int] = []  # of the current generation
        self._contacts: list[Sequence[str]] = []  # of those members
        self._has_failed = False  # the current generation has lost a member
        self._is_complete = False  # all members have the final average
        # the name of the process that has claimed the leadership first after that
        self._leader = ""
        self._is_resumed = False  # ranks with checkpoints are about to restart the run
        self._model_seen_s: float | None = None  # the latest request from a rank with the model
        self._lost: set[str] = set()  # initial members that were lost before training began
        self.has_ended = False
        """Whether training has finished."""
        self.present: tuple[int, ...] = ()
        """The current members. Any thread may read this attribute."""
        self._first_request_s: float | None = None  # the first request of an initial member

    def handle_request(self, operation: str, arguments: list[bytes], answer: ReplyCallback) -> None:
        """Handles a command.

        Its argument is the sender's status as a JSON object, or a name from the relay.
        """
        if operation == "allocate_rank":
            if len(self._rank_requests) >= MAX_RECORDS:
                raise RequestRejected(f"{MAX_RECORDS:,} processes are waiting for a rank already")
            self._rank_requests.append(answer)
            self._allocate_ranks()
            return
        if operation == "contacts":
            answer(
                [
                    json.dumps(
                        sorted([each.rank, list(each.contact)] for each in self._processes.values())
                    ).encode()
                ]
            )
            return
        if len(arguments) != 1:
            raise RequestRejected(f"{operation} takes one argument")
        if operation in ("alive", "disconnected"):
            if process := self._processes.get(decode_text(arguments[0])):
                process.last_seen_s = self._now_s() if operation == "alive" else -math.inf
            answer([b"{}"])
            return
        try:
            if (
                decode(arguments[0], "a rank", operation, schema=Versioned).protocol
                != PROTOCOL_VERSION
            ):
                answer([json.dumps({"protocol": PROTOCOL_VERSION}).encode()])
                return
            status = decode(arguments[0], "a rank", operation, schema=RankStatus)
        except MalformedMessageError as error:
            raise RequestRejected(str(error)) from error
        if status.contact is not None and status.contact.name != status.name:
            raise RequestRejected("the contact belongs to another process")
        self._handle_status(operation, status, answer)

    def _handle_status(self, operation: str, status: RankStatus, answer: ReplyCallback) -> None:
        name = status.name
        rank = status.rank
        generation = status.generation
        self._is_complete |= status.is_complete
        if operation == "end":
            self.has_ended = True
            if name in self._processes:
                self._processes[name].is_ending = True
            if status.is_complete and not self._leader:
                self._leader = name
            answer([json.dumps({"is_excluded": self._leader not in ("", name)}).encode()])
            self._decide()
        elif operation == "unreachable":
            for other in status.ranks:
                self._back_off(frozenset({rank, other}))
            answer([b"{}"])
        elif operation == "leave":
            self._evict(name)
            if len(self.left) < MAX_RECORDS:
                self.left |= {rank}
            answer([json.dumps({"was_last": status.has_model and self._is_abandoned}).encode()])
            self._decide()
        else:
            # the store may be new too
            reply = {} if name in self._processes else {"is_unknown": True}
            process = self._processes.get(name) or self._register(name, rank, generation)
            process.last_seen_s = self._now_s()
            process.timeout_s = status.timeout_s
            process.contact = status.contact or process.contact or (name,)
            # after a restart, distant members need longer to reconnect
            if generation and not self._generation:
                ready_s = min(self._ready_s, process.last_seen_s + HEARTBEAT_TIMEOUT_S)
                self._ready_s = max(ready_s, process.last_seen_s + status.usual_timeout_s)
            for other in self._processes.values() if (heard := set(status.heard)) else ():
                if other.rank in heard and other.last_seen_s > -math.inf:
                    other.last_seen_s = process.last_seen_s
            process.has_model, process.is_complete = status.has_model, status.is_complete
            process.is_ending, process.machine = status.is_ending, status.machine
            self.has_ended |= process.is_ending
            if process.has_model:
                self._model_seen_s = process.last_seen_s
            if not self._generation or not self._is_ready:
                # A restarted server adopts the generation that most ranks report.
                generations = Counter(
                    other.generation for other in self._processes.values() if other.generation
                )
                self._generation = max(generations, key=generations.__getitem__, default="")
            self._next_rank = max(self._next_rank, process.rank + 1, status.max_rank + 1)
            if operation == "heartbeat":
                is_due = self._is_ready and any(
                    other.answer is not None for other in self._reachable()
                )
                has_failed = self._is_ready and (self._has_failed or generation != self._generation)
                if self._is_ready and process.generation != self._generation:
                    reply["is_excluded"] = True
                answer(
                    [
                        json.dumps(
                            reply | {"is_change_requested": is_due, "has_failed": has_failed}
                        ).encode()
                    ]
                )
            else:
                self._enqueue(process, status, answer)

    def tick(self, now_s: float) -> None:
        """Evicts ranks that have missed their heartbeats and starts the next generation (member set) if it is ready."""
        reachable = self._reachable()
        is_training = any(process.has_model for process in self._processes.values())
        timeout_s = (
            HEARTBEAT_TIMEOUT_S
            if is_training or not self._generation
            else STARTUP_HEARTBEAT_TIMEOUT_S
        )
        for name, process in list(self._processes.items()):
            if now_s - process.last_seen_s > max(timeout_s, process.timeout_s):
                self._evict(name)
                self._has_failed |= (
                    bool(process.generation)
                    and process.generation == self._generation
                    and process in reachable
                )
        self._allocate_ranks()
        self._decide()
        self.present = tuple(
            sorted(process.rank for process in self._processes.values() if process.generation)
        )

    def _allocate_ranks(self) -> None:
        while self._rank_requests and self._is_ready:  # or a rank could be allocated twice
            reply = {
                "has_ended": self.has_ended,
                "rank": self._next_rank,
                "protocol": PROTOCOL_VERSION,
            }
            self._rank_requests.pop(0)([json.dumps(reply).encode()])
            self._next_rank += 1

    def _enqueue(
        self, process: _RegisteredProcess, status: RankStatus, answer: ReplyCallback
    ) -> None:
        if process.answer is None:  # otherwise this is a retry
            process.requested_s = self._now_s()
        process.answer, process.is_starting, process.resumes = (
            answer,
            status.is_starting,
            status.resumes,
        )
        if process.is_starting and self._first_request_s is None:
            self._first_request_s = process.requested_s
        self._has_failed |= bool(self._generation) and status.failed == self._generation
        if (
            self._generation
            and process.generation == self._generation
            # a restarted server has adopted the generation, but lacks its members
            and process.rank in self._members
            and status.assigned not in (None, self._generation)
            and not self._has_failed
        ):
            _reply(process, self._assignment(process))  # the first reply arrived after its timeout
        self._decide()

    def _assignment(self, process: _RegisteredProcess) -> dict[str, Any]:
        return {
            "generation": self._generation,
            "rank": process.rank,
            "members": self._members,
            "contacts": self._contacts,
        }

    def _evict(self, name: str) -> None:
        if self._processes.pop(name, None) is None or len(self._lost) >= MAX_RECORDS:
            return
        if not any(process.has_model for process in self._processes.values()):
            self._lost.add(name)

    def _is_too_late(self, process: _RegisteredProcess) -> bool:
        """Returns whether training has finished and this process can no longer receive the final average."""
        if self._is_complete:
            return not process.is_complete and process.generation != self._generation
        if (
            not self.has_ended
            or process.is_ending
            or (process.generation and process.generation == self._generation)
        ):
            return False
        return not process.generation or not any(
            other.is_ending for other in self._processes.values()
        )

    def _back_off(self, pair: frozenset[int]) -> None:
        if len(self._unreachable_pairs) >= MAX_RECORDS:
            del self._unreachable_pairs[next(iter(self._unreachable_pairs))]  # the oldest
        until_s, previous_s = self._unreachable_pairs.get(pair, (0.0, 0.0))
        if until_s <= self._now_s():  # otherwise the peer has just reported this pair
            backoff_s = min(max(PARTITION_BACKOFF_S[0], 2 * previous_s), PARTITION_BACKOFF_S[1])
            self._unreachable_pairs[pair] = (self._now_s() + backoff_s, backoff_s)

    def _reachable(self) -> list[_RegisteredProcess]:
        """Returns the processes that can all reach each other, after greedily excluding partitioned ones."""
        now_s = self._now_s()
        process = list(self._processes.values())
        pairs = [pair for pair, (until_s, _) in self._unreachable_pairs.items() if until_s > now_s]
        while pairs:
            by_rank = {each.rank: each for each in process}
            pairs = [pair for pair in pairs if pair <= by_rank.keys()]
            if pairs:
                # Exclude joining ranks first, then those with the most unreachable peers.
                failures = Counter(rank for pair in pairs for rank in pair)
                process.remove(
                    by_rank[
                        max(
                            failures,
                            key=lambda rank: (not by_rank[rank].has_model, failures[rank], rank),
                        )
                    ]
                )
        return process

    def _register(self, name: str, rank: int, generation: str) -> _RegisteredProcess:
        self._lost.discard(name)
        if len(self._processes) >= MAX_RANKS:
            raise RequestRejected(f"{MAX_RANKS:,} ranks are registered already")
        if any(other.rank == rank for other in self._processes.values()):
            rank = -1
        process = self._processes[name] = _RegisteredProcess(rank, self._now_s(), generation)
        return process

    @property
    def _is_abandoned(self) -> bool:
        """Whether the run is unfinished, and no rank is left that could continue it."""
        # A late heartbeat can register a rank again that has left, and a new member has not
        # reported its model yet.
        remaining = [
            process for process in self._processes.values() if process.rank not in self.left
        ]
        return not self._is_complete and not any(
            each.has_model or each.rank in self._members for each in remaining
        )

    @property
    def has_started(self) -> bool:
        """Whether the first generation has been formed. Any thread may read this property."""
        return bool(self._generation)

    @property
    def _is_ready(self) -> bool:
        """Whether a restarted server has run long enough to have received a heartbeat from every member."""
        return self._now_s() >= self._ready_s

    def _decide(self) -> None:
        """Forms the next set of members if all live ranks have requested it, and answers other pending requests."""
        if not self._is_ready:
            return
        self._count_machines()
        with_model = dict(
            sorted((each.rank, each.contact) for each in self._processes.values() if each.has_model)
        )
        reachable = self._reachable()
        initial_size = (
            self._initial_size - len(self._lost) - (len(self._processes) - len(reachable))
        )
        self._reject(reachable)
        self._is_resumed &= not with_model
        if self._is_resumed:
            reachable = [
                process for process in reachable if process.is_starting and process.resumes
            ]  # the others join them later
        for process in reachable:
            if process.answer is not None and process.rank < 0:
                process.rank, self._next_rank = self._next_rank, self._next_rank + 1
            if process.is_starting and with_model:  # it checks its settings and then requests again
                running = {"members": list(with_model), "contacts": list(with_model.values())}
                _reply(process, {"is_running": True, "rank": process.rank, **running})
        waiting = [process for process in reachable if process.answer is not None]
        if not waiting:
            return
        if not with_model and self._model_seen_s is not None:
            self._restart(waiting)
        elif (with_model or self._can_start(waiting, initial_size)) and not self._must_wait(
            waiting, reachable
        ):
            self._begin_generation(waiting)

    def _count_machines(self) -> None:
        """Makes the first generation wait for all machines, and for all ranks that their launchers have started."""
        self.missing_machines = 0
        if self._processes and not self._generation:
            machines = {process.machine or f"{name}/0" for name, process in self._processes.items()}
            self._initial_size = max(
                self._initial_size, sum(int(each.rpartition("/")[2]) for each in machines)
            )
            self.missing_machines = max(0, self._machines - len(machines))
            if self.missing_machines:
                self._first_request_s = None
                self._lost = set()

    def _reject(self, reachable: list[_RegisteredProcess]) -> None:
        """Sends the reason to each waiting process that cannot be in the next generation (set of members)."""
        for process in self._processes.values():
            if self._is_too_late(process):
                _reply(process, {"has_ended": True})
            elif self._is_complete and not process.is_complete:
                _reply(process, {"is_complete": True})
            elif process not in reachable:
                _reply(process, {"is_partitioned": True})
            elif self.missing_machines:
                _reply(process, {"is_early": True})

    def _restart(self, waiting: list[_RegisteredProcess]) -> None:
        """Lets ranks with a checkpoint restart a run whose model is lost, and rejects ranks without one."""
        now_s = self._now_s()
        may_return = not (self._members and self.exited.issuperset(self._members))
        if self._model_seen_s is None or (
            may_return and now_s - self._model_seen_s < MODEL_LOST_TIMEOUT_S
        ):
            return
        for process in waiting:
            if not (process.is_starting and process.resumes):
                _reply(process, {"is_lost": True})
        if any(process.answer is not None for process in waiting):
            self._model_seen_s = None
            self._first_request_s = now_s
            self._lost = set()
            self._is_resumed = True
            # any may have the newest checkpoint
            self._initial_size = max(self._initial_size, len(self._members))

    def _can_start(self, waiting: list[_RegisteredProcess], initial_size: int) -> bool:
        """Returns whether all initial members have arrived, or the wait for them has timed out."""
        if (
            self._initial_size == 1
            and not self._generation
            and any(process.resumes for process in waiting)
        ):
            return self._now_s() - max(process.requested_s for process in waiting) >= RESUME_GRACE_S
        return len(waiting) >= initial_size or (
            self._first_request_s is not None
            and self._now_s() - self._first_request_s >= INITIAL_MEMBERS_TIMEOUT_S
        )

    def _must_wait(
        self, waiting: list[_RegisteredProcess], reachable: list[_RegisteredProcess]
    ) -> bool:
        """Returns whether a membership change should wait for members that may still be in an averaging round."""
        if not (
            late := [
                each
                for each in reachable
                if each.answer is None and each.generation == self._generation
            ]
        ):
            return False
        rejoin_s = REJOIN_TIMEOUT_S + 2 * max(
            0.0, *(process.timeout_s - MIN_EVICTION_S for process in late)
        )
        now_s = self._now_s()
        members = [
            process
            for process in waiting
            if process.generation and process.generation == self._generation
        ]
        # Once one member has left a round, the others follow soon. A joining rank waits for the
        # whole round.
        return now_s - min(process.requested_s for process in waiting) < MAX_ROUND_S and not any(
            now_s - process.requested_s >= rejoin_s for process in members
        )

    def _begin_generation(self, members: list[_RegisteredProcess]) -> None:
        # it is in every packet
        self._generation = os.urandom(5).hex()
        self._has_failed = False
        members = sorted(members, key=lambda process: process.rank)
        self._members, self._contacts = (
            [each.rank for each in members],
            [each.contact for each in members],
        )
        for process in members:
            process.generation = self._generation
            _reply(process, self._assignment(process))


def _reply(process: _RegisteredProcess, reply: dict[str, Any]) -> None:
    if process.answer is not None:
        answer = process.answer
        process.answer = None
        answer([json.dumps(reply).encode()])
