"""Limits how far a rank may run ahead, and ends the run if ranks are lost or decide differently.

The leader of each node sends a status to all ranks at every pass, at every new wrapper, and at the
end of the program. All ranks compare the same statuses at the same pass, and so reach the same
conclusions. A watchdog thread receives the statuses, and acts if the training thread is blocked.
"""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import NoReturn

import torch.distributed as dist

from lasgd.ddp.ranks.call_log import (
    CallLog,
    Position,
    find_conflict,
    group_name,
    groups_with,
    has_overtaken,
)
from lasgd.ddp.ranks.reports import MAX_LEAD, REMEDY, Status, find_disagreement
from lasgd.errors import PeerError
from lasgd.network.messaging.messenger import KEEPALIVE_S, LinkStatus
from lasgd.network.messaging.protocol import decode, encode
from lasgd.network.transport.peers import Peers
from lasgd.system.output import report
from lasgd.system.torch_distributed import group_timeout_s

TICK_S = 0.25
CONFIRM_S = 5.0
"""How long a rank must stall before it sends its position, or appear frozen before the run fails.
The delay is needed because the observing process may have been suspended itself."""
SILENT_S = 10.0
"""A rank that has not responded for this long is reported."""
GRACE_S = 20.0
"""The time in which the training thread must raise a failure, before the process is ended."""


