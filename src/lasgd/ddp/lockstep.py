"""Limits how far a rank may run ahead, and ends the run if ranks are lost or decide differently.

The leader of each node sends a status to all ranks at every pass, at every new wrapper, and at the
end of the program. All ranks compare the same statuses at the same pass, and so reach the same
conclusions. A watchdog thread receives the statuses, and acts if the training thread is blocked.
"""

from __future__ import annotations

import math
import os
import threading
from collections import deque
from collections.abc import Sequence
from typing import Literal, NamedTuple

from lasgd.common.errors import PeerError
from lasgd.common.protocol import Count, decode, encode
from lasgd.common.torch_distributed import count_default_collectives
from lasgd.communication.network.messenger import KEEPALIVE_S
from lasgd.communication.transport.peers import Peers
from lasgd.ddp.notices import report

TICK_S = 0.25
CONFIRM_S = 5.0
"""How long a rank must appear blocked or frozen before the run fails. The delay is needed because
the observing process may have been suspended itself."""
EXIT_S = 4 * KEEPALIVE_S
"""A connection that closes within this time of its last packet belongs to a process that has
exited. The connection of a frozen process closes much later."""
GRACE_S = 20.0
"""The time in which the training thread must raise a failure, before the process is ended."""

REMEDY = (
    "Under averaging, weights and gradients differ slightly between ranks. All-reduce a value "
    "before a decision depends on it, or set LASGD_DDP=exact"
)
_ACTIONS = {"pass": "continues to train", "wrapper": "creates a new wrapper", "end": "has ended"}


class Status(NamedTuple):
    """The message that a rank sends to the other ranks at one point of the program."""

    event: Literal["pass", "wrapper", "end", "failure"]
    problem: str = ""
    """Why averaging cannot continue, or the message of a failure."""
    lr: float = 0.0
    """The sum of the learning rates of the averaged optimizers."""
    steps: Count = 0
    """The total steps of the averaged optimizers since averaging began."""
    signs: Sequence[Literal[-1, 0, 1]] = ()
    """The gradient signs from `GradientSampler.pop`, if it has new ones."""
    collectives: int = 0
    """The number of collectives on the default process group since the previous status."""
    is_last: bool = False
    """Whether all other nodes had reached this point before the sender."""


