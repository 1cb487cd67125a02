"""The encrypted transport between sites, which builds collectives from a `Messenger`'s messages.

An all-to-all and an all-gather take one hop each, and an all-reduce is one after the other. A round
therefore pays the one-way latency twice, whatever the number of ranks. Timeouts count the time in
which no data has moved.

The key of a message consists of the number of its collective and its kind. Ranks call collectives
in the same order, so they agree on the numbers, and a message that arrives early stays in the
messenger's inbox until its collective begins.

A rank that fails or leaves sends a notice to all others, so that they need not wait for a timeout.
"""

from __future__ import annotations

import functools
import itertools
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Sequence
from typing import NoReturn, TypeVar

import numpy as np
import torch
from torch import Tensor

from lasgd.library.common.errors import ConfigurationError, PeerError, format_ranks
from lasgd.library.common.protocol import decode_text
from lasgd.library.communication.network.message_stream import Message, Priority
from lasgd.library.communication.network.messenger import KEEPALIVE_S, LinkStatus
from lasgd.library.communication.network.sockets import parse_address
from lasgd.library.communication.transport.base import (
    P2PTransport,
    Rows,
    Segment,
    TransportOptions,
    check_row,
)
from lasgd.library.communication.transport.cost import ring_bytes_sent, total_bytes
from lasgd.library.communication.transport.failure_reports import LINGER_S
from lasgd.library.communication.transport.gloo_process_group import megabytes
from lasgd.library.communication.transport.zmq_p2p import ZmqP2PTransport, as_bytes

T = TypeVar("T")

POLL_INTERVAL_S = 0.1
TIMEOUT_ROUND_TRIPS = 10
"""A timeout is extended by this many of the longest recent round trips, for TCP's retransmissions.
"""
RECONNECT_S = 1.0
"""The time in which a peer whose connections are closed may reconnect, in addition to the extension
above."""
SEGMENTS = 4
MIN_SEGMENT_BYTES = 2**14
"""An all-reduce is pipelined in this many segments, so that the link stays busy between its two
hops."""
MAX_MESSAGE_BYTES = 2**22
"""A tensor travels in messages of this size, so that the receiver need not buffer all of it."""
INLINE_BYTES = 2**13
"""This many bytes of the first row share a message with the status header, which saves a packet on
thin links."""

MAX_NOTICE_LENGTH = 500
_LEFT = "left: "

# The kinds of messages.
_HEADER = "h"
_SCATTER = "s"
_GATHER = "g"
_BROADCAST = "b"

_RAW_DEFLATE = -9  # zlib's `wbits` for the smallest window, without a header and a checksum


