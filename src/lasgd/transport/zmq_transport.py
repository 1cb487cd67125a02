"""The encrypted transport between sites, which builds collectives from the messages of a `Messenger`.

An all-to-all and an all-gather take one hop each, and an all-reduce is one after the other. A round therefore pays the
one-way latency twice, whatever the number of ranks. Timeouts count the time in which no data has moved.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Iterable
from typing import NoReturn, TypeVar

import torch
from torch import Tensor

from lasgd.errors import ConfigurationError, PeerError, format_ranks
from lasgd.network.message_stream import Message, Priority
from lasgd.network.messenger import KEEPALIVE_S, LinkStatus
from lasgd.network.sockets import parse_address
from lasgd.transport.base import P2PTransport, Rows, TransportOptions
from lasgd.transport.cost import ring_bytes_sent
from lasgd.transport.failure_reports import LINGER_S
from lasgd.transport.gloo_process_group import megabytes
from lasgd.transport.zmq_p2p import ZmqP2PTransport, as_bytes

T = TypeVar("T")

POLL_INTERVAL_S = 0.1
TIMEOUT_ROUND_TRIPS = 10
"""A timeout is extended by this many of the longest recent round trips, for TCP's retransmissions."""
RECONNECT_S = 1.0
"""The time in which a peer whose connections are closed may reconnect, in addition to the extension above."""
SEGMENTS, MIN_SEGMENT_BYTES = 4, 2**14
"""An all-reduce is pipelined in this many segments, so that the link stays busy between its two hops."""
MAX_MESSAGE_BYTES = 2**22
"""A tensor travels in messages of this size, so that the receiver need not buffer all of it."""


