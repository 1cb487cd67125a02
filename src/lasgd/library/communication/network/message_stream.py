"""Reliable, prioritized messages to and from one peer, over connections that may be replaced.

It performs no I/O.

A message is cut into numbered chunks, and each packet carries at most one. TCP loses data only when
a connection breaks or the route changes. The receiver then sees a gap in the numbers, and the
sender repeats all unacknowledged chunks (go-back-N). No timer causes a retransmission, so a slow
receiver is never sent anything twice. An acknowledgement waits for the next packet in its
direction, unless the sender asks for a reply.
"""

from __future__ import annotations

import re
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, NamedTuple

from lasgd.library.communication.network.congestion import CongestionWindow, RateMeter

MIN_CHUNK_BYTES = 2**11
MAX_CHUNK_BYTES = 2**20
MAX_ROUND_TRIP_S = 30.0
"""Timeouts grow with the round trip, which the peer helps to measure. This limit keeps it from
disabling them."""
MESSAGE_OVERHEAD_BYTES = 2**10
"""An upper bound on the memory that a received message needs besides its content, its channel and
its key."""


class Priority(IntEnum):
    """The queue of a message.

    CONTROL overtakes the other two, which share the link. Each queue keeps its order.
    """

    CONTROL = 0
    NORMAL = 1
    BACKGROUND = 2


class _Header(NamedTuple):
    oldest: int  # the lowest chunk number that the sender can still repeat
    offset: int  # the number of this packet's chunk, or else of the next chunk, minus `oldest`
    expected: int  # acknowledges all lower numbers; modulo 2**32
    sent: int  # in ticks
    # the ticks that the latest received packet took, including the offset between the clocks
    one_way: int
    # the square root, which fits into 16 bits, of the bytes per second that arrive from the peer
    rate_root: float
    attempt: int  # how often the sender has gone back, plus 1; modulo 256
    gap: int  # `attempt` of the latest packet that came after a gap
    flags: int


_HEADER = struct.Struct("<qHIiie3B")
# the second: data has recently arrived from any peer
_HAS_ONE_WAY = 1
_IS_RECEIVING = 2
_WANTS_REPLY = 4
# priority; length of the text "SIZE CHANNEL KEY", which only a first chunk has
_CHUNK = struct.Struct("<BH")
_DESCRIPTION = re.compile(rb"([0-9a-f]{1,12})\0([^\0]{0,1024})\0([^\0]{0,1024})")
_TICK_S = 1e-5
_MAX_RATE_ROOT = 6e4


def _wrap(ticks: int) -> int:
    return (ticks + 2**31) % 2**32 - 2**31


@dataclass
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


