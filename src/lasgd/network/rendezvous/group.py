"""The group of ranks that average together, in static and elastic runs alike.

`RankGroup` runs the collectives. Its `Rendezvous` decides which ranks take part, and supplies the
transport between them. `StaticRendezvous` is the implementation for a fixed set of ranks.
"""

from __future__ import annotations

import logging
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor

from lasgd.errors import MalformedMessageError, PeerError
from lasgd.network.messaging.messenger import Contact, LinkStatus, Messenger
from lasgd.network.messaging.protocol import Count, decode_all, encode
from lasgd.network.transport.base import Rows, Segment, Transport


class Rendezvous(ABC):
    """Determines the members of each generation, and connects this rank to them.

    A generation is a period in which the members do not change. The default methods suit a run with
    a single generation.
    """

    is_elastic = False
    """Whether further generations may follow the first."""

    def __init__(self, rank: int, members: Sequence[int]):
        self.rank = rank
        self.members = tuple(members)
        self.generation = ""
        """The ID of the generation that this rank connected to most recently. It is empty before
        the first generation."""
        self.is_joining = False
        """Whether this rank was started after training had begun."""
        self.is_change_requested = False
        """Whether another rank is waiting for the next generation."""
        self.has_model = False
        """Whether this rank's model is synchronized with the run."""
        self.is_complete = False
        """Whether all members are known to have the final average."""
        self.has_other_leader = False
        """Whether `claim_leadership` has found that a rank of another generation was first."""
        self.was_last_to_leave = False
        """Whether this rank has left an unfinished run after all other ranks that had the model."""
        self.is_cut_off = False
        """Whether this rank has given up on the lighthouse, so that it cannot know whether any
        other rank continues the run."""
        self.messenger: Messenger | None = None
        """In an elastic run, this process's messenger, whose connections outlive a generation."""
        self.contacts: dict[int, Contact] = {}
        """The contacts of the members by rank. Until a joining rank is admitted, it has the
        contacts of the ranks that have the model."""
        self._is_leaving: Callable[[], bool] = lambda: False
        self._on_peer_lost: Callable[[], None] = lambda: None

    def call_on_peer_lost(self, callback: Callable[[], None]) -> None:
        """Has a background thread call `callback` when the current generation loses a member."""
        self._on_peer_lost = callback

    def stop_waiting_when(self, is_leaving: Callable[[], bool]) -> None:
        """Makes this rank stop waiting for a server that is down once `is_leaving()` is true."""
        self._is_leaving = is_leaving

    def mark_synchronized(self) -> None:
        """Records that this rank has the run's model, so that the run can continue from it."""
        self.has_model = True

    def mark_complete(self) -> None:
        """Records that all members have confirmed the final average."""
        self.is_complete = True

    def mirror_leader(self, members: Sequence[int], is_joining: bool) -> None:
        """Copies the membership of a node's leader to a follower, which is not connected itself."""
        self.members = tuple(members)
        self.is_joining = is_joining

    @abstractmethod
    def wait_initial(self, deadline_s: float) -> Transport | None:
        """Connects to the initial members.

        Returns None if training has begun without this rank. Raises PeerError.
        """

    def wait_next(self, has_failed: bool) -> Transport:
        """Connects to the next generation. Raises PeerError if there is none."""
        raise PeerError("the members of this run cannot change")

    def is_member(self, is_connected: bool) -> bool:
        """Returns False if the other ranks may have continued without this one. Thread-safe."""
        return True

    def wait_membership_known(self) -> None:
        """Waits briefly if `is_member` is only False because this process has just been paused."""
        return None

    def expel(self, rank: int) -> None:
        """Removes `rank` from the following generations."""
        return None

    def share_startup_value(self, topic: str, value: bytes) -> bytes | None:
        """Stores a value all-gathered at startup for ranks that join later.

        On a joining rank that is not admitted yet, returns the stored value instead.
        """
        return None

    def reserve_rank(self, requested: int) -> int:
        """Returns a rank that is unique in the run, for a follower on this rank's node.

        A follower is not a member itself.
        """
        return requested

    def announce_end(self) -> None:
        """Stops admitting ranks, because training has finished."""
        return None

    def claim_leadership(self) -> None:
        """Asks to be the final leader, once the run `is_complete`.

        If the lighthouse does not answer, the claim stands.
        """
        return None

    def close(self) -> None:
        """Deregisters this rank and releases the resources of the rendezvous."""
        return None


