"""Reliable, prioritized messages to and from one peer, over connections that may be replaced.

This module performs no I/O.

A message is cut into numbered chunks, and each packet carries at most one chunk. TCP loses data
only when a connection breaks or the route changes. The receiver then sees a gap in the numbers, and
the sender repeats all unacknowledged chunks (go-back-N). No timer causes a retransmission, so a
slow receiver is never sent anything twice. An acknowledgement waits for the next packet in its
direction, unless the sender asks for a reply.
"""

from __future__ import annotations

import math
import re
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, NamedTuple

from lasgd.network.messaging.congestion import CongestionWindow, RateMeter

MIN_CHUNK_BYTES = 2**11
MAX_CHUNK_BYTES = 2**20
PACING_INTERVAL_S = 0.02
"""The interval between the chunks of a stream whose rate is limited."""
MAX_ROUND_TRIP_S = 30.0
"""The upper limit of a measured round trip. Timeouts grow with the round trip, which the peer helps
to measure, so without a limit the peer could disable them."""
MESSAGE_OVERHEAD_BYTES = 2**10
"""An upper bound on the memory that a received message needs besides its content, its channel and
its key."""


class Priority(IntEnum):
    """The send queue that a message takes.

    CONTROL overtakes NORMAL. Each queue keeps its order.
    """

    CONTROL = 0
    NORMAL = 1


class _Header(NamedTuple):
    oldest: int  # the lowest chunk number that the sender can still repeat
    offset: int  # the number of this packet's chunk, or else of the next chunk, minus `oldest`
    expected: int  # acknowledges all lower numbers; modulo 2**32
    sent: int  # in ticks
    # the ticks that the latest received packet took, including the offset between the clocks
    one_way: int
    # the square root, which fits into 16 bits, of the bytes per second that arrive from the peer
    rate_root: float
    attempt: int  # how often the sender has begun to retransmit, plus 1; modulo 256
    gap: int  # `attempt` of the latest packet that came after a gap
    flags: int


_HEADER = struct.Struct("<qHIiie3B")
_MAX_OFFSET = 2**16 - 1

# The flags of a header.
_HAS_ONE_WAY = 1  # `one_way` has been measured
_IS_RECEIVING = 2  # data has recently arrived from any peer
_WANTS_REPLY = 4  # the sender is waiting for an acknowledgement

# A chunk begins with its priority and the length of its description. Only the first chunk of a
# message has a description, which consists of the message's size, channel and key.
_CHUNK = struct.Struct("<BH")
_DESCRIPTION = re.compile(rb"([0-9a-f]{1,12})\0([^\0]{0,1024})\0([^\0]{0,1024})")
_TICK_S = 1e-5
_MAX_RATE_ROOT = 6e4


def _wrap(ticks: int) -> int:
    """Wraps a time or a difference of times around to a signed 32-bit integer."""
    return (ticks + 2**31) % 2**32 - 2**31


@dataclass(eq=False)  # finding a message in a queue must not compare contents
class Message:
    """A received message. `bytes(message)` returns a copy of its content."""

    source: str
    """The name of the sender."""
    channel: str
    key: str
    size: int
    parts: list[Any] = field(default_factory=list)

    def __bytes__(self) -> bytes:
        return b"".join(self.parts)

    @property
    def memory_bytes(self) -> int:
        """The memory that the complete message occupies."""
        return self.size + len(self.channel) + len(self.key) + MESSAGE_OVERHEAD_BYTES

    def copy_to(self, buffer: Any) -> None:
        """Copies the content to the start of the writable byte `buffer`."""
        view = memoryview(buffer)
        offset = 0
        for part in self.parts:
            view[offset : offset + len(part)] = part
            offset += len(part)


@dataclass
class OutgoingMessage:
    """A message in a send queue. `data` is read until `is_copied` is set."""

    channel: str
    key: str
    data: memoryview
    is_copied: threading.Event = field(default_factory=threading.Event)
    offset: int = 0

    def take_chunk(self, size: int) -> tuple[bytes, bytes]:
        """Returns the description, which only the first chunk has, and the next `size` bytes."""
        description = b""
        if self.offset == 0:
            description = f"{len(self.data):x}\0{self.channel}\0{self.key}".encode()
        content = bytes(self.data[self.offset : self.offset + size])
        self.offset += size
        return description, content