class MessageStream:
    """Turns messages for one peer into packets, and that peer's packets into messages.

    One thread uses it at a time.
    """

    def __init__(self, peer: str):
        self.peer = peer
        self.window = CongestionWindow()
        self.queues: list[deque[OutgoingMessage]] = [deque() for _ in Priority]
        self.progress_s = 0.0
        """When the peer last acknowledged data, sent some, or reported that it was receiving some.
        """
        self.received_s = 0.0
        """When data last arrived from the peer."""
        self.bytes_per_s = 0.0
        """The recent rate of sending to the peer, as the peer has measured it. It is 0 until it is
        known."""
        self.is_flushing = False
        """Whether all data should be acknowledged at once."""
        self._oldest = time.time_ns()  # above the numbers of any earlier stream to the same peer
        self._in_flight: deque[tuple[bytes, bytes]] = deque()  # chunk header and content
        self._to_repeat: deque[tuple[bytes, bytes]] = deque()
        self._in_flight_bytes = 0
        self._attempt = 1
        self._last_priority = Priority.BACKGROUND
        self._expected = 0
        self._gap = 0
        self._owes_reply = False
        self._has_asked = True
        self._one_way: int | None = None
        self.arrivals = RateMeter()
        self._incomplete: dict[int, tuple[Message, int]] = {}  # with its missing bytes, by priority

    @property
    def is_idle(self) -> bool:
        """Whether the peer has acknowledged all messages."""
        return not (self._in_flight or self._to_repeat or any(self.queues))

    @property
    def incomplete_bytes(self) -> int:
        """The bytes that have arrived of messages that are not complete yet."""
        return sum(message.size - missing for message, missing in self._incomplete.values())

    @property
    def _is_limited(self) -> bool:
        return any(self.queues) or self._in_flight_bytes > self.window.size_bytes / 2

    def cancel(self, channel: str) -> None:
        """Removes the messages of `channel` from the send queues.

        The peer discards one that is partly sent.
        """
        for queue in self.queues:
            for message in [message for message in queue if message.channel == channel]:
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
        while True:
            chunk = self._next_chunk(now_s)
            index = len(self._in_flight)
            if chunk:
                self._in_flight.append(chunk)
                self._in_flight_bytes += len(chunk[1])
                is_probe |= self.is_flushing or self._is_limited
            elif self._in_flight and (self.is_flushing or self._to_repeat or any(self.queues)):
                is_probe |= not self._has_asked
            if not (chunk or is_probe or self._owes_reply):
                return
            self._has_asked = is_probe or (self._has_asked and not chunk)
            flags = (
                _HAS_ONE_WAY * (self._one_way is not None)
                + _IS_RECEIVING * is_receiving
                + _WANTS_REPLY * is_probe
            )
            numbers = (self._oldest, index, self._expected % 2**32)
            times = (_wrap(round(now_s / _TICK_S)), self._one_way or 0)
            header = _HEADER.pack(
                *numbers,
                *times,
                min(_MAX_RATE_ROOT, self.arrivals.bytes_per_s**0.5),
                self._attempt,
                self._gap,
                flags,
            )
            description, content = chunk or (b"", b"")
            is_probe = self._owes_reply = False
            yield header + description, content

    def _next_chunk(self, now_s: float) -> tuple[bytes, bytes] | None:
        has_room = self.window.allows(self._in_flight_bytes, now_s)
        if len(self._in_flight) == 2**16 - 1:  # the largest offset
            return None
        if self._to_repeat:
            return self._to_repeat.popleft() if has_room else None
        bulk = sorted(
            (Priority.NORMAL, Priority.BACKGROUND),
            key=lambda priority: priority == self._last_priority,
        )
        priority = next(
            (priority for priority in (Priority.CONTROL, *bulk) if self.queues[priority]), None
        )
        if priority is None:
            return None
        message = self.queues[priority][0]
        if not (
            has_room or (priority is Priority.CONTROL and len(message.data) <= MIN_CHUNK_BYTES)
        ):
            return None
        text = (
            b""
            if message.offset
            else f"{len(message.data):x}\0{message.channel}\0{message.key}".encode()
        )
        size = min(MAX_CHUNK_BYTES, max(MIN_CHUNK_BYTES, int(self.window.size_bytes / 8)))
        content = bytes(message.data[message.offset : message.offset + size])
        message.offset, self._last_priority = message.offset + size, priority or self._last_priority
        if message.offset >= len(message.data):
            self.queues[priority].popleft().is_copied.set()
        return _CHUNK.pack(priority, len(text)) + text, content

    def receive(
        self, packet: bytes, parts: Sequence[Any], now_s: float, has_room: bool = True
    ) -> Message | None:
        """Processes a packet, which continues in `parts`.

        Returns the message that it completes, if any.

        Malformed packets and messages are dropped. Unless the receiver `has_room`, it treats a
        chunk as lost.
        """
        if len(packet) != _HEADER.size and len(packet) < _HEADER.size + _CHUNK.size:
            return None
        header = _Header(*_HEADER.unpack_from(packet))
        if not 0 <= header.rate_root <= _MAX_RATE_ROOT:  # also if it is NaN
            return None
        self._one_way = _wrap(round(now_s / _TICK_S) - header.sent)
        if header.flags & _HAS_ONE_WAY:  # the offsets between the clocks cancel
            round_trip_s = min(
                MAX_ROUND_TRIP_S, max(1, _wrap(self._one_way + header.one_way)) * _TICK_S
            )
            self.window.add_delays(round_trip_s, header.one_way * _TICK_S, now_s)
        if header.flags & _IS_RECEIVING:
            self.progress_s = now_s
        self.bytes_per_s, number = header.rate_root**2, header.oldest + header.offset
        self._acknowledge(header, now_s)
        if header.oldest > self._expected:  # the peer has begun a new stream
            self._expected = header.oldest
            self._incomplete = {}
        self._gap = header.attempt if number > self._expected else self._gap
        self._owes_reply |= number > self._expected or bool(header.flags & _WANTS_REPLY)
        if len(packet) == _HEADER.size or number != self._expected or not has_room:
            self.arrivals.add(0, self._one_way * _TICK_S, now_s)
            return None
        self._expected = self._expected + 1
        self.progress_s = now_s
        self.received_s = now_s
        (priority, length), begin = (
            _CHUNK.unpack_from(packet, _HEADER.size),
            _HEADER.size + _CHUNK.size,
        )
        parts = [part for part in (packet[begin + length :], *parts) if len(part)]
        n_bytes = sum(map(len, parts))
        # on a thin uplink, all data is short
        is_data = priority == Priority.NORMAL or n_bytes >= MIN_CHUNK_BYTES
        self.arrivals.add(n_bytes * is_data, self._one_way * _TICK_S, now_s)
        return self._assemble(priority, packet[begin : begin + length], parts, n_bytes)

    def _assemble(
        self, priority: int, description: bytes, parts: list[Any], n_bytes: int
    ) -> Message | None:
        """Adds a chunk to the message of its priority, or begins a new one if the chunk has a `description`."""
        message, missing = self._incomplete.pop(priority, (None, 0))
        if description:
            if (fields := _DESCRIPTION.fullmatch(description)) is None:
                return None
            channel = fields[2].decode(errors="replace")
            key = fields[3].decode(errors="replace")
            missing = int(fields[1], 16)
            message = Message(self.peer, channel, key, missing)
        if message is None or priority > Priority.BACKGROUND or n_bytes > missing:
            return None
        message.parts += parts
        if n_bytes == missing:
            return message
        if n_bytes >= MIN_CHUNK_BYTES:  # only a last chunk may be shorter
            self._incomplete[priority] = message, missing - n_bytes
        return None

    def _acknowledge(self, header: _Header, now_s: float) -> None:
        count = (header.expected - self._oldest) % 2**32
        n_bytes = 0
        # or it is outdated
        for _ in range(count if count <= len(self._in_flight) + len(self._to_repeat) else 0):
            self._oldest = self._oldest + 1
            self.progress_s = now_s
            if self._in_flight:
                n_bytes += len(self._in_flight.popleft()[1])
            else:
                self._to_repeat.popleft()
        self.window.acknowledge(n_bytes, self._is_limited)
        self._in_flight_bytes -= n_bytes
        if header.gap == self._attempt:
            self._to_repeat.extendleft(reversed(self._in_flight))
            self._in_flight, self._in_flight_bytes, self._attempt = (
                deque(),
                0,
                (self._attempt + 1) % 256,
            )