class Lockstep:
    """Exchanges the statuses over `peers`, of which it takes ownership."""

    def __init__(self, peers: Peers, leaders: Sequence[int], timeout_s: float):
        self._peers = peers
        self._timeout_s = timeout_s
        self._ranks = {contact.name: rank for rank, contact in enumerate(peers.contacts)}
        peers.messenger.max_keepalive_s = KEEPALIVE_S
        self._closed = threading.Event()
        self._changed = threading.Condition()  # guards everything below
        self._queues: dict[int, deque[Status]] = {rank: deque() for rank in leaders}
        self._pending = 0  # the number of this rank's statuses that have not been compared
        self._passes = 0  # the number of passes that have been compared
        self._collectives = count_default_collectives()
        self._exited: set[int] = set()
        self._ended: set[int] = set()
        self._failure = ""
        self._has_raised = False
        self._thread = threading.Thread(target=self._watch, name="lasgd-watchdog", daemon=True)
        self._thread.start()

    def send(self, status: Status) -> None:
        """Announces that this rank has reached its next point. It does not block."""
        with self._changed:
            earlier, self._collectives = self._collectives, count_default_collectives()
            if self._peers.rank in self._queues:
                is_last = len(self._leading()) == len(self._queues) - 1
                status = status._replace(collectives=self._collectives - earlier, is_last=is_last)
                self._queues[self._peers.rank].append(status)
            if self._peers.rank in self._queues or status.event == "end":
                self._publish(status)
            self._pending += 1

    def wait_compared(self, lead: int, timeout_s: float | None = None) -> dict[int, Status]:
        """Waits until this rank is ahead by at most `lead` statuses. Raises PeerError.

        Returns the leaders' statuses at the latest point that this call has compared, if any. With
        a `timeout_s`, it also returns when a rank has exited or takes that long for one status.
        """
        statuses = {}
        with self._changed:
            while self._pending > lead and not self._failure:
                self._changed.wait_for(
                    lambda: all(self._queues.values()) or self._failure or self._lost(), timeout_s
                )
                if all(self._queues.values()):
                    statuses = {rank: queue.popleft() for rank, queue in self._queues.items()}
                    self._pending -= 1
                    self._fail(find_disagreement(statuses, self._passes))
                    self._passes += statuses[0].event == "pass"
                elif timeout_s is None:
                    self._fail(self._lost())
                else:
                    break
            # At the end, a failure that the program has seen already is not repeated.
            if self._failure and not (self._has_raised and timeout_s):
                self._has_raised = True
                raise PeerError(self._failure)
        return statuses

    def close(self) -> None:
        """Disconnects, and reports any lost rank, which may be why the program has failed."""
        self._closed.set()
        self._peers.leave()
        self._thread.join(EXIT_S)
        if not self._failure and (problem := self._lost()):
            report(problem)

    def _publish(self, status: Status) -> None:
        for rank in self._peers.others:
            self._peers.messenger.send(self._peers.contacts[rank].name, "s", "", encode(status))

    def _fail(self, problem: str) -> None:
        """Ends the run on all ranks, if there is a `problem` and it is the first."""
        if problem and not self._failure:
            self._failure = problem
            self._publish(Status("failure", problem))
            self._peers.abort()

    def _leading(self) -> dict[int, Status]:
        """Returns the statuses of the ranks that have already reached this rank's next point."""
        index = self._pending
        return {rank: queue[index] for rank, queue in self._queues.items() if len(queue) > index}

    def _lost(self) -> str:
        for rank, queue in self._queues.items():
            if self._pending and not queue and rank in self._exited:
                return (
                    f"rank {rank} was killed or has crashed. As under DDP, the run needs all "
                    "ranks. See the log of that rank, and resume from the program's checkpoint"
                )
        return ""

    # The watchdog thread

    def _watch(self) -> None:
        suspicious_s = 0.0
        while not self._closed.is_set() and not self._failure:
            message = self._peers.messenger.wait_receive("s", "", TICK_S)
            with self._changed:
                if message is not None:
                    self._receive(self._ranks[message.source], bytes(message))
                problem = self._find_frozen() or self._find_blocked()
                suspicious_s = suspicious_s + TICK_S if problem and not message else 0.0
                if suspicious_s > CONFIRM_S:
                    self._fail(problem)
                self._changed.notify_all()
        if not self._closed.wait(GRACE_S) and not self._has_raised:
            report(self._failure)
            os._exit(1)  # nothing else interrupts a collective of the program

    def _receive(self, rank: int, payload: bytes) -> None:
        try:
            status = decode(payload, f"rank {rank}", "its status", schema=Status)
        except PeerError as error:
            status = Status("failure", str(error))
        if status.event == "end":
            self._ended.add(rank)
        if status.event == "failure":
            self._fail(status.problem)
        elif rank in self._queues:
            self._queues[rank].append(status)

    def _find_frozen(self) -> str:
        for rank, link in self._peers.links().items():
            if not link.is_closed:
                self._exited.discard(rank)
            elif link.silent_s < EXIT_S:
                self._exited.add(rank)
            if link.silent_s > self._timeout_s and rank not in self._exited | self._ended:
                return (
                    f"rank {rank} has not responded for {self._timeout_s:g} s, so it is frozen or "
                    "cut off. Check its machine and resume from the program's checkpoint, or "
                    "raise LASGD_DDP_TIMEOUT_S"
                )
        return ""

    def _find_blocked(self) -> str:
        own = count_default_collectives() - self._collectives
        for rank, status in self._leading().items():
            if status.event != "end" and own > status.collectives:
                return (
                    f"after {self._passes + self._pending} backward passes, rank "
                    f"{self._peers.rank} waits in a collective that rank {rank} has not called, "
                    f"while rank {rank} {_ACTIONS[status.event]}. {REMEDY}"
                )
        return ""


def find_disagreement(statuses: dict[int, Status], passes: int) -> str:
    """Describes a difference between the ranks that exact DDP could not repair, or returns ""."""
    first = statuses[0]
    for rank, status in statuses.items():
        if status.event != first.event:
            return (
                f"after {passes} backward passes, rank 0 {_ACTIONS[first.event]}, but rank {rank} "
                f"{_ACTIONS[status.event]}. If neither has failed, they have decided differently. "
                f"{REMEDY}"
            )
        # Machines may round a schedule differently.
        if not math.isclose(status.lr, first.lr, rel_tol=1e-6, abs_tol=1e-15):
            return (
                f"after {passes} backward passes, the learning rates add up to {first.lr:g} on "
                f"rank 0, but to {status.lr:g} on rank {rank}. {REMEDY}"
            )
    return ""