class ZmqTransport:
    """Implements `Transport` with encrypted ZeroMQ messages, which are sent directly or through the relay."""

    def __init__(self, rank: int, options: TransportOptions, owns_messenger: bool = False):
        """Uses the `messenger`, `contacts` and `channel` of `options`. It connects in the background."""
        assert options.messenger is not None
        self.rank, self.world_size, self.bytes_sent = rank, len(options.contacts), 0
        self.address = parse_address(options.messenger.contact.address)[0]
        self._messenger, self._channel, self._options = options.messenger, options.channel, options
        self._names, self._owns_messenger = [contact.name for contact in options.contacts], owns_messenger
        self._peers = [(rank + offset) % self.world_size for offset in range(1, self.world_size)]
        self._departed: dict[int, str] = {}  # the ranks that have left, with the sentence that explains a failure
        self._sending: list[tuple[int, threading.Event]] = []
        self._number, self._operation, self._timeout_s = 0, "", 0.0
        self._created_s = time.monotonic()
        self._is_aborted = self._has_failed = self._has_left = False
        for contact in options.contacts:
            self._messenger.add(contact)

    def links(self) -> dict[int, LinkStatus]:
        """Returns the route, the round trip and the rate of the link to each other rank. Thread-safe."""
        return {peer: self._messenger.link(self._names[peer]) for peer in sorted(self._peers)}

    def wait_all_reduce(self, header: Tensor, vector: Tensor, timeout_s: float) -> tuple[float, float]:
        """Sums the status header and the vector over all ranks, in place. Returns the completion time of each."""
        self._begin(f"all-reduce of {megabytes(vector)}", timeout_s)
        self._send_header(header)
        count = min(SEGMENTS, max(1, vector.nbytes // (self.world_size * MIN_SEGMENT_BYTES))) if vector.numel() else 0
        shards = vector.view(-1).tensor_split(count * self.world_size) if count else ()
        segments = [shards[index::count] for index in range(count)]  # each has one part per owning rank
        for index, parts in enumerate(segments):
            for peer in self._peers:
                self._send([peer], f"{self._number} scatter {index}", parts[peer])
        header_s = self._wait_header(header)
        for index, parts in enumerate(segments):
            total, scratch = parts[self.rank], torch.empty_like(parts[self.rank])
            for peer in self._peers:
                total.add_(self._wait_into(peer, f"{self._number} scatter {index}", scratch))
            self._send(self._peers, f"{self._number} gather {index}", total)
        for index, parts in enumerate(segments):  # an owner's sum proves that the part it replaces has been sent
            for peer in self._peers:
                self._wait_into(peer, f"{self._number} gather {index}", parts[peer])
        self.bytes_sent += ring_bytes_sent(vector.nbytes + header.nbytes, self.world_size)
        return header_s, self._wait_sent()

    def wait_all_to_all(self, header: Tensor, chunks: Rows, received: Rows, timeout_s: float) -> tuple[float, float]:
        """Sends one chunk to each rank, receives one from each, and sums the per-rank status header."""
        self._begin("all-to-all", timeout_s)
        self._send_header(header)
        for peer in self._peers:
            self._send([peer], f"{self._number} scatter", chunks[peer])
        header_s = self._wait_header(header)
        self._wait_rows("scatter", chunks[self.rank], received)
        self.bytes_sent += ring_bytes_sent(header.nbytes, self.world_size) + sum(chunks[k].nbytes for k in self._peers)
        return header_s, self._wait_sent()

    def wait_all_gather(self, chunk: Tensor, received: Rows, timeout_s: float) -> float:
        """Gathers every rank's chunk into `received` on all ranks. Returns the completion time."""
        self._begin("all-gather", timeout_s)
        self._send(self._peers, f"{self._number} gather", chunk)
        self._wait_rows("gather", chunk, received)
        self.bytes_sent += len(self._peers) * chunk.nbytes
        return self._wait_sent()

    def wait_broadcast(self, tensor: Tensor, source: int, timeout_s: float) -> None:
        """Copies the tensor of rank `source` to all ranks."""
        self._begin(f"broadcast of {megabytes(tensor)}", timeout_s)
        if source == self.rank:
            self._send(self._peers, f"{self._number} broadcast", tensor)
        else:
            self._wait_into(source, f"{self._number} broadcast", tensor)
        self._wait_sent()

    def wait_exchange(self, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        """All-gathers a short byte string."""
        self._operation, self._timeout_s = topic, timeout_s
        self.publish(topic, value, timeout_s)
        key, ranks = f"topic {topic}", range(self.world_size)
        values = [value if rank == self.rank else bytes(self._wait_message(rank, key)) for rank in ranks]
        self._wait_sent()
        return values

    def publish(self, topic: str, value: bytes, timeout_s: float) -> None:
        """Sends this rank's value for `topic` without waiting. Raises PeerError if the transport is closed."""
        self._send(self._peers, f"topic {topic}", value, Priority.CONTROL)

    def wait_gradient_group(self, timeout_s: float) -> NoReturn:
        """Raises ConfigurationError, because DistributedDataParallel needs a torch process group."""
        raise ConfigurationError('ddp=True needs Gloo, which does not encrypt. Pass transport="gloo", or remove ddp')

    def wait_p2p(self, timeout_s: float) -> P2PTransport:
        """Returns point-to-point channels over the same connections."""
        return ZmqP2PTransport(self._messenger, self._options.contacts, f"{self._channel} p2p")

    def abort(self) -> None:
        """Makes a blocked collective raise PeerError at its next poll. Thread-safe."""
        self._is_aborted = True

    def leave(self, reason: str | None = None) -> None:
        """Tells the other ranks that this one has left. The rank that hosts the relay waits briefly for them."""
        if self._has_left:
            return
        self._has_left = True
        self._announce_departure(f"left: {reason}." if reason else "")
        deadline_s = time.monotonic() + LINGER_S
        while self._options.hosts_store and len(self._departed) < len(self._peers) and time.monotonic() < deadline_s:
            self._read_departures(POLL_INTERVAL_S)
        self._messenger.close_channel(f"{self._channel} notices for {self.rank}")
        if self._owns_messenger:
            self._messenger.close()

    def _begin(self, operation: str, timeout_s: float) -> None:
        self._number, self._operation, self._timeout_s = self._number + 1, operation, timeout_s

    def _send(self, peers: Iterable[int], key: str, data: Tensor | bytes, priority: Priority = Priority.NORMAL) -> None:
        if self._has_left or self._has_failed:
            raise PeerError(f"{self._operation}: this rank has left the group")
        for content, peer in itertools.product([data] if isinstance(data, bytes) else _split(data), peers):
            self._sending.append((peer, self._messenger.send(self._names[peer], self._channel, key, content, priority)))

    def _has_rows(self, header: Tensor) -> bool:
        return header.dim() == 2 and len(header) == self.world_size

    def _send_header(self, header: Tensor) -> None:
        own = header[self.rank] if self._has_rows(header) else header
        self._send(self._peers, f"{self._number} header", own.clone(), Priority.CONTROL)

    def _wait_header(self, header: Tensor) -> float:
        rows = header if self._has_rows(header) else header.expand(self.world_size, *header.shape).clone()
        for peer in self._peers:
            self._wait_into(peer, f"{self._number} header", rows[peer])
        if rows is not header:
            header.copy_(sum(rows, torch.zeros_like(header)))  # in rank order, so that all ranks round alike
        return time.monotonic()

    def _wait_rows(self, key: str, own: Tensor, received: Rows) -> None:
        received[self.rank].copy_(own)
        for peer in self._peers:
            self._wait_into(peer, f"{self._number} {key}", received[peer])

    def _wait_into(self, peer: int, key: str, tensor: Tensor) -> Tensor:
        for part in _split(tensor):
            message = self._wait_message(peer, key)
            if message.size != len(part):
                self._fail(f": rank {peer} has sent {message.size:,} bytes, and {len(part):,} were expected")
            message.copy_to(part)
        return tensor

    def _wait_message(self, peer: int, key: str) -> Message:
        return self._wait(
            peer, lambda wait_s: self._messenger.wait_receive(self._channel, key, wait_s, self._names[peer])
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
        """Returns the first true result of `poll(seconds)`, which depends on `peer`. Raises PeerError."""
        begin_s = time.monotonic()
        while not (result := poll(POLL_INTERVAL_S)):
            if self._has_left:
                raise PeerError(f"{self._operation}: this rank has left the group")
            self._read_departures(0.0)
            links, elapsed_s = self.links(), time.monotonic() - begin_s
            link, extension_s = links[peer], TIMEOUT_ROUND_TRIPS * max(each.max_round_trip_s for each in links.values())
            is_late = min(elapsed_s, link.stalled_s) > self._timeout_s + extension_s
            is_closed = (
                link.is_closed and min(link.silent_s, time.monotonic() - self._created_s) > RECONNECT_S + extension_s
            )
            has_failed = self._is_aborted or peer in self._departed or any(self._departed.values())
            if is_late or is_closed or has_failed:  # the result may have arrived just before a departure
                details = f" not finished after {elapsed_s:.1f} s. {self._diagnose(peer, links, is_late)}"
                return poll(0.0) or self._fail(details)
        return result

    def _diagnose(self, awaited: int, links: dict[int, LinkStatus], is_late: bool) -> str:
        if failures := [f"Rank {rank} {sentence}" for rank, sentence in self._departed.items() if sentence]:
            return " ".join(failures)
        if awaited in self._departed:
            return f"Rank {awaited} has left the group."
        lost = [rank for rank, link in links.items() if link.is_closed or link.silent_s > 2 * KEEPALIVE_S]
        advice = f"Raise timeout_s (now {self._timeout_s:g}) if it is only slow; see" if is_late else "See"
        return f"Silent: {format_ranks(lost or [awaited])}. {advice} docs/how-to/troubleshooting.md#silent-rank"

    def _fail(self, details: str) -> NoReturn:
        self._announce_departure(f"reports: {self._operation}{details}")
        raise PeerError(f"{self._operation}{details}")

    def _announce_departure(self, sentence: str) -> None:
        if not self._has_failed:
            self._has_failed = True
            self._messenger.close_channel(self._channel)
            for peer in self._peers:
                channel = f"{self._channel} notices for {peer}"
                self._messenger.send(self._names[peer], channel, "", sentence[:500].encode(), Priority.CONTROL)

    def _read_departures(self, timeout_s: float) -> None:
        while message := self._messenger.wait_receive(f"{self._channel} notices for {self.rank}", "", timeout_s):
            self._departed[self._names.index(message.source)], timeout_s = bytes(message).decode(), 0.0


def _split(tensor: Tensor) -> list[memoryview]:
    """Returns views of the tensor's bytes. The last is short, even empty, so a receiver notices any other size."""
    view = as_bytes(tensor)
    return [view[begin : begin + MAX_MESSAGE_BYTES] for begin in range(0, len(view) + 1, MAX_MESSAGE_BYTES)]