class ZmqTransport:
    """Implements `Transport` with encrypted ZeroMQ messages, sent directly or through the relay."""

    def __init__(self, rank: int, options: TransportOptions, owns_messenger: bool = False):
        """Uses the `messenger`, `contacts` and `channel` of `options`.

        It connects in the background.
        """
        assert options.messenger is not None
        self.rank = rank
        self.world_size = len(options.contacts)
        self.bytes_sent = 0
        self.address = parse_address(options.messenger.contact.address)[0]
        self._messenger = options.messenger
        self._channel = options.channel
        self._options = options
        self._names = [contact.name for contact in options.contacts]
        self._owns_messenger = owns_messenger
        # Each rank starts with its successor, so that not all send to the same rank first.
        self._peers = [(rank + offset) % self.world_size for offset in range(1, self.world_size)]
        # The ranks that have left, each with a sentence that explains its failure, or "".
        self._departed: dict[int, str] = {}
        self._sending: list[tuple[int, threading.Event]] = []
        self._number = 0  # of the current collective
        self._operation = ""
        self._timeout_s = 0.0
        self._header = np.zeros(0, np.uint8)  # the rows of the previous status header
        self._created_s = time.perf_counter()
        self._is_aborted = self._has_failed = self._has_left = False
        for contact in options.contacts:
            self._messenger.add(contact)

    def links(self) -> dict[int, LinkStatus]:
        """Returns the route, the round trip and the rate of the link to each other rank.

        Thread-safe.
        """
        return {peer: self._messenger.link(self._names[peer]) for peer in sorted(self._peers)}

    def reasons_for_leaving(self) -> dict[int, str]:
        """Returns the `reason` of each rank that is known to have called `leave`. Thread-safe."""
        reasons = {}
        for rank, notice in self._departed.copy().items():
            if notice.startswith(_LEFT):
                reasons[rank] = notice.removeprefix(_LEFT).removesuffix(".")
        return reasons

    def wait_all_reduce(
        self, header: Tensor, vector: Tensor, timeout_s: float
    ) -> tuple[float, float]:
        """Sums the status header and the vector over all ranks, in place.

        Returns the completion time of each.
        """
        self._begin(f"all-reduce of {megabytes(vector)}", timeout_s)
        if vector.numel():
            return self._wait_segments(header, self._all_reduce_segments(vector))
        empty_rows = [vector] * self.world_size
        header_s = self._wait_header(header, [empty_rows], empty_rows)
        return header_s, self._wait_sent()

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
            addends = [incoming[peer] for peer in self._peers]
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
        return header_s, self._wait_sent()

    def wait_all_gather(self, chunk: Tensor, received: Rows, timeout_s: float) -> float:
        """Gathers every rank's chunk into `received` on all ranks. Returns the completion time."""
        self._begin("all-gather", timeout_s)
        self._send_reduced(lambda: chunk, received)
        self._wait_rows(_GATHER, received)
        return self._wait_sent()

    def wait_broadcast(self, tensor: Tensor, source: int, timeout_s: float) -> None:
        """Copies the tensor of rank `source` to all ranks."""
        self._begin(f"broadcast of {megabytes(tensor)}", timeout_s)
        if source == self.rank:
            self._send(self._peers, self._key(_BROADCAST), _split(as_bytes(tensor)))
        else:
            self._wait_into(source, _BROADCAST, as_bytes(tensor))
        self._wait_sent()

    def wait_exchange(self, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        """All-gathers a short byte string."""
        self._operation = topic
        self._timeout_s = timeout_s
        self.publish(topic, value, timeout_s)
        key = f"topic {topic}"
        values = []
        for rank in range(self.world_size):
            if rank == self.rank:
                values.append(value)
            else:
                values.append(bytes(self._wait_message(rank, key)))
        self._wait_sent()
        return values

    def publish(self, topic: str, value: bytes, timeout_s: float) -> None:
        """Sends this rank's value for `topic` without waiting.

        Raises PeerError if the transport is closed.
        """
        self._send(self._peers, f"topic {topic}", [value], Priority.CONTROL)

    def wait_gradient_group(self, timeout_s: float) -> NoReturn:
        """Raises ConfigurationError, because DDP needs a torch process group."""
        raise ConfigurationError(
            'ddp=True needs Gloo, which does not encrypt. Pass transport="gloo", or remove ddp'
        )

    def wait_p2p(self, timeout_s: float) -> P2PTransport:
        """Returns point-to-point channels over the same connections."""
        return ZmqP2PTransport(self._messenger, self._options.contacts, f"{self._channel} p2p")

    def abort(self) -> None:
        """Makes a blocked collective raise PeerError at its next poll. Thread-safe."""
        self._is_aborted = True

    def leave(self, reason: str | None = None) -> None:
        """Tells the other ranks that this one has left.

        The rank that hosts the relay waits briefly for them.
        """
        if self._has_left:
            return
        self._has_left = True
        sentence = f"{_LEFT}{reason}." if reason else ""
        self._announce_departure(sentence)
        # The relay exits with this process, and the other ranks may still need it.
        deadline_s = time.perf_counter() + LINGER_S
        while (
            self._options.hosts_store
            and len(self._departed) < len(self._peers)
            and time.perf_counter() < deadline_s
        ):
            self._read_departures(POLL_INTERVAL_S)
        self._messenger.close_channel(self._notice_channel(self.rank))
        if self._owns_messenger:
            self._messenger.close()

    def _begin(self, operation: str, timeout_s: float) -> None:
        self._number += 1
        self._operation = operation
        self._timeout_s = timeout_s

    def _key(self, kind: str) -> str:
        return f"{self._number % 256:x}{kind}"

    def _send(
        self,
        peers: Iterable[int],
        key: str,
        messages: Iterable,
        priority: Priority = Priority.NORMAL,
    ) -> None:
        if self._has_left or self._has_failed:
            raise PeerError(f"{self._operation}: this rank has left the group")
        for content, peer in itertools.product(messages, peers):
            is_copied = self._messenger.send(
                self._names[peer], self._channel, key, content, priority
            )
            self._sending.append((peer, is_copied))

    def _wait_segments(self, header: Tensor, segments: Sequence[Segment]) -> tuple[float, float]:
        """Scatters, reduces and gathers. Returns the completion times of the header and of all."""
        # All segments are queued at once, so that the link stays busy while one is reduced.
        outgoing = [segment.outgoing for segment in segments]
        header_s = self._wait_header(header, outgoing, segments[0].incoming)
        num_received = 1  # the first segment has arrived with the header
        for index, segment in enumerate(segments):
            num_needed = len(segments) if segment.needs_all_segments else index + 1
            for following in segments[num_received:num_needed]:
                self._wait_rows(_SCATTER, following.incoming)
                following.incoming[self.rank].copy_(following.outgoing[self.rank])
                num_received += 1
            self._send_reduced(segment.reduce, segment.gathered)
        for segment in segments:
            self._wait_rows(_GATHER, segment.gathered)
        return header_s, self._wait_sent()

    def _wait_header(self, header: Tensor, outgoing: Sequence[Rows], incoming: Rows) -> float:
        """Queues the `outgoing` rows of all segments, sums the header, and receives `incoming`.

        `incoming` belongs to the first segment. Returns the time at which the header was summed.
        """
        # Each rank sends one row. A header that has no row per rank is sent whole and summed here.
        has_rows = header.dim() == 2 and len(header) == self.world_size
        rows = header
        if not has_rows:
            rows = header.expand(self.world_size, *header.shape).clone()
        table = np.asarray(as_bytes(rows)).reshape(self.world_size, -1)  # a view of `rows`

        # A row travels as its compressed XOR with the previous one, since few of its bytes change.
        previous = self._header
        if previous.shape != table.shape:
            previous = np.zeros_like(table)
        packed = zlib.compress(table[self.rank] ^ previous[self.rank], wbits=_RAW_DEFLATE)
        self._send_header_and_rows(packed, outgoing)
        self.bytes_sent += ring_bytes_sent(header.nbytes, self.world_size)
        for peer in self._peers:
            difference = self._wait_header_row(peer, table.shape[1], incoming[peer])
            table[peer] = difference ^ previous[peer]
        self._header = table.copy()
        header_s = time.perf_counter()

        if not has_rows:
            # The sum is in rank order, so that the rounding errors are equal on all ranks.
            header.copy_(sum(rows, torch.zeros_like(header)))
        self._wait_rows(_SCATTER, incoming, INLINE_BYTES)
        incoming[self.rank].copy_(outgoing[0][self.rank])
        return header_s

    def _send_header_and_rows(self, packed_header: bytes, outgoing: Sequence[Rows]) -> None:
        """Queues the header with the start of the first row, and then the rest, for each peer."""
        for peer in self._peers:
            inline = as_bytes(outgoing[0][peer])[:INLINE_BYTES]
            # A header without data may overtake bulk transfers.
            priority = Priority.NORMAL if inline else Priority.CONTROL
            self._send([peer], self._key(_HEADER), [packed_header + inline], priority)
        offset = INLINE_BYTES
        for rows in outgoing:
            for peer in self._peers:
                self._send([peer], self._key(_SCATTER), _split(as_bytes(rows[peer]), offset))
            offset = 0
        self.bytes_sent += sum(total_bytes(rows) - rows[self.rank].nbytes for rows in outgoing)

    def _wait_header_row(self, peer: int, row_bytes: int, incoming: Tensor) -> np.ndarray:
        """Returns the decompressed header row of `peer`, and fills the start of `incoming`."""
        inline = as_bytes(incoming)[:INLINE_BYTES]
        message = bytes(self._wait_message(peer, self._key(_HEADER)))
        decompressor = zlib.decompressobj(wbits=_RAW_DEFLATE)
        try:
            # One more byte than expected is enough to notice a row that would inflate to gigabytes.
            row = decompressor.decompress(message, row_bytes + 1)
        except zlib.error:
            self._fail(f": rank {peer} has sent a malformed status header", [peer])
        self._check_size(peer, len(row), row_bytes)
        self._check_size(peer, len(decompressor.unused_data), len(inline))
        inline[:] = decompressor.unused_data
        return np.frombuffer(row, np.uint8)

    def _send_reduced(self, reduce: Callable[[], Tensor], gathered: Rows) -> None:
        try:
            row = check_row(self.rank, reduce(), gathered[self.rank])
        except PeerError as error:
            self._fail(f": {error}", error.culprits)
        own = gathered[self.rank].copy_(row)  # the next segment may reuse the memory of `row`
        self._send(self._peers, self._key(_GATHER), _split(as_bytes(own)))
        self.bytes_sent += len(self._peers) * row.nbytes

    def _wait_rows(self, kind: str, rows: Rows, offset: int = 0) -> None:
        for peer in self._peers:
            self._wait_into(peer, kind, as_bytes(rows[peer]), offset)

    def _wait_into(self, peer: int, kind: str, view: memoryview, offset: int = 0) -> None:
        for part in _split(view, offset):
            message = self._wait_message(peer, self._key(kind))
            self._check_size(peer, offset + message.size, offset + len(part))
            message.copy_to(part)

    def _check_size(self, peer: int, size: int, expected: int) -> None:
        if size != expected:
            problem = f": rank {peer} has sent {size:,} bytes, and {expected:,} were expected"
            self._fail(problem, [peer])

    def _wait_message(self, peer: int, key: str) -> Message:
        def receive(timeout_s: float) -> Message | None:
            return self._messenger.wait_receive(self._channel, key, timeout_s, self._names[peer])

        return self._wait(peer, receive)

    def _wait_sent(self) -> float:
        """Waits until the messenger has copied all outgoing tensors. Returns the time."""
        while self._sending:
            peer, is_copied = self._sending.pop()
            self._wait(peer, is_copied.wait)
        if self._has_left:  # which cancels the sending
            raise PeerError(f"{self._operation}: this rank has left the group")
        return time.perf_counter()

    def _wait(self, peer: int, poll: Callable[[float], T | None]) -> T:
        """Returns the first true result of `poll(seconds)`, which depends on `peer`.

        Raises PeerError.
        """
        begin_s = time.perf_counter()
        while not (result := poll(POLL_INTERVAL_S)):
            if self._has_left:
                raise PeerError(f"{self._operation}: this rank has left the group")
            self._read_departures(0.0)
            links = self.links()
            elapsed_s = time.perf_counter() - begin_s
            link = links[peer]
            longest_round_trip_s = max(other.max_round_trip_s for other in links.values())
            extension_s = TIMEOUT_ROUND_TRIPS * longest_round_trip_s
            is_late = self._is_late(link, elapsed_s, extension_s)
            is_closed = self._is_closed(link, extension_s)
            # The failure of any rank ends the collective. An orderly departure ends it only if
            # that rank is the awaited one, because it may just have finished first.
            has_failed = self._is_aborted or peer in self._departed or any(self._departed.values())
            if is_late or is_closed or has_failed:
                diagnosis = self._diagnose(peer, links, is_late)
                # The result may have arrived just before a departure.
                if result := poll(0.0):
                    return result
                self._fail(f" not finished after {elapsed_s:.1f} s. {diagnosis}")
        return result

    def _is_late(self, link: LinkStatus, elapsed_s: float, extension_s: float) -> bool:
        """Returns whether no data has moved for too long. A slow transfer never times out."""
        # On a thin link, the peer reports its progress less often.
        limit_s = self._timeout_s + extension_s + link.keepalive_s - KEEPALIVE_S
        return min(elapsed_s, link.stalled_s) > limit_s

    def _is_closed(self, link: LinkStatus, extension_s: float) -> bool:
        """Returns whether the peer's connections are closed, and it has had time to reconnect."""
        if not link.is_closed:
            return False
        # The messenger outlives transports, so silence from before this one does not count.
        closed_s = min(link.silent_s, time.perf_counter() - self._created_s)
        return closed_s > RECONNECT_S + extension_s

    def _diagnose(self, awaited: int, links: dict[int, LinkStatus], is_late: bool) -> str:
        """Returns the sentences of an error message that say which ranks are the likely cause."""
        failures = [f"Rank {rank} {notice}" for rank, notice in self._departed.items() if notice]
        if failures:
            return " ".join(failures)
        if awaited in self._departed:
            return f"Rank {awaited} has left the group."
        # The awaited rank may itself be waiting for one that is lost.
        lost = []
        for rank, link in links.items():
            if link.is_closed or link.silent_s > 2 * link.keepalive_s:
                lost.append(rank)
        advice = "See"
        if is_late:
            advice = f"Raise timeout_s (now {self._timeout_s:g}) if it is only slow; see"
        return (
            f"Silent: {format_ranks(lost or [awaited])}. {advice} "
            "docs/how-to/troubleshooting.md#silent-rank"
        )

    def _fail(self, details: str, culprits: Sequence[int] = ()) -> NoReturn:
        self._announce_departure(f"reports: {self._operation}{details}")
        error = PeerError(f"{self._operation}{details}")
        error.culprits = tuple(culprits)
        raise error

    def _announce_departure(self, sentence: str) -> None:
        if not self._has_failed:
            self._has_failed = True
            # Notices have their own channels, since closing this one discards its queued messages.
            self._messenger.close_channel(self._channel)
            for peer in self._peers:
                channel = self._notice_channel(peer)
                self._messenger.send(
                    self._names[peer],
                    channel,
                    "",
                    sentence[:MAX_NOTICE_LENGTH].encode(),
                    Priority.CONTROL,
                )

    def _read_departures(self, timeout_s: float) -> None:
        channel = self._notice_channel(self.rank)
        while message := self._messenger.wait_receive(channel, "", timeout_s):
            timeout_s = 0.0
            if message.source in self._names:
                rank = self._names.index(message.source)
                self._departed[rank] = decode_text(bytes(message))

    def _notice_channel(self, receiver: int) -> str:
        # One channel per receiver lets a rank close its own without cancelling its last notices.
        return f"{self._channel} notices for {receiver}"


def _add_in_place(total: Tensor, addends: Sequence[Tensor]) -> Tensor:
    for addend in addends:
        total.add_(addend)
    return total


def _split(view: memoryview, offset: int = 0) -> list[memoryview]:
    """Splits `view[offset:]` into messages.

    The last one is always below the maximum size, and may be empty. A receiver that expects another
    total size therefore always finds a message of the wrong size.
    """
    return [
        view[begin : begin + MAX_MESSAGE_BYTES]
        for begin in range(offset, len(view) + 1, MAX_MESSAGE_BYTES)
    ]