class MessageStream:
    """Turns messages for one peer into packets, and that peer's packets into messages.

    Only one thread may use the stream at a time.
    """

    def __init__(self, peer: str):
        self.peer = peer
        self.window = CongestionWindow()
        self.queues: list[deque[OutgoingMessage]] = [deque() for _ in Priority]
        self.progress_s = 0.0
        """When the peer last acknowledged data, sent data, or reported that it was receiving."""
        self.received_s = 0.0
        """When data last arrived from the peer."""
        self.bytes_per_s = 0.0
        """The recent rate of sending to the peer, as the peer has measured it. It is 0 until it is
        known."""
        self.arrivals = RateMeter()
        self.max_bytes_per_s = math.inf
        self.paused_until_s = -math.inf
        """When `max_bytes_per_s` allows the next chunk."""

        # The state of sending.
        self._is_flushing = False
        # This is above the numbers of any earlier stream from this process to the same peer.
        self._oldest = time.perf_counter_ns()
        self._in_flight: deque[tuple[bytes, bytes]] = deque()  # chunk header and content
        self._to_repeat: deque[tuple[bytes, bytes]] = deque()
        self._in_flight_bytes = 0
        self._attempt = 1
        self._has_asked = True  # whether a reply has been requested since the latest chunk

        # The state of receiving.
        self._expected = 0  # the number of the next chunk
        self._gap = 0
        self._owes_reply = False
        self._one_way: int | None = None
        self._incomplete: dict[int, tuple[Message, int]] = {}  # with its missing bytes, by priority

    @property
    def is_idle(self) -> bool:
        """Whether the peer has acknowledged all messages."""
        return not (self._in_flight or self._to_repeat or any(self.queues))

    @property
    def min_bytes_per_s(self) -> float:
        """The lower of the measured rates of both directions, or 0 if neither is measured."""
        rates = (self.bytes_per_s, self.arrivals.bytes_per_s)
        return min(filter(None, rates), default=0.0)

    @property
    def max_round_trip_s(self) -> float:
        """The longest recent round-trip time."""
        return self.window.round_trips.max

    @property
    def incomplete_bytes(self) -> int:
        """The bytes that have arrived of messages that are not complete yet."""
        return sum(message.size - missing for message, missing in self._incomplete.values())

    @property
    def _is_limited(self) -> bool:
        """Whether the window limits the sender, or soon will."""
        return any(self.queues) or self._in_flight_bytes > self.window.size_bytes / 2

    def flush(self) -> None:
        """Asks the peer from now on to acknowledge all data at once, so that closing is quick."""
        self._is_flushing = True

    def cancel(self, channel: str) -> None:
        """Removes the messages of `channel` from the send queues.

        The peer discards a message that is partly sent.
        """
        for queue in self.queues:
            for message in queue:
                if message.channel == channel:
                    message.is_copied.set()
            remaining = [message for message in queue if message.channel != channel]
            queue.clear()
            queue.extend(remaining)

    def packets(
        self, now_s: float, is_receiving: bool, is_probe: bool
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yields the header and the content of each packet that may be sent now.

        `is_probe` forces a reply.
        """
        wants_reply = is_probe
        while True:
            chunk = self._next_chunk(now_s)
            offset = len(self._in_flight)
            # A reply costs a packet, so it is requested only if sending depends on it.
            if chunk:
                self._in_flight.append(chunk)
                self._in_flight_bytes += len(chunk[1])
                wants_reply |= self._is_flushing or self._is_limited
            elif self._in_flight and (self._is_flushing or self._to_repeat or any(self.queues)):
                wants_reply |= not self._has_asked
            if not (chunk or wants_reply or self._owes_reply):
                return
            if wants_reply:
                self._has_asked = True
            elif chunk:
                self._has_asked = False
            header = self._pack_header(offset, now_s, is_receiving, wants_reply)
            chunk_header, content = chunk or (b"", b"")
            wants_reply = False
            self._owes_reply = False  # every packet acknowledges what has arrived
            yield header + chunk_header, content

    def _pack_header(
        self, offset: int, now_s: float, is_receiving: bool, wants_reply: bool
    ) -> bytes:
        flags = 0
        if self._one_way is not None:
            flags |= _HAS_ONE_WAY
        if is_receiving:
            flags |= _IS_RECEIVING
        if wants_reply:
            flags |= _WANTS_REPLY
        header = _Header(
            oldest=self._oldest,
            offset=offset,
            expected=self._expected % 2**32,
            sent=_wrap(round(now_s / _TICK_S)),
            one_way=self._one_way or 0,
            rate_root=min(_MAX_RATE_ROOT, self.arrivals.bytes_per_s**0.5),
            attempt=self._attempt,
            gap=self._gap,
            flags=flags,
        )
        return _HEADER.pack(*header)

    def _next_chunk(self, now_s: float) -> tuple[bytes, bytes] | None:
        """Returns the header and the content of the next chunk, or None if none may be sent."""
        has_room = self.window.allows(self._in_flight_bytes, now_s)
        if len(self._in_flight) == _MAX_OFFSET:
            return None
        if self._to_repeat:
            # These chunks have their numbers already, so not even a control message overtakes them.
            return self._to_repeat.popleft() if has_room else None
        priority = next((each for each in Priority if self.queues[each]), None)
        if priority is None:
            return None
        queue = self.queues[priority]
        message = queue[0]
        ignores_window = priority is Priority.CONTROL and len(message.data) <= MIN_CHUNK_BYTES
        if (not has_room or now_s < self.paused_until_s) and not ignores_window:
            return None
        # Chunks are a fraction of the window, so that a control message waits for little data.
        size = min(self.window.size_bytes / 8, self.max_bytes_per_s * PACING_INTERVAL_S)
        size = min(MAX_CHUNK_BYTES, max(MIN_CHUNK_BYTES, int(size)))
        description, content = message.take_chunk(size)
        # A chunk that is slightly late does not delay the next one.
        begin_s = max(self.paused_until_s, now_s - PACING_INTERVAL_S / 2)
        self.paused_until_s = begin_s + len(content) / self.max_bytes_per_s
        if message.offset >= len(message.data):
            queue.popleft()
            message.is_copied.set()
        return _CHUNK.pack(priority, len(description)) + description, content

    def receive(
        self, packet: bytes, parts: Sequence[Any], now_s: float, has_room: bool = True
    ) -> Message | None:
        """Processes a packet that continues in `parts`, and returns the message that it completes.

        Malformed packets and messages are dropped. Unless the receiver `has_room`, it treats a
        chunk as lost.
        """
        has_chunk = len(packet) >= _HEADER.size + _CHUNK.size
        if not has_chunk and len(packet) != _HEADER.size:
            return None
        header = _Header(*_HEADER.unpack_from(packet))
        if not 0 <= header.rate_root <= _MAX_RATE_ROOT:  # also if it is NaN
            return None
        one_way_s = self._measure(header, now_s)
        self._acknowledge(header, now_s)
        is_next = self._check_sequence(header)
        if not (has_chunk and is_next and has_room):
            self.arrivals.add(0, one_way_s, now_s)
            return None

        self._expected += 1
        self.progress_s = now_s
        self.received_s = now_s
        priority, length = _CHUNK.unpack_from(packet, _HEADER.size)
        begin = _HEADER.size + _CHUNK.size
        description = packet[begin : begin + length]
        parts = [part for part in (packet[begin + length :], *parts) if len(part)]
        n_bytes = sum(map(len, parts))
        # Short chunks say little about the rate. The chunks of averaging rounds count
        # nevertheless, because on a slow uplink all chunks are short.
        is_data = priority == Priority.NORMAL or n_bytes >= MIN_CHUNK_BYTES
        data_bytes = n_bytes if is_data else 0
        self.arrivals.add(data_bytes, one_way_s, now_s)
        return self._assemble(priority, description, parts, n_bytes)

    def _measure(self, header: _Header, now_s: float) -> float:
        """Records the delays and the rate in a header. Returns the packet's one-way delay."""
        self._one_way = _wrap(round(now_s / _TICK_S) - header.sent)
        if header.flags & _HAS_ONE_WAY:
            # In the sum of the two directions, the offset between the clocks cancels.
            round_trip_ticks = max(1, _wrap(self._one_way + header.one_way))
            round_trip_s = min(MAX_ROUND_TRIP_S, round_trip_ticks * _TICK_S)
            self.window.add_delays(round_trip_s, header.one_way * _TICK_S, now_s)
        if header.flags & _IS_RECEIVING:
            # The peer may be waiting for a third rank's slow link, which must not cause a timeout.
            self.progress_s = now_s
        self.bytes_per_s = header.rate_root**2
        return self._one_way * _TICK_S

    def _check_sequence(self, header: _Header) -> bool:
        """Returns whether the packet has the expected number, and records a gap before it."""
        if header.oldest > self._expected:  # the peer has begun a new stream
            self._expected = header.oldest
            self._incomplete = {}
        number = header.oldest + header.offset
        if number > self._expected:
            self._gap = header.attempt
            self._owes_reply = True
        if header.flags & _WANTS_REPLY:
            self._owes_reply = True
        return number == self._expected

    def _assemble(
        self, priority: int, description: bytes, parts: list[Any], n_bytes: int
    ) -> Message | None:
        """Adds a chunk to the message of its priority, and returns the message if it is complete.

        A chunk with a `description` begins a new message.
        """
        message, missing = self._incomplete.pop(priority, (None, 0))
        if description:
            fields = _DESCRIPTION.fullmatch(description)
            if fields is None:
                return None
            channel = fields[2].decode(errors="replace")
            key = fields[3].decode(errors="replace")
            missing = int(fields[1], 16)
            message = Message(self.peer, channel, key, missing)
        if message is None or priority > Priority.NORMAL or n_bytes > missing:
            return None
        message.parts += parts
        if n_bytes == missing:
            return message
        if n_bytes >= MIN_CHUNK_BYTES:  # only a last chunk may be shorter
            self._incomplete[priority] = message, missing - n_bytes
        return None

    def _acknowledge(self, header: _Header, now_s: float) -> None:
        """Releases the acknowledged chunks, and resends the rest if the peer reports a gap."""
        count = (header.expected - self._oldest) % 2**32
        if count > len(self._in_flight) + len(self._to_repeat):
            count = 0  # the acknowledgement is outdated
        n_bytes = 0
        for _ in range(count):
            self._oldest += 1
            self.progress_s = now_s
            if self._in_flight:
                _, content = self._in_flight.popleft()
                n_bytes += len(content)
            else:
                self._to_repeat.popleft()
        self.window.acknowledge(n_bytes, self._is_limited)
        self._in_flight_bytes -= n_bytes
        # The peer reports a gap in every packet. The attempt number makes each gap count once.
        if header.gap == self._attempt:
            self._to_repeat.extendleft(reversed(self._in_flight))
            self._in_flight = deque()
            self._in_flight_bytes = 0
            self._attempt = (self._attempt + 1) % 256
