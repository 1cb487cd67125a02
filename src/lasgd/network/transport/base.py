"""The interfaces that a transport implements.

A transport connects a fixed set of ranks, numbered from 0. `lasgd.RankGroup` gets a new transport
after each membership change. Only one thread may use a transport at a time. Its `wait_...` methods
are collectives: all ranks call them in the same order, and they raise a PeerError that names the
unresponsive ranks after `timeout_s`, which a transport may count from the latest progress. Returned
times come from `time.perf_counter()`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol, runtime_checkable

from torch import Tensor

from lasgd.network.messaging.messenger import LinkStatus
from lasgd.network.transport.peers import Peers

Rows = Tensor | Sequence[Tensor]
"""One flat tensor per rank: the rows of a matrix, or a list of tensors that may differ in size and
be empty."""


class Segment(NamedTuple):
    """An independent part of `RankGroup.wait_scatter_gather`.

    Rows are uint8, and segments share no memory.
    """

    outgoing: Rows
    """Row k goes to member k."""
    incoming: Rows
    """Row j is filled from member j."""
    reduce: Callable[[], None]
    """Writes this member's row of `gathered`, given the summed header and `incoming`. May raise
    PeerError."""
    gathered: Rows
    """Row j is filled with the reduced row of member j. The rows are not accessed before `reduce`
    has returned."""
    needs_all_segments: bool = False
    """Whether `reduce` must not be called until `incoming` has been filled in every segment."""


@runtime_checkable
class Transport(Protocol):
    """Collectives on CPU tensors between a fixed set of ranks, similar to a process group."""

    rank: int
    world_size: int

    @property
    def bytes_sent(self) -> int:
        """The payload bytes that this rank has sent for averaging."""
        ...

    def wait_all_reduce(
        self, header: Tensor, vector: Tensor, timeout_s: float
    ) -> tuple[float, float]:
        """Sums a status header and a vector over all ranks, in place and bit-identically.

        An empty vector is not sent.

        In a header of shape (world_size, columns), each rank may fill only its own row. Returns the
        times at which the header and the vector were complete. The header is never complete before
        all ranks have made this call.
        """
        ...

    def wait_all_to_all(
        self, header: Tensor, chunks: Rows, received: Rows, timeout_s: float, /
    ) -> tuple[float, float]:
        """Sends row k of `chunks` to rank k and fills row j of `received` from rank j.

        `chunks` and `received` are uint8. The status header is summed concurrently. Returns the
        times at which the header and `received` were complete.
        """
        ...

    def wait_all_gather(self, chunk: Tensor, received: Rows, timeout_s: float, /) -> float:
        """Fills row j of `received` with the `chunk` of rank j. Returns the completion time."""
        ...

    def wait_exchange(self, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        """All-gathers a short byte string and returns the values in rank order.

        Each `topic` can be used once.
        """
        ...

    def wait_p2p(self, timeout_s: float) -> P2PTransport:
        """Opens the channels for point-to-point messages. The caller closes them."""
        ...

    def links(self) -> dict[int, LinkStatus]:
        """Returns the state of the link to each other rank, if the transport measures it.

        Thread-safe.
        """
        ...

    def abort(self) -> None:
        """Makes a blocked collective raise PeerError, because a peer is known to be lost.

        Thread-safe.
        """
        ...

    def leave(self, reason: str | None = None) -> None:
        """Closes the connections. The errors on other ranks quote `reason`. Idempotent."""
        ...


TransportFactory = Callable[[Peers, float], Transport]
"""Creates a connected transport from (peers, timeout_s), or raises PeerError. The transport takes
ownership of the peers."""


@dataclass(frozen=True)
class P2PMessage:
    """A point-to-point message from one rank to another."""

    source: int
    values: Tensor | None  # (d,) on the CPU, owned by the receiver
    weight: float
    tag: int
    due_s: float = 0.0
    """The `time.time()` at which the message leaves the sender's emulated link, or 0 without
    emulation."""


class P2PTransport(Protocol):
    """Point-to-point messaging.

    Each rank has numbered channels. One thread reads a channel; any thread may send.
    """

    @property
    def bytes_sent(self) -> int:
        """The message bytes that this rank has sent to other ranks, without protocol overhead."""
        ...

    def send(
        self,
        peer: int,
        channel: int,
        values: Tensor | None,
        weight: float,
        tag: int,
        due_s: float = 0.0,
    ) -> None:
        """Queues a copy of `values` without blocking.

        Messages from one sender to one channel arrive in order.
        """
        ...

    def wait_receive(self, channel: int, peer: int | None, timeout_s: float) -> P2PMessage | None:
        """Returns the next message on `channel` from `peer`, or None after the timeout.

        If `peer` is None, the message may come from any rank.
        """
        ...

    def leave(self) -> None:
        """Closes all channels and drops queued messages. No thread may be receiving. Idempotent."""
        ...
