"""The encrypted transport between sites, which builds collectives from messages.

An all-to-all and an all-gather take one hop each, and an all-reduce is an all-to-all followed by an
all-gather. A round therefore pays the one-way latency twice, whatever the number of ranks.

The key of a message consists of the number of its collective and its kind. Ranks call collectives
in the same order, so they agree on the numbers, and a message that arrives early stays in the
messenger's inbox until its collective begins.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Sequence

import torch
from torch import Tensor

from lasgd.errors import PeerError
from lasgd.network.messaging.message_stream import Priority
from lasgd.network.transport.base import P2PTransport, Rows, Segment
from lasgd.network.transport.gloo_process_group import megabytes
from lasgd.network.transport.p2p import ZmqP2PTransport
from lasgd.network.transport.peers import Peers, as_bytes, ring_bytes_sent, total_bytes

SEGMENTS = 4
MIN_SEGMENT_BYTES = 2**14
"""An all-reduce is pipelined in this many segments, so that the link stays busy between its two
hops."""
MAX_MESSAGE_BYTES = 2**22
"""A tensor travels in messages of this size, so that the receiver need not buffer all of it."""
INLINE_BYTES = 2**13
"""This many bytes of the first row share a message with the status header, which saves a packet on
slow links."""


# The kinds of messages.
_HEADER = "h"
_SCATTER = "s"
_GATHER = "g"


class ZmqTransport:
    """Implements `Transport` with encrypted ZeroMQ messages, sent directly or through the relay."""

    def __init__(self, peers: Peers):
        """Takes ownership of `peers`."""
        self.peers = peers
        self.rank = peers.rank
        self.world_size = peers.world_size
        self.bytes_sent = 0
        self.wait_exchange = peers.wait_exchange
        self.links = peers.links
        self.abort = peers.abort
        self.leave = peers.leave
        self._number = 0  # of the current collective

    def wait_all_reduce(
        self, header: Tensor, vector: Tensor, timeout_s: float
    ) -> tuple[float, float]:
        """Sums the status header and the vector over all ranks, in place.

        Returns the completion times of the header and of the vector.
        """
        self._begin(f"all-reduce of {megabytes(vector)}", timeout_s)
        if vector.numel():
            return self._wait_segments(header, self._all_reduce_segments(vector))
        empty_rows = [vector] * self.world_size
        header_s = self._wait_header(header, [empty_rows], empty_rows)
        return header_s, self.peers.wait_sent()

    def _all_reduce_segments(self, vector: Tensor) -> list[Segment]:
        """Splits an all-reduce into segments, in each of which every rank sums one part.

        Only one rank sums each element, so the result is bit-identical on all ranks.
        """
        count = min(SEGMENTS, max(1, vector.nbytes // (self.world_size * MIN_SEGMENT_BYTES)))
        shards = vector.view(-1).tensor_split(count * self.world_size)
        # The segments can share this buffer, because each is reduced before the next is received.
        scratch = vector.new_empty(self.world_size, len(shards[0]))
        segments = []
        for index in range(count):
            parts = shards[index::count]  # one for each rank
            own = parts[self.rank]
            incoming = [row[: len(own)] for row in scratch]
            incoming[self.rank] = own
            addends = [incoming[peer] for peer in self.peers.others]
            reduce = functools.partial(_add_in_place, own, addends)
            # The sums overwrite the outgoing parts. That is safe, because a rank can send its sum
            # only after it has received the part.
            segments.append(Segment(parts, incoming, reduce, gathered=parts))
        return segments

    def wait_scatter_gather(
        self, header: Tensor, segments: Sequence[Segment], timeout_s: float
    ) -> float:
        """Implements `RankGroup.wait_scatter_gather`.

        The link stays busy while a segment is reduced.
        """
        self._begin("scatter-gather", timeout_s)
        return self._wait_segments(header, segments)[1]

    def wait_all_to_all(
        self, header: Tensor, chunks: Rows, received: Rows, timeout_s: float
    ) -> tuple[float, float]:
        """Sends one chunk to each rank, receives one from each, and sums the status header."""
        self._begin("all-to-all", timeout_s)
        header_s = self._wait_header(header, [chunks], received)
        return header_s, self.peers.wait_sent()

    def wait_all_gather(self, chunk: Tensor, received: Rows, timeout_s: float) -> float:
        """Gathers every rank's chunk into `received` on all ranks. Returns the completion time."""
        self._begin("all-gather", timeout_s)
        received[self.rank].copy_(chunk)
        self._send_own_row(received)
        self._wait_rows(_GATHER, received)
        return self.peers.wait_sent()

    def wait_p2p(self, timeout_s: float) -> P2PTransport:
        """Returns point-to-point channels over the same connections."""
        return ZmqP2PTransport(self.peers)

    def _begin(self, operation: str, timeout_s: float) -> None:
        self._number += 1
        self.peers.begin(operation, timeout_s)

    def _key(self, kind: str) -> str:
        return f"{self._number % 256:x}{kind}"

    def _wait_segments(self, header: Tensor, segments: Sequence[Segment]) -> tuple[float, float]:
        """Scatters, reduces and gathers the segments, and sums the header.

        Returns the completion times of the header and of the whole collective.
        """
        # All segments are queued at once, so that the link stays busy while a segment is reduced.
        outgoing = [segment.outgoing for segment in segments]
        header_s = self._wait_header(header, outgoing, segments[0].incoming)
        num_received = 1  # the first segment has arrived with the header
        for index, segment in enumerate(segments):
            num_needed = len(segments) if segment.needs_all_segments else index + 1
            for following in segments[num_received:num_needed]:
                self._wait_rows(_SCATTER, following.incoming)
                following.incoming[self.rank].copy_(following.outgoing[self.rank])
                num_received += 1
            try:
                segment.reduce()
            except PeerError as error:
                raise self.peers.failure(f": {error}") from error
            self._send_own_row(segment.gathered)
        for segment in segments:
            self._wait_rows(_GATHER, segment.gathered)
        return header_s, self.peers.wait_sent()

    def _wait_header(self, header: Tensor, outgoing: Sequence[Rows], incoming: Rows) -> float:
        """Queues the `outgoing` rows of all segments, sums the header, and receives `incoming`.

        `incoming` belongs to the first segment. Returns the time at which the header was summed.
        """
        # Each rank sends one row. A header that has no row per rank is sent whole and summed here.
        has_rows = header.dim() == 2 and len(header) == self.world_size
        rows = header
        if not has_rows:
            rows = header.expand(self.world_size, *header.shape).clone()
        self._send_header_and_rows(bytes(as_bytes(rows[self.rank])), outgoing)
        self.bytes_sent += ring_bytes_sent(header.nbytes, self.world_size)
        for peer in self.peers.others:
            row = as_bytes(rows[peer])
            inline = as_bytes(incoming[peer])[:INLINE_BYTES]
            message = bytes(self.peers.wait_message(peer, self._key(_HEADER)))
            self._check_size(peer, len(message), len(row) + len(inline))
            row[:] = message[: len(row)]
            inline[:] = message[len(row) :]
        header_s = time.perf_counter()

        if not has_rows:
            # The sum is in rank order, so that the rounding errors are equal on all ranks.
            header.copy_(sum(rows, torch.zeros_like(header)))
        self._wait_rows(_SCATTER, incoming, INLINE_BYTES)
        incoming[self.rank].copy_(outgoing[0][self.rank])
        return header_s

    def _send_header_and_rows(self, header_row: bytes, outgoing: Sequence[Rows]) -> None:
        """Queues the header with the start of the first row, and then the rest, for each peer."""
        for peer in self.peers.others:
            inline = as_bytes(outgoing[0][peer])[:INLINE_BYTES]
            # A header without data may overtake bulk transfers.
            priority = Priority.NORMAL if inline else Priority.CONTROL
            self.peers.send([peer], self._key(_HEADER), [header_row + inline], priority)
        offset = INLINE_BYTES
        for rows in outgoing:
            for peer in self.peers.others:
                self.peers.send([peer], self._key(_SCATTER), _split(as_bytes(rows[peer]), offset))
            offset = 0
        self.bytes_sent += sum(total_bytes(rows) - rows[self.rank].nbytes for rows in outgoing)

    def _send_own_row(self, gathered: Rows) -> None:
        own = gathered[self.rank]
        self.peers.send(self.peers.others, self._key(_GATHER), _split(as_bytes(own)))
        self.bytes_sent += len(self.peers.others) * own.nbytes

    def _wait_rows(self, kind: str, rows: Rows, offset: int = 0) -> None:
        for peer in self.peers.others:
            for part in _split(as_bytes(rows[peer]), offset):
                message = self.peers.wait_message(peer, self._key(kind))
                self._check_size(peer, offset + message.size, offset + len(part))
                message.copy_to(part)

    def _check_size(self, peer: int, size: int, expected: int) -> None:
        if size != expected:
            problem = f": rank {peer} has sent {size:,} bytes, and {expected:,} were expected"
            raise self.peers.failure(problem)


def _add_in_place(total: Tensor, addends: Sequence[Tensor]) -> None:
    for addend in addends:
        total.add_(addend)


def _split(view: memoryview, offset: int = 0) -> list[memoryview]:
    """Splits `view[offset:]` into messages.

    The last message is always below the maximum size, and may be empty. A receiver that expects
    another total size therefore always finds a message of the wrong size.
    """
    return [
        view[begin : begin + MAX_MESSAGE_BYTES]
        for begin in range(offset, len(view) + 1, MAX_MESSAGE_BYTES)
    ]
