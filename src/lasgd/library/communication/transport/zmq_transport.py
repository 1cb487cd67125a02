"""The encrypted transport between sites, which builds collectives from the messages of a `Messenger`.

An all-to-all and an all-gather take one hop each, and an all-reduce is one after the other. A round
therefore pays the one-way latency twice, whatever the number of ranks. Timeouts count the time in
which no data has moved.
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

_HEADER, _SCATTER, _GATHER, _BROADCAST = "hsgb"


class ZmqTransport:
    """Implements `Transport` with encrypted ZeroMQ messages, which are sent directly or through the relay."""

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
        self._peers = [(rank + offset) % self.world_size for offset in range(1, self.world_size)]
        # the ranks that have left, with the sentence that explains a failure
        self._departed: dict[int, str] = {}
        self._sending: list[tuple[int, threading.Event]] = []
        self._number = 0
        self._operation = ""
        self._timeout_s = 0.0
        self._header = np.zeros(0, np.uint8)  # the rows of the previous status header
        self._created_s = time.monotonic()
        self._is_aborted = self._has_failed = self._has_left = False
        for contact in options.contacts:
            self._messenger.add(contact)

    def links(self) -> dict[int, LinkStatus]:
        """Returns the route, the round trip and the rate of the link to each other rank.

        Thread-safe.
        """
        return {peer: self._messenger.link(self._names[peer]) for peer in sorted(self._peers)}

    def wait_all_reduce(
        self, header: Tensor, vector: Tensor, timeout_s: float
    ) -> tuple[float, float]:
        """Sums the status header and the vector over all ranks, in place.

        Returns the completion time of each.
        """
        self._begin(f"all-reduce of {megabytes(vector)}", timeout_s)
        if not vector.numel():
            return self._wait_header(
                header, [[vector] * self.world_size], [vector] * self.world_size
            ), self._wait_sent()
        count = min(SEGMENTS, max(1, vector.nbytes // (self.world_size * MIN_SEGMENT_BYTES)))
        shards = vector.view(-1).tensor_split(count * self.world_size)
        # one segment uses it at a time
        scratch = vector.new_empty(self.world_size, len(shards[0]))
        segments = []
        # each has one part per owning rank
        for parts in (shards[index::count] for index in range(count)):
            own = parts[self.rank]
            rows = [
                own if rank == self.rank else row[: len(own)] for rank, row in enumerate(scratch)
            ]
            reduce = functools.partial(
                functools.reduce, Tensor.add_, [rows[peer] for peer in self._peers], own
            )
            # an owner's sum proves that its part has been sent
            segments.append(Segment(parts, rows, reduce, parts))
        return self._wait_segments(header, segments)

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
        """Sends one chunk to each rank, receives one from each, and sums the per-rank status header."""
        self._begin("all-to-all", timeout_s)
        return self._wait_header(header, [chunks], received), self._wait_sent()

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
        ranks = range(self.world_size)
        values = [
            value if rank == self.rank else bytes(self._wait_message(rank, key)) for rank in ranks
        ]
        self._wait_sent()
        return values

    def publish(self, topic: str, value: bytes, timeout_s: float) -> None:
        """Sends this rank's value for `topic` without waiting.

        Raises PeerError if the transport is closed.
        """
        self._send(self._peers, f"topic {topic}", [value], Priority.CONTROL)

    def wait_gradient_group(self, timeout_s: float) -> NoReturn:
        """Raises ConfigurationError, because DistributedDataParallel needs a torch process group."""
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
        self._announce_departure(f"left: {reason}." if reason else "")
        deadline_s = time.monotonic() + LINGER_S
        while (
            self._options.hosts_store
            and len(self._departed) < len(self._peers)
            and time.monotonic() < deadline_s
        ):
            self._read_departures(POLL_INTERVAL_S)
        self._messenger.close_channel(f"{self._channel} notices for {self.rank}")
        if self._owns_messenger:
            self._messenger.close()

    def _begin(self, operation: str, timeout_s: float) -> None:
        self._number = self._number + 1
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
            self._sending.append(
                (
                    peer,
                    self._messenger.send(self._names[peer], self._channel, key, content, priority),
                )
            )

    def _wait_segments(self, header: Tensor, segments: Sequence[Segment]) -> tuple[float, float]:
        header_s = self._wait_header(
            header, [segment.outgoing for segment in segments], segments[0].incoming
        )
        for index, segment in enumerate(segments):
            if index:
                self._wait_rows(_SCATTER, segment.incoming)
                segment.incoming[self.rank].copy_(segment.outgoing[self.rank])
            self._send_reduced(segment.reduce, segment.gathered)
        for segment in segments:
            self._wait_rows(_GATHER, segment.gathered)
        return header_s, self._wait_sent()

    def _wait_header(self, header: Tensor, outgoing: Sequence[Rows], incoming: Rows) -> float:
        """Queues all `outgoing` rows, sums the header, and receives the first rows.

        Returns when the header was summed.

        A row of the header travels as its compressed XOR with the previous one, because few of its
        bytes change.
        """
        has_rows = header.dim() == 2 and len(header) == self.world_size
        rows = header if has_rows else header.expand(self.world_size, *header.shape).clone()
        table = np.asarray(as_bytes(rows)).reshape(self.world_size, -1)
        previous = self._header if self._header.shape == table.shape else np.zeros_like(table)
        packed = zlib.compress(table[self.rank] ^ previous[self.rank], wbits=-9)
        for peer in self._peers:
            view = as_bytes(outgoing[0][peer])
            priority = Priority.NORMAL if view else Priority.CONTROL
            self._send([peer], self._key(_HEADER), [packed + view[:INLINE_BYTES]], priority)
        for index, peer in itertools.product(range(len(outgoing)), self._peers):
            view = as_bytes(outgoing[index][peer])
            self._send([peer], self._key(_SCATTER), _split(view, 0 if index else INLINE_BYTES))
        self.bytes_sent += sum(total_bytes(each) - each[self.rank].nbytes for each in outgoing)
        self.bytes_sent += ring_bytes_sent(header.nbytes, self.world_size)
        for peer in self._peers:
            inflater = zlib.decompressobj(wbits=-9)
            view = as_bytes(incoming[peer])[:INLINE_BYTES]
            try:
                # One more byte than expected is enough to notice a row that would inflate to
                # gigabytes.
                row = inflater.decompress(
                    bytes(self._wait_message(peer, self._key(_HEADER))), table.shape[1] + 1
                )
            except zlib.error:
                self._fail(f": rank {peer} has sent a malformed status header")
            self._check_size(peer, len(row), table.shape[1])
            self._check_size(peer, len(inflater.unused_data), len(view))
            table[peer], view[:] = (
                np.frombuffer(row, np.uint8) ^ previous[peer],
                inflater.unused_data,
            )
        self._header, header_s = table.copy(), time.monotonic()
        if not has_rows:
            # in rank order, so that all ranks round alike
            header.copy_(sum(rows, torch.zeros_like(header)))
        self._wait_rows(_SCATTER, incoming, INLINE_BYTES)
        incoming[self.rank].copy_(outgoing[0][self.rank])
        return header_s

    def _send_reduced(self, reduce: Callable[[], Tensor], gathered: Rows) -> None:
        try:
            row = check_row(self.rank, reduce(), gathered[self.rank])
        except PeerError as error:
            self._fail(f": {error}")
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
            self._fail(f": rank {peer} has sent {size:,} bytes, and {expected:,} were expected")

    def _wait_message(self, peer: int, key: str) -> Message:
        return self._wait(
            peer,
            lambda wait_s: self._messenger.wait_receive(
                self._channel, key, wait_s, self._names[peer]
            ),
        )

    def _wait_sent(self) -> float:
        """Waits until the messenger has copied all outgoing tensors. Returns the time."""
        while self._sending:
            peer, is_copied = self._sending.pop()
            self._wait(peer, is_copied.wait)
        if self._has_left:  # which cancels the sending
            raise PeerError(f"{self._operation}: this rank has left the group")
        return time.monotonic()

    def _wait(self, peer: int, poll: Callable[[float], T | None]) -> T:
        """Returns the first true result of `poll(seconds)`, which depends on `peer`.

        Raises PeerError.
        """
        begin_s = time.monotonic()
        while not (result := poll(POLL_INTERVAL_S)):
            if self._has_left:
                raise PeerError(f"{self._operation}: this rank has left the group")
            self._read_departures(0.0)
            links = self.links()
            elapsed_s = time.monotonic() - begin_s
            link = links[peer]
            extension_s = TIMEOUT_ROUND_TRIPS * max(
                each.max_round_trip_s for each in links.values()
            )
            is_late = (
                min(elapsed_s, link.stalled_s)
                > self._timeout_s + extension_s + link.keepalive_s - KEEPALIVE_S
            )
            is_closed = (
                link.is_closed
                and min(link.silent_s, time.monotonic() - self._created_s)
                > RECONNECT_S + extension_s
            )
            has_failed = self._is_aborted or peer in self._departed or any(self._departed.values())
            # the result may have arrived just before a departure
            if is_late or is_closed or has_failed:
                details = (
                    f" not finished after {elapsed_s:.1f} s. {self._diagnose(peer, links, is_late)}"
                )
                return poll(0.0) or self._fail(details)
        return result

    def _diagnose(self, awaited: int, links: dict[int, LinkStatus], is_late: bool) -> str:
        if failures := [
            f"Rank {rank} {sentence}" for rank, sentence in self._departed.items() if sentence
        ]:
            return " ".join(failures)
        if awaited in self._departed:
            return f"Rank {awaited} has left the group."
        lost = [
            rank
            for rank, link in links.items()
            if link.is_closed or link.silent_s > 2 * link.keepalive_s
        ]
        advice = (
            f"Raise timeout_s (now {self._timeout_s:g}) if it is only slow; see"
            if is_late
            else "See"
        )
        return (
            f"Silent: {format_ranks(lost or [awaited])}. {advice} "
            "docs/how-to/troubleshooting.md#silent-rank"
        )

    def _fail(self, details: str) -> NoReturn:
        self._announce_departure(f"reports: {self._operation}{details}")
        raise PeerError(f"{self._operation}{details}")

    def _announce_departure(self, sentence: str) -> None:
        if not self._has_failed:
            self._has_failed = True
            self._messenger.close_channel(self._channel)
            for peer in self._peers:
                channel = f"{self._channel} notices for {peer}"
                self._messenger.send(
                    self._names[peer], channel, "", sentence[:500].encode(), Priority.CONTROL
                )

    def _read_departures(self, timeout_s: float) -> None:
        while message := self._messenger.wait_receive(
            f"{self._channel} notices for {self.rank}", "", timeout_s
        ):
            timeout_s = 0.0
            if message.source in self._names:
                self._departed[self._names.index(message.source)] = decode_text(bytes(message))


def _split(view: memoryview, offset: int = 0) -> list[memoryview]:
    """Cuts `view` from `offset` on into messages.

    The last is short, even empty, so a receiver notices other sizes.
    """
    return [
        view[begin : begin + MAX_MESSAGE_BYTES]
        for begin in range(offset, len(view) + 1, MAX_MESSAGE_BYTES)
    ]