class StaticRendezvous(Rendezvous):
    """A rendezvous for a fixed set of ranks, which the launcher has chosen."""

    def __init__(self, transport: Transport, members: Sequence[int] | None = None):
        """Takes ownership of `transport`.

        For a subgroup, `members` lists the global rank of each of its ranks.
        """
        members = members or range(transport.world_size)
        super().__init__(members[transport.rank], members)
        self.generation = "static"
        self._transport = transport

    def wait_initial(self, deadline_s: float) -> Transport:
        """Returns the transport, which is connected already."""
        return self._transport


class RankGroup:
    """The group of ranks that average together, which `lasgd.connect` returns.

    A group passes through generations, each with fixed members and its own transport. A failed
    collective raises PeerError and ends the generation, and in an elastic run another generation
    follows. One thread uses the group at a time, and all members call its `wait_...` methods in the
    same order.
    """

    def __init__(self, rendezvous: Rendezvous, timeout_s: float = 0.0):
        """Takes ownership of `rendezvous` and waits up to `timeout_s` for the initial members.

        Raises PeerError.
        """
        self.rendezvous = rendezvous
        self.is_elastic = rendezvous.is_elastic
        """Whether ranks may join, and the run continues after losing one."""
        self.progress_s = 0.0
        """The `time.perf_counter()` when a transfer of weights or checkpoints has last advanced.
        """
        self._transport: Transport | None = None
        self._failure: str | None = None  # why the current generation has ended
        self._earlier_bytes_sent = 0
        self._has_left = False
        self._final_steps: list[Callable[[], object]] = []  # completed after the end of training
        self._topics: Counter[str] = Counter()  # the uses of each topic in this generation
        rendezvous.call_on_peer_lost(self.abort)
        try:
            self._transport = rendezvous.wait_initial(time.perf_counter() + timeout_s)
        except BaseException:
            self.leave()
            raise

    @classmethod
    def from_transport(
        cls, transport: Transport, members: Sequence[int] | None = None
    ) -> RankGroup:
        """Returns a static group that owns `transport`.

        For a subgroup, `members` lists its global ranks.
        """
        return cls(StaticRendezvous(transport, members))

    @property
    def rank(self) -> int:
        """The rank of this process, which stays the same when other ranks join or leave."""
        return self.rendezvous.rank

    @property
    def members(self) -> tuple[int, ...]:
        """The current ranks, ascending.

        Until a joining rank is admitted, it sees only the leader and itself.
        """
        return self.rendezvous.members

    @property
    def world_size(self) -> int:
        """The number of current members."""
        return len(self.members)

    @property
    def planned_world_size(self) -> int:
        """The world size to choose hyperparameters for, which is at least 2 if ranks can join."""
        if self.is_elastic:
            return max(self.world_size, 2)
        return self.world_size

    @property
    def is_joining(self) -> bool:
        """Whether this rank was started after training had begun, and so must receive the model."""
        return self.rendezvous.is_joining

    @property
    def is_open(self) -> bool:
        """Whether this rank has not left the group."""
        return not self._has_left

    @property
    def is_connected(self) -> bool:
        """Whether this rank is connected to the current members, and no collective has failed."""
        return self._transport is not None and self._failure is None

    @property
    def transport(self) -> Transport:
        """The transport between the current members.

        Raises PeerError if their connection has ended.
        """
        transport = self._transport
        if transport is not None and self._failure is None:
            return transport
        if self._failure:
            raise PeerError(self._failure)
        if self._has_left:
            raise PeerError("this rank has left the group")
        raise PeerError("the group's members are changing")

    @property
    def is_local(self) -> bool:
        """Whether the members are known to average over loopback, which needs no compression."""
        return getattr(self._transport, "is_local", False)

    @property
    def bytes_sent(self) -> int:
        """The payload bytes that this rank has sent for averaging, in all generations."""
        transport = self._transport  # read once, because another thread may disconnect
        if transport is None:
            return self._earlier_bytes_sent
        return self._earlier_bytes_sent + transport.bytes_sent

    def links(self) -> dict[int, LinkStatus]:
        """Returns the route, round trip and rate of the link to each other member.

        The result is empty with Gloo. Thread-safe.
        """
        transport = self._transport
        members = self.members
        # During a membership change, transport and members may belong to different generations.
        if transport is None or transport.world_size != len(members):
            return {}
        return {members[index]: link for index, link in transport.links().items()}

    def wait_next_generation(self) -> None:
        """Reconnects to the ranks that are available now.

        Raises PeerError if the run cannot continue.
        """
        has_failed = self._failure is not None
        if has_failed and not self.is_elastic:
            raise PeerError(self._failure)
        self._disconnect()
        self._begin_generation(self.rendezvous.wait_next(has_failed))

    def handle_failure(self, error: PeerError) -> None:
        """Raises `error` unless the run can continue with the next generation.

        An elastic run expels the sender of a malformed message. A rank that does not have the model
        yet must not expel a rank that has it, so it raises `error` instead.
        """
        if not self.is_elastic:
            raise error
        if not isinstance(error, MalformedMessageError):
            return
        # While its sender is a member, another attempt would fail in the same way.
        if error.culprit is None or error.culprit == self.rank or not self.rendezvous.has_model:
            raise error
        logging.getLogger("lasgd").warning(f"rank {self.rank}: {error}. That rank is expelled")
        self.rendezvous.expel(error.culprit)
        self.abort()

    def wait_retrying[T](self, step: Callable[[], T], timeout_s: float) -> T:
        """Calls the collective function `step`.

        If a rank is lost, an elastic run retries, and a static run raises PeerError.

        Use it before training or after its end. Retries stop after `timeout_s` without a transfer
        of data, because ranks on which `step` has succeeded do not repeat it. If the other ranks
        have begun training in the meantime, this rank becomes a joining rank.
        """
        self.progress_s = time.perf_counter()
        # A rank that has the model retries at least once, even if it was suspended for long.
        ignores_deadline = self.rendezvous.has_model
        while True:
            try:
                if self.rendezvous.is_complete:
                    return self._wait_final_step(step, timeout_s)
                return step()
            except PeerError as error:
                self.handle_failure(error)
                deadline_s = self.progress_s + timeout_s
                if self._has_left:
                    raise
                if not ignores_deadline and time.perf_counter() > deadline_s:
                    raise
            ignores_deadline = False
            if self.rendezvous.has_model:
                self.wait_next_generation()
            else:
                self._disconnect()
                self._begin_generation(self.rendezvous.wait_initial(deadline_s))

    def _wait_final_step[T](self, step: Callable[[], T], timeout_s: float) -> T:
        """Calls `step` after training, once all members have completed the previous step.

        If a rank is lost, a step may succeed on some members only. Those members repeat the step,
        so that the remaining members can complete it.
        """
        steps = self._final_steps
        while min(self.wait_gather("final step", len(steps), timeout_s, schema=Count)) < len(steps):
            steps[-1]()
        result = step()
        steps.append(step)
        return result

    def record_progress(self, at_s: float) -> None:
        """Postpones the deadline of `wait_retrying`, because a transfer has advanced at `at_s`."""
        self.progress_s = max(self.progress_s, at_s)

    def wait_all_reduce(
        self, header: Tensor, vector: Tensor, timeout_s: float
    ) -> tuple[float, float]:
        """Sums both CPU tensors over the members, in place. Returns the completion time of each."""
        return self._run(self.transport.wait_all_reduce, header, vector, timeout_s)

    def wait_all_to_all(
        self, header: Tensor, chunks: Rows, received: Rows, timeout_s: float
    ) -> tuple[float, float]:
        """Sends one row of `chunks` to each member, receives one from each, and sums the header."""
        return self._run(self.transport.wait_all_to_all, header, chunks, received, timeout_s)

    def wait_scatter_gather(
        self, header: Tensor, segments: Sequence[Segment], timeout_s: float
    ) -> float:
        """Sums the status header, and scatters, reduces and gathers one or more segments.

        A transport with a method of this name overlaps the segments. With any other transport, all
        segments are scattered first. Returns the completion time.
        """
        collective = getattr(self.transport, "wait_scatter_gather", self._wait_segments)
        return self._run(collective, header, segments, timeout_s)

    def _wait_segments(
        self, header: Tensor, segments: Sequence[Segment], timeout_s: float
    ) -> float:
        transport = self.transport
        arrived_s = 0.0
        for segment in segments:
            transport.wait_all_to_all(header, segment.outgoing, segment.incoming, timeout_s)
            # The first segment has summed the header. Later segments send a minimal placeholder.
            header = header.new_zeros(self.world_size, 1)
        for segment in segments:
            try:
                segment.reduce()
            except PeerError as error:
                transport.leave(str(error))  # the other members are waiting for this row
                raise
            row = segment.gathered[transport.rank]
            arrived_s = transport.wait_all_gather(row, segment.gathered, timeout_s)
        return arrived_s

    def wait_exchange(self, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        """All-gathers a short byte string, ordered as `members`.

        A `topic` is usable once between membership changes.

        A joining rank that is not admitted yet gets the value that the initial members had,
        followed by its own.
        """
        initial_value = self.rendezvous.share_startup_value(topic, value)
        if initial_value is not None:
            return [initial_value, value]
        return self._run(self.transport.wait_exchange, topic, value, timeout_s)

    def wait_gather(
        self, name: str, value: Any, timeout_s: float, *, schema: Any = Any
    ) -> list[Any]:
        """All-gathers a small JSON-serializable value.

        `name` describes the value, and may be used any number of times.

        Raises a PeerError that names the sender if a value does not have the type `schema`.
        """
        self._topics[name] += 1  # equally on all members, because they make the same calls
        payloads = self.wait_exchange(f"{name} {self._topics[name]}", encode(value), timeout_s)
        return decode_all(payloads, self.members, name, schema=schema)

    def leave(self, reason: str | None = None) -> None:
        """Leaves the group immediately. The errors on other ranks quote `reason`. Idempotent."""
        if not self._has_left:
            self._has_left = True
            self._disconnect(reason)
            self.rendezvous.close()

    def _run[T](self, collective: Callable[..., T], *arguments: object) -> T:
        """Runs a collective. If it fails, the generation ends, since the ranks are out of sync."""
        try:
            return collective(*arguments)
        except PeerError as error:
            self._failure = str(error)
            raise

    def abort(self) -> None:
        """Ends the generation because a member is lost, so that a blocked collective fails.

        Thread-safe.
        """
        transport = self._transport
        if transport is not None:
            self._failure = "a member has been lost"
            transport.abort()

    def _begin_generation(self, transport: Transport | None) -> None:
        # The failure is cleared first. `abort` does nothing until there is a transport, so a
        # failure of the new generation cannot be overwritten.
        self._failure = None
        self._transport = transport

    def _disconnect(self, reason: str | None = None) -> None:
        transport, self._transport = self._transport, None
        # A rank that joins the next generation has used no topics, so all ranks count from zero.
        self._topics = Counter()
        if transport is not None:
            self._earlier_bytes_sent += transport.bytes_sent
            transport.leave(reason)
