"""The interface that decides which ranks take part in a run, and its static implementation."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence

from lasgd.library.common.errors import PeerError
from lasgd.library.communication.network.messenger import Contact, Messenger
from lasgd.library.communication.transport.base import Transport


class Rendezvous(ABC):
    """Determines the members of each generation, and connects this rank to them.

    A generation is a period in which the members do not change. The defaults are those of a run
    with a single generation.
    """

    is_elastic = False
    """Whether further generations may follow the first."""

    def __init__(self, rank: int, members: Sequence[int]):
        self.rank = rank
        self.members = tuple(members)
        self.generation = ""
        """The ID of the generation that this rank connected to most recently. It is empty before
        the first one."""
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
        """In an elastic run, this process's connections to the others, which outlive a generation.
        """
        self.contacts: dict[int, Contact] = {}
        """The messengers of the members by rank. Until a joining rank is admitted, those that have
        the model."""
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
        """Shows the membership of a node's leader on a follower, which is not connected itself."""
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

        On such a rank, returns that value.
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

        If nobody answers, the claim stands.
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