class Lockstep:
    """Exchanges the statuses over `peers`, of which it takes ownership."""

    def __init__(
        self, peers: Peers, leaders: Sequence[int], timeout_s: float | None, calls: CallLog
    ):
        """A silent rank ends the run after `timeout_s`, or else the process group's timeout."""
        self._may_differ = False  # whether the ranks have been averaged
        self._calls = calls
        self._default_group = group_name(dist.group.WORLD)
        self._peers = peers
        self._own_timeout_s = timeout_s
        self.wait_timeout_s = group_timeout_s(dist.group.WORLD)
        self._is_speaker = peers.rank in leaders
        self._ranks = {contact.name: rank for rank, contact in enumerate(peers.contacts)}
        peers.messenger.max_keepalive_s = KEEPALIVE_S
        self._closed = threading.Event()
        self._changed = threading.Condition()  # guards everything below
        self._queues: dict[int, deque[Status]] = {rank: deque() for rank in leaders}
        self._pending = 0  # the number of this rank's statuses that have not been compared
        self._passes = 0  # the number of passes that have been compared
        self._stalled: dict[int, Position] = {}  # the latest such position of each rank
        self._silent: set[int] = set()
        self._ended: set[int] = set()
        self._reported = ""  # a problem of a rank that leads no node, which rank 0 passes on
        self._mismatches = 0  # the passes in a row at which the counts of collectives have differed
        self._is_ending = False
        self._waited_s = self._compared_s = 0.0  # the duration and the end of the latest wait
        self.has_paused = False
        """Whether this rank has paused since its latest point. It may then be about to call a
        collective in which a slower rank waits, as when all save on a signal."""
        self.is_awaited = False
        """Whether a slower rank does so, and therefore will not reach that pause."""
        self.on_failure: list[Callable[[], None]] = []
        self.failure = ""
        self._has_raised = False
        self._thread = threading.Thread(target=self._watch, name="lasgd-watchdog", daemon=True)
        self._thread.start()

    @property
    def _timeout_s(self) -> float:
        return self._own_timeout_s or self.wait_timeout_s

    def begin_averaging(self) -> None:
        """Notes that the ranks may decide differently from now on, and have no problem yet."""
        with self._changed:
            self._may_differ = True
            self._reported = ""
            self._calls.restart()

    def allow_other_calls(self) -> None:
        """Stops comparing the ranks' collectives, which differ by design with uneven inputs."""
        self._may_differ = False

    def send(self, status: Status) -> None:
        """Announces that this rank has reached its next point. It does not block."""
        with self._changed:
            self._is_ending = status.event == "end"
            self.has_paused = self.is_awaited = False
            ratio = self._waited_s / max(1e-6, time.perf_counter() - self._compared_s)
            status = status._replace(wait_ratio=round(ratio, 3))
            if status.event != "end":
                # The program may have changed it.
                self.wait_timeout_s = group_timeout_s(dist.group.WORLD)
                self._calls.add_point()
            if status.event == "pass" and self._reported and self._peers.rank == 0:
                status = status._replace(problem=self._reported)
                self._reported = ""
            if self._peers.rank in self._queues:
                count = self._calls.position.count(self._default_group)
                status = status._replace(collectives=count if self._may_differ else 0)
                self._queues[self._peers.rank].append(status)
            if self._peers.rank in self._queues or status.event == "end" or status.problem:
                self._publish(status)
            self._pending += 1

    def wait_caught_up(self) -> None:
        """Waits until all nodes have reached this rank's point. The next one raises any failure."""

        def is_over() -> bool:
            is_level = all(len(queue) >= self._pending for queue in self._queues.values())
            has_exited = any(link.has_exited for link in self._peers.links().values())
            return is_level or has_exited or bool(self.failure)

        with self._changed:
            self._changed.wait_for(is_over, self.wait_timeout_s)

    def wait_all_changed(self) -> bool:
        """Returns whether all nodes report a synchronized change at this rank's point.

        All ranks then ask this too, so they may react without the usual delay.
        """
        self.wait_caught_up()
        with self._changed:
            index = self._pending - 1
            queues = self._queues.values()
            return all(len(each) > index and each[index].is_change_synchronized for each in queues)

    def wait_compared(self, lead: int, timeout_s: float | None = None) -> list[dict[int, Status]]:
        """Waits until this rank is ahead by at most `lead` statuses. Raises PeerError.

        Returns the leaders' statuses at each point that this call has compared. With a `timeout_s`,
        it also returns when a rank has exited or takes that long for one status.
        """
        compared = []
        begin_s = time.perf_counter()
        with self._changed:
            while self._pending > lead and not self.failure:
                self._changed.wait_for(
                    lambda: self._has_all() or self.failure or self._lost(),
                    timeout_s or self.wait_timeout_s,
                )
                if self._has_all():
                    statuses = {rank: queue.popleft() for rank, queue in self._queues.items()}
                    compared.append(statuses)
                    self._pending -= 1
                    self._fail(find_disagreement(statuses, self._passes))
                    self._fail(self._find_mismatch(statuses))
                    self._passes += statuses[0].event == "pass"
                elif timeout_s is None:
                    self._fail(self._lost() or self._late())
                else:
                    break
            # At the end, a failure that the program has seen already is not repeated.
            if self.failure and not (self._has_raised and timeout_s):
                self.raise_failure(self.failure)
        self._compared_s = time.perf_counter()
        self._waited_s = self._compared_s - begin_s
        return compared

    def _has_all(self) -> bool:
        """Returns whether every node's next status has arrived."""
        queues = self._queues.values()
        has_ended = any(each and each[0].event == "end" and not each[0].problem for each in queues)
        if self._is_ending and has_ended:
            # Ranks that end on a signal may be a lead apart. One that trains on fails at its pass.
            self._pending = 1
            for queue in queues:
                while queue and queue[0].event == "pass":
                    queue.popleft()
        return all(queues)

    def _find_mismatch(self, statuses: Mapping[int, Status]) -> str:
        """Describes counts of collectives that differ for longer than a lead, or returns ""."""
        first = statuses[0].collectives
        rank = next((rank for rank, each in statuses.items() if each.collectives != first), None)
        is_pass = statuses[0].event == "pass"
        self._mismatches = 0 if rank is None else self._mismatches + is_pass
        if rank is None or self._mismatches <= (MAX_LEAD if is_pass else 0):
            return ""
        return (
            f"after {self._passes} backward passes, the program has called {first:,} collectives "
            f"on rank 0, but {statuses[rank].collectives:,} on rank {rank}, so they no longer "
            f"match. {REMEDY}"
        )

    def raise_failure(self, problem: str) -> NoReturn:
        """Ends the run on all ranks, and raises PeerError with the first problem that is known."""
        with self._changed:
            links = self._peers.links()
            lost = [rank for rank, link in links.items() if link.has_exited]
            killed = [rank for rank in lost if rank not in self._ended]
            self._fail(_describe_lost(killed[0]) if killed else problem)
            self._has_raised = True
            raise PeerError(self.failure) from None

    def close(self) -> None:
        """Disconnects, and reports any lost rank, which may be why the program has failed."""
        self._closed.set()
        self._peers.leave()
        self._thread.join(CONFIRM_S)
        if not self.failure and (problem := self._lost()):
            report(problem)

    def _publish(self, status: Status) -> None:
        for rank in self._peers.others:
            self._peers.messenger.send(self._peers.contacts[rank].name, "s", "", encode(status))

    def _fail(self, problem: str) -> None:
        """Ends the run on all ranks, if there is a `problem` and it is the first."""
        if problem and not self.failure:
            self.failure = problem
            self._publish(Status("failure", problem))
            for abort in (self._peers.abort, *self.on_failure):
                abort()

    def _lost(self) -> str:
        for rank, link in self._peers.links().items():
            is_awaited = self._pending and rank in self._queues and not self._queues[rank]
            if is_awaited and link.has_exited:
                return _describe_lost(rank)
        return ""

    def _late(self) -> str:
        rank = next(rank for rank, queue in self._queues.items() if not queue)
        return (
            f"rank {rank} has not reached its next backward pass within the process group's "
            f"timeout of {self.wait_timeout_s:g} s. See the log of that rank"
        )

    # The watchdog thread

    def _watch(self) -> None:
        suspicious_s = awake_s = 0.0
        tick_s = moved_s = time.perf_counter()
        position = self._calls.position
        while not self._closed.is_set() and not self.failure:
            message = self._peers.messenger.wait_receive("s", "", TICK_S)
            links = self._peers.links() if self._silent or not message else {}
            previous_s, tick_s = tick_s, time.perf_counter()
            if tick_s - previous_s > SILENT_S / 4:
                # This process was suspended itself, and has not heard the other ranks again yet.
                awake_s = tick_s + CONFIRM_S
            with self._changed:
                if message is not None:
                    self._receive(self._ranks[message.source], bytes(message))
                problem = self._find_frozen(links if tick_s > awake_s else {})
                suspicious_s = suspicious_s + TICK_S if problem and not message else 0.0
                if suspicious_s > CONFIRM_S:
                    self._fail(problem)
                if self._calls.position is not position:
                    position = self._calls.position
                    moved_s = tick_s
                if self._may_differ:
                    self._compare_position(position, is_stalled=tick_s - moved_s > CONFIRM_S)
                self._changed.notify_all()
        if not self._closed.wait(GRACE_S) and not self._has_raised:
            report(self.failure)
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
        elif status.event == "stall":
            if status.position:
                self._stalled[rank] = status.position
        elif rank in self._queues:
            self._queues[rank].append(status)
        elif status.event == "pass":  # every rank of a sharded model has its own rounds
            self._reported = status.problem

    def _find_frozen(self, links: Mapping[int, LinkStatus]) -> str:
        for rank, link in links.items():
            if link.has_exited or rank in self._ended:
                continue
            if link.silent_s > self._timeout_s:
                return (
                    f"rank {rank} has not responded for {self._timeout_s:g} s, so it is frozen or "
                    "cut off. Check its machine and resume from the program's checkpoint, or "
                    "raise the process group's timeout and any LASGD_DDP_TIMEOUT_S or --timeout"
                )
            if link.silent_s > SILENT_S and rank not in self._silent:
                self._silent.add(rank)
                self._report(
                    f"rank {rank} has not responded for {SILENT_S:g} s. It may be busy in one long "
                    f"call, frozen or cut off. The run ends if that lasts {self._timeout_s:g} s"
                )
            elif link.silent_s < KEEPALIVE_S and rank in self._silent:
                self._silent.remove(rank)
                self._report(f"rank {rank} responds again")
        return ""

    def _report(self, message: str) -> None:
        if self._is_speaker:
            report(message)

    def _compare_position(self, own: Position, is_stalled: bool) -> None:
        """Ends the run if another rank waits for something that this rank has passed by."""
        own_rank = self._peers.rank
        if is_stalled and self._stalled.get(own_rank) is not own:
            self._stalled[own_rank] = own
            self._publish(Status("stall", position=own))
        for rank, position in list(self._stalled.items()):
            if rank == own_rank:
                continue
            groups = groups_with(rank)
            conflict = find_conflict({own_rank: own, rank: position}, groups)
            if has_overtaken(own, position, groups):
                self.is_awaited = self.has_paused
                if not self.has_paused:
                    conflict = (
                        f"rank {rank} waits in a collective that rank {own_rank} has not called, "
                        f"while rank {own_rank} continues to train"
                    )
            if conflict:
                self._fail(f"after {self._passes} backward passes, {conflict}. {REMEDY}")
            if own.points > position.points + 2 * MAX_LEAD:  # that rank has long moved on
                del self._stalled[rank]


def _describe_lost(rank: int) -> str:
    return (
        f"rank {rank} was killed or has crashed. As under DDP, the run needs all ranks. See the "
        "log of that rank, and resume from the program's checkpoint"
    )
