"""How the ranks agree on a pause: one cycle after all have reached it, the rounds rest.

Every rank holds the latest mean with the same bits, in every wire format, so the ranks only have to
agree on a round. No round can complete while one communicator rests, and each rests until its own
ranks have moved on. A rank that pauses late thus finds the mean that the first rank has taken.

A pause is named by its position, the number of passes before it. A rank's *sources* are the ranks
whose means make up its model, and it is their *client*. Usually that is only the rank itself. A
follower of a DDP node has its leader, and a rank of ZeRO-1 or ZeRO-2 all ranks of its machine.
Any rank may pause alone, so the `Agreement` has a thread for these messages outside of the rounds:

    PAUSES   to all ranks    the sender waits for the mean of a position
    HOLDS    to clients      the sender keeps that mean until they and itself have moved on
    ASKS     to a source     for a piece of it
    PASSED   to sources      the sender has moved on from a position at which any rank has paused
    LEFT     to both         the sender has stopped averaging
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Collection, Iterable, Sequence
from enum import IntEnum
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from torch import Tensor

from lasgd.averaging.agreement.run_state import RunState
from lasgd.averaging.averager import Averager
from lasgd.averaging.communicator import Rounds
from lasgd.averaging.interface.requests import AllReduceMean, AllReduceResult
from lasgd.averaging.interface.status import NO_OWNER_COLUMNS, OWNER_COLUMN
from lasgd.averaging.tensors.flat_layout import ModelFragment
from lasgd.ddp.pauses.statistics import RunningStatistics
from lasgd.ddp.ranks.link_share import LinkShare
from lasgd.errors import PeerError
from lasgd.network.messaging.protocol import Count, require
from lasgd.network.transport.peers import Peers, as_bytes
from lasgd.system.timeouts import THREAD_TIMEOUT_S

TICK_S = 0.25
LEAVE_WAIT_S = 2.0
"""How long a source that leaves waits for its clients to leave too, or to take its mean."""


class _Kind(IntEnum):
    PAUSES = 0
    HOLDS = 1
    ASKS = 2
    PASSED = 3
    LEFT = 4


class Extras(NamedTuple):
    """What a model has besides its averaged weights. The ranks that pause offer theirs."""

    statistics: bytes = b""  # see statistics.py
    bounds: bytes = b""  # see masks_and_bounds.py


NO_EXTRAS = Extras()


class HeldMean(NamedTuple):
    """The description of the mean that a source holds."""

    position: int = 0
    written: Sequence[int] = ()
    """The slots with a write of the program that the mean does not have yet."""
    extras: Extras = NO_EXTRAS


_Message = tuple[_Kind, Count, list[int], Extras]
"""The number is a position, or the index of a piece. The list has the written slots."""


class Agreement:
    """The state of the pauses, which the training thread, the communicator and a listener share."""

    def __init__(
        self,
        peers: Peers,
        averager: Averager,
        pieces: Sequence[ModelFragment],
        sources: Sequence[int],
        clients: Collection[int],
    ):
        """`peers` has a channel of its own. A mean travels to the `clients` in these `pieces`."""
        self.position = 1
        self.sources = sources
        self.failure = ""
        """Why no further mean will arrive."""
        self._peers = peers
        self._averager = averager
        self._pieces = pieces
        self._ranks = {contact.name: rank for rank, contact in enumerate(peers.contacts)}
        self._neighbors = {*sources, *clients} - {peers.rank}
        self._changed = threading.Condition()  # guards everything below, and `position`
        self._moved_s = self._needed_s = time.perf_counter()
        self._paused_at = 0
        self._steps = 0  # since the latest pass
        self._has_stepped_since_mean = False
        self._wanted: set[int] = set()  # the positions whose mean is not held yet
        self._unreported: set[int] = set()  # those of which the sources await PASSED
        self._offers: dict[int, Extras] = {}  # of this rank or a client
        self._means = dict.fromkeys(sources, HeldMean())
        self._passed: dict[int, float] = {rank: 0 for rank in clients if rank != peers.rank}
        self._served: dict[int, int] = {}  # the position of the mean that each client has taken
        self._left: set[int] = set()
        self._is_closed = False
        self._thread = threading.Thread(target=self._listen, name="lasgd-pauses", daemon=True)
        self._thread.start()

    # The training thread

    def move(self, passes: int) -> None:
        """Records a pass, or with 0 a step."""
        with self._changed:
            self.position += passes
            self._steps = 0 if passes else self._steps + 1
            self._has_stepped_since_mean |= not passes
            self._moved_s = self._needed_s = time.perf_counter()
            self._report_passed()
            self._changed.notify_all()

    @property
    def is_outdated(self) -> bool:
        """Whether the mean of this position lacks steps that have needed no pass.

        The step of the pass itself may follow a pause. Any others have bypassed the wrapper, and
        they have no position, because the other ranks may never take them.
        """
        with self._changed:
            return not self._find_missing() and self._has_stepped_since_mean and self._steps > 1

    def announce(self, extras: Extras) -> None:
        """Tells all ranks that this one pauses."""
        with self._changed:
            self._paused_at = self.position
            for rank in range(self._peers.world_size):
                offer = extras if rank == self.sources[0] else NO_EXTRAS
                if rank == self._peers.rank:
                    self._add_pause(self.position, offer)
                else:
                    self._send([rank], _Kind.PAUSES, self.position, offer)
            self._changed.notify_all()

    def wait_means(self) -> dict[int, HeldMean] | None:
        """Returns each source's mean for this position, or None after a round or a short time."""
        with self._changed:
            if self._find_missing():
                self._changed.wait(TICK_S)
            missing = self._find_missing()
            for rank in filter(self._has_left, missing):
                self.failure = self.failure or f"rank {rank} has stopped averaging"
            return None if missing else dict(self._means)

    def _find_missing(self) -> list[int]:
        return [rank for rank, mean in self._means.items() if mean.position < self.position]

    def wait_piece(self, source: int, index: int, dtype: torch.dtype, timeout_s: float) -> Tensor:
        """Returns a piece of the mean that another rank holds. Raises PeerError."""
        self._send([source], _Kind.ASKS, index)
        name = self._peers.contacts[source].name
        deadline_s = time.perf_counter() + timeout_s
        while True:
            has_left = self._has_left(source)  # a rank that leaves sends all pieces first
            message = self._peers.messenger.wait_receive(
                self._peers.channel, str(index), TICK_S, name
            )
            if message is not None:
                break
            if has_left or time.perf_counter() > deadline_s:
                raise PeerError(f"rank {source} has not passed the mean on")
        values = torch.empty(self._pieces[index].size, dtype=dtype, device="cpu")
        require(message.size == values.nbytes, f"rank {source}", "its mean", "it has another size")
        message.copy_to(as_bytes(values))
        return values

    def _has_left(self, rank: int) -> bool:
        name = self._peers.contacts[rank].name
        return rank in self._left or self._peers.messenger.link(name).has_exited

    def serve_late_clients(self) -> None:
        """Sends the held mean to the clients that may still pause, before this rank leaves."""
        held = self._means.get(self._peers.rank, HeldMean()).position

        def find_late() -> list[int]:
            waiting = (rank for rank, passed in self._passed.items() if passed <= held)
            return [rank for rank in waiting if self._served.get(rank, 0) < held]

        with self._changed:
            # This rank needs nothing more, and a source that leaves too must not wait for it.
            self._send(set(self.sources), _Kind.PASSED, self.position + 1)
            self._changed.wait_for(lambda: not find_late(), LEAVE_WAIT_S)
            late = find_late() if held >= self.position else []
        for rank in late:
            for index in range(len(self._pieces)):
                is_sent = self._send_piece(rank, index)
                while not is_sent.wait(TICK_S):
                    if self._has_left(rank) or self._is_silent(rank):
                        break

    def _is_silent(self, rank: int) -> bool:
        name = self._peers.contacts[rank].name
        return self._peers.messenger.link(name).stalled_s > LEAVE_WAIT_S

    def close(self) -> None:
        """Releases the communicator, and stops answering."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        self._send(self._neighbors, _Kind.LEFT)
        # A message to itself wakes the listener.
        self._peers.messenger.send(self._peers.messenger.contact.name, self._peers.channel, "", b"")
        self._thread.join(THREAD_TIMEOUT_S)

    # The communicator

    def read_status(self) -> tuple[int, int, Extras]:
        """Returns the first position that wants a mean, the position reached, and the offer."""
        with self._changed:
            self._changed.notify_all()  # a rank that pauses merges after every round
            wanted = min(self._wanted, default=0)
            return wanted, self._reached, self._offers.get(wanted, NO_EXTRAS)

    @property
    def has_reached_pause(self) -> bool:
        """Whether this rank has reached a position that wants a mean."""
        with self._changed:
            return min(self._wanted, default=math.inf) <= self._reached

    def wait_holding(self, mean: HeldMean) -> None:
        """Offers a `mean`, and blocks for as long as this rank or a client may still take it."""
        with self._changed:
            self._add_mean(self._peers.rank, mean)
            self._send(self._passed, _Kind.HOLDS, mean.position, mean.extras, mean.written)
            self._changed.notify_all()
            self._changed.wait_for(
                lambda: (
                    self._is_closed or min([self.position, *self._passed.values()]) > mean.position
                )
            )

    def wait_needed(self, since_s: float) -> bool:
        """Blocks until a step or a pause has followed `since_s`. Returns whether it has blocked."""

        def is_needed() -> bool:
            return self._is_closed or bool(self._wanted) or self._needed_s > since_s

        with self._changed:
            must_wait = not is_needed()
            self._changed.wait_for(is_needed)
            return must_wait

    # The listener

    def _listen(self) -> None:
        messenger = self._peers.messenger
        while not self._is_closed:
            message = messenger.wait_receive(self._peers.channel, "", TICK_S)
            try:
                if message is not None and message.size:
                    self._receive(self._ranks[message.source], bytes(message))
                failure = self._averager.lifecycle.failure
            except (PeerError, msgspec.DecodeError) as error:
                failure = error
            if failure and not self.failure:
                self.failure = f"averaging has stopped ({failure})"
                self._send(self._neighbors, _Kind.LEFT)

    def _receive(self, rank: int, payload: bytes) -> None:
        kind, number, written, extras = msgspec.msgpack.decode(payload, type=_Message)
        if kind == _Kind.ASKS:
            require(number < len(self._pieces), f"rank {rank}", "its request", "no such piece")
            self._send_piece(rank, number)
        with self._changed:
            if kind == _Kind.PAUSES:
                self._add_pause(number, extras)
            elif kind == _Kind.HOLDS and rank in self._means:
                self._add_mean(rank, HeldMean(number, written, extras))
            elif kind == _Kind.ASKS and number == len(self._pieces) - 1:
                self._served[rank] = self._means[self._peers.rank].position
            elif kind == _Kind.PASSED and rank in self._passed:
                self._passed[rank] = max(self._passed[rank], number)
            elif kind == _Kind.LEFT:
                self._left.add(rank)
                if rank in self._passed:
                    self._passed[rank] = math.inf
            self._changed.notify_all()

    def _send_piece(self, rank: int, index: int) -> threading.Event:
        store = self._averager.replica.store
        values = store.wait_mean_on_host(store.latest_mean_of(self._pieces[index]))
        name = self._peers.contacts[rank].name
        return self._peers.messenger.send(name, self._peers.channel, str(index), as_bytes(values))

    # Under the lock

    def _add_pause(self, position: int, extras: Extras) -> None:
        if position > self._means[self._first_source].position:
            self._wanted.add(position)
            if any(extras):
                self._offers.setdefault(position, extras)
        self._unreported.add(position)
        self._report_passed()
        if self.has_reached_pause:
            self._averager.communicator.rounds.timetable.wake()

    def _add_mean(self, source: int, mean: HeldMean) -> None:
        self._means[source] = mean
        self._has_stepped_since_mean = False
        if source == self._first_source:
            self._wanted = {each for each in self._wanted if each > mean.position}
            self._offers = {key: each for key, each in self._offers.items() if key in self._wanted}

    @property
    def _reached(self) -> int:
        # A rank that has only just made its pass has yet to step, and may pause too.
        is_idle = time.perf_counter() - self._moved_s > self._averager.counters.step_s
        has_settled = is_idle or self._paused_at == self.position
        return self.position - (not has_settled)

    @property
    def _first_source(self) -> int:
        """The rank whose rounds this agreement follows."""
        return self._peers.rank if self._peers.rank in self._means else self.sources[0]

    def _report_passed(self) -> None:
        if self._unreported and min(self._unreported) < self.position:
            self._unreported = {each for each in self._unreported if each >= self.position}
            self._send(self.sources, _Kind.PASSED, self.position)

    def _send(
        self,
        ranks: Iterable[int],
        kind: _Kind,
        number: int = 0,
        extras: Extras = NO_EXTRAS,
        written: Sequence[int] = (),
    ) -> None:
        payload = msgspec.msgpack.encode((kind, number, written, extras))
        for rank in ranks:
            if rank != self._peers.rank:
                name = self._peers.contacts[rank].name
                self._peers.messenger.send(name, self._peers.channel, "", payload)


WANTED, REACHED, HAS_STATISTICS, BOUNDS_BYTES = range(OWNER_COLUMN, OWNER_COLUMN + 4)
"""The columns of the header that carry `Agreement.read_status`."""

IDLE_S = 10.0
IDLE_STEPS = 4
"""Rounds also rest when there was no step for IDLE_S, and for the duration of this many steps."""


class PausingRunState(RunState):
    """Counts the rounds of a pause."""

    __slots__ = ("_counted", "_target", "bounds_source", "completed", "offering")

    def __init__(self, *arguments: Any, **options: Any):
        super().__init__(*arguments, **options)
        self.completed = 0
        """The position whose cycle has ended with the latest round, or 0."""
        self.offering: list[int] = []
        """The members that have running statistics of that position."""
        self.bounds_source: tuple[int, int] | None = None
        """The first member that has bounds of that position, and their size."""
        self._target = 0
        self._counted = 0

    def _update(self, table: np.ndarray) -> None:
        has_fragment = not self.scales.are_outdated
        super()._update(table)
        target = _find_reached(table)
        # Until a write or a recovery is over, the latest mean may be that of other weights.
        membership = self.membership
        is_busy = membership.unhealthy or membership.some_lack_mean
        if target != self._target or is_busy or self.writes.leader is not None:
            self._counted = 0
        if target and not is_busy and self.writes.leader is None:
            self._counted += has_fragment
        self._target = target
        self.completed = target if self._counted >= self.round_format.controller.fragments else 0
        if self.completed:
            rows = {
                member: row
                for member, row in zip(self.members, table, strict=True)
                if row[WANTED] == target
            }
            self.offering = [member for member, row in rows.items() if row[HAS_STATISTICS] > 0]
            sizes = ((member, int(row[BOUNDS_BYTES])) for member, row in rows.items())
            self.bounds_source = next(((member, size) for member, size in sizes if size > 0), None)

    def _is_urgent(self, table: np.ndarray) -> bool:
        return bool(_find_reached(table))


def _find_reached(table: np.ndarray) -> int:
    """Returns the first position that wants a mean, if all ranks have reached it, or else 0."""
    wanted = int(min(filter(None, table[:, WANTED].tolist()), default=0))
    return wanted if wanted and table[:, REACHED].min() >= wanted else 0


class PausingRounds(Rounds):
    """Rounds that rest while the program evaluates or saves, or has finished."""

    def __init__(
        self,
        averager: Averager,
        agreement: Agreement,
        statistics: RunningStatistics,
        link_share: LinkShare,
    ):
        super().__init__(averager.reducer, averager.run_state)
        assert isinstance(averager.run_state, PausingRunState)
        self._plan = averager.run_state
        self._agreement = agreement
        self._statistics = statistics
        self._link_share = link_share
        self._status = 0, 0, NO_EXTRAS

    @property
    def is_urgent(self) -> bool:
        """Whether the program waits for the mean."""
        return self._agreement.has_reached_pause

    def wait_between_rounds(self) -> None:
        """Holds the mean of a pause, or blocks until the next step if the latest was long ago."""
        has_rested = bool(self._plan.completed)
        if has_rested:
            self._link_share.lift(False)
            self._agreement.wait_holding(self._wait_held_mean())
        idle_s = max(IDLE_S, IDLE_STEPS * self.replica.counters.step_s)
        has_rested |= self._agreement.wait_needed((self.arrived_s or -math.inf) - idle_s)
        if has_rested:
            self._due_s = None  # the rest is no part of the next round's duration
        # Before the snapshot, which then has all that a rank has handed over when it is ready.
        self._status = self._agreement.read_status()
        if self._status[0]:  # the mean stalls for as long as a write is undecided
            self.replica.writes.stop_waiting()

    def wait_mean(self, request: AllReduceMean) -> AllReduceResult:
        """Runs one round, with this rank's part in the pauses."""
        wanted, reached, (statistics, bounds) = self._status
        columns = wanted, reached, bool(statistics), len(bounds), *NO_OWNER_COLUMNS[4:]
        is_pausing = 0 < wanted <= reached
        self._link_share.lift(is_pausing)
        mean = self._wait_all_reduce(request, columns, self.timeout_s)
        self._is_typical &= not is_pausing  # it says nothing about the rounds' usual share
        return mean

    def _wait_held_mean(self) -> HeldMean:
        extras = Extras(self._wait_statistics(), self._wait_bounds())
        pending = self.replica.writes.find_pending()
        slots = self.replica.layout.slots
        written = [index for index, slot in enumerate(slots) if slot.name in pending]
        return HeldMean(self._plan.completed, written, extras)

    def _wait_statistics(self) -> bytes:
        offering = self._plan.offering
        if not offering:
            return b""
        rank = self.reducer.group.rank
        own = self._status[2].statistics if rank in offering else b""
        share = self._statistics.share(own, len(offering), rank == offering[0])
        return self._wait_sum(share).numpy().tobytes()

    def _wait_bounds(self) -> bytes:
        if self._plan.bounds_source is None:
            return b""
        source, size = self._plan.bounds_source
        # At most one bit per element, and a short head per tensor.
        layout = self.replica.layout
        is_possible = size <= layout.size // 8 + 64 * len(layout.slots)
        require(is_possible, f"rank {source}", "its header", "its bounds are too large")
        own = self._status[2].bounds if self.reducer.group.rank == source else b""
        # The rounds sum floats, of which float64 holds four bytes exactly.
        words = np.frombuffer(own.ljust(size + -size % 4, b"\0"), np.uint32)
        total = self._wait_sum(torch.from_numpy(words.astype(np.float64)))
        return total.numpy().astype(np.uint32).tobytes()[:size]

    def _wait_sum(self, values: Tensor) -> Tensor:
        group = self.reducer.group
        header = torch.zeros(group.world_size, 1, dtype=torch.float64, device="cpu")
        group.wait_all_reduce(header, values, self.timeout_s)
        return values
