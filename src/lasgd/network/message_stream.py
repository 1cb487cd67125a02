"""Reliable, prioritized messages to and from one peer, over connections that may be replaced. It performs no I/O.

A message is cut into numbered chunks, and each packet carries at most one. TCP loses data only when a connection breaks
or the route changes. The receiver then sees a gap in the numbers, and the sender repeats all unacknowledged chunks
(go-back-N). No timer causes a retransmission, so a slow receiver is never sent anything twice.
"""

from __future__ import annotations

import struct
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, NamedTuple

from lasgd.network.congestion import CongestionWindow

MIN_CHUNK_BYTES, MAX_CHUNK_BYTES = 2**11, 2**20


class Priority(IntEnum):
    """The queue of a message. CONTROL overtakes the other two, which share the link. Each queue keeps its order."""

    CONTROL = 0
    NORMAL = 1
    BACKGROUND = 2


class _Header(NamedTuple):
    number: int  # of this packet's chunk, or of the next chunk if the packet has none
    oldest: int  # the lowest number that the sender can still repeat
    expected: int  # acknowledges all lower numbers
    sent_s: float
    echo_s: float  # `sent_s` of the latest received packet, plus the time since it arrived; 0: none
    one_way_s: float  # the delay of that packet, including the offset between the clocks
    gap_s: float  # `sent_s` of the latest packet that came after a gap
    is_receiving: bool  # data has recently arrived from any peer


_HEADER = struct.Struct("<3q4d?")
_CHUNK = struct.Struct("<Bq")  # priority; the message's size in its first chunk, else -1. Channel and key follow.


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

    def copy_to(self, buffer: Any) -> None:
        """Copies the content to the start of the writable byte `buffer`."""
        view, offset = memoryview(buffer), 0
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
    """Turns messages for one peer into packets, and that peer's packets into messages. One thread uses it at a time."""

    def __init__(self, peer: str):
        self.peer, self.window = peer, CongestionWindow()
        self.queues: list[deque[OutgoingMessage]] = [deque() for _ in Priority]
        self.progress_s = 0.0
        """When the peer last acknowledged data, sent some, or reported that it was receiving some."""
        self.received_s = 0.0
        """When data last arrived from the peer."""
        self._oldest = time.time_ns()  # above the numbers of any earlier stream to the same peer
        self._in_flight: deque[tuple[bytes, bytes, float]] = deque()  # chunk header, content, time of sending
        self._to_repeat: deque[tuple[bytes, bytes, float]] = deque()
        self._in_flight_bytes, self._rewound_s, self._last_priority = 0, 0.0, Priority.BACKGROUND
        self._expected, self._gap_s, self._one_way_s, self._owes_reply = 0, 0.0, 0.0, False
        self._incomplete: dict[int, tuple[Message, int]] = {}  # with its missing bytes, by priority

    @property
    def is_idle(self) -> bool:
        """Whether the peer has acknowledged all messages."""
        return not (self._in_flight or self._to_repeat or any(self.queues))

    def cancel(self, channel: str) -> None:
        """Removes the messages of `channel` from the send queues. The peer discards one that is partly sent."""
        for queue in self.queues:
            for message in [message for message in queue if message.channel == channel]:
                message.is_copied.set()
            remaining = [message for message in queue if message.channel != channel]
            queue.clear()
            queue.extend(remaining)

    def packets(self, now_s: float, is_receiving: bool, needs_one: bool) -> Iterator[tuple[bytes, bytes]]:
        """Yields the header and the content of each packet that may be sent now; with `needs_one`, at least one."""
        needs_one, self._owes_reply = needs_one or self._owes_reply, False
        while (chunk := self._next_chunk(now_s)) or needs_one:
            number, needs_one = self._oldest + len(self._in_flight), False
            echo_s = self._one_way_s and now_s - self._one_way_s
            fields = number, self._oldest, self._expected, now_s, echo_s, self._one_way_s, self._gap_s, is_receiving
            description, content = chunk or (b"", b"")
            if chunk:
                self._in_flight.append((description, content, now_s))
                self._in_flight_bytes += len(content)
            yield _HEADER.pack(*fields) + description, content

    def _next_chunk(self, now_s: float) -> tuple[bytes, bytes] | None:
        has_room = self.window.allows(self._in_flight_bytes, now_s)
        if self._to_repeat:
            return self._to_repeat.popleft()[:2] if has_room else None
        bulk = sorted((Priority.NORMAL, Priority.BACKGROUND), key=lambda priority: priority == self._last_priority)
        priority = next((priority for priority in (Priority.CONTROL, *bulk) if self.queues[priority]), None)
        if priority is None:
            return None
        message = self.queues[priority][0]
        if not (has_room or (priority is Priority.CONTROL and len(message.data) <= MIN_CHUNK_BYTES)):
            return None
        if message.offset:
            description = _CHUNK.pack(priority, -1)
        else:
            description = _CHUNK.pack(priority, len(message.data)) + f"{message.channel}\0{message.key}".encode()
        size = min(MAX_CHUNK_BYTES, max(MIN_CHUNK_BYTES, int(self.window.size_bytes / 8)))
        content = bytes(message.data[message.offset : message.offset + size])
        message.offset, self._last_priority = message.offset + size, priority or self._last_priority
        if message.offset >= len(message.data):
            self.queues[priority].popleft().is_copied.set()
        return description, content

    def receive(self, packet: bytes, parts: Sequence[Any], now_s: float) -> Message | None:
        """Processes a packet's header and the `parts` of its content. Returns the message that it completes, if any."""
        header = _Header(*_HEADER.unpack_from(packet))
        if header.echo_s:
            self.window.add_delays(max(0.0, now_s - header.echo_s), header.one_way_s, now_s)
        self._one_way_s = now_s - header.sent_s
        self._owes_reply |= not header.echo_s
        if header.is_receiving:
            self.progress_s = now_s
        self._acknowledge(header, now_s)
        if header.oldest > self._expected:  # the peer has begun a new stream
            self._expected, self._incomplete = header.oldest, {}
        if header.number > self._expected:
            self._gap_s, self._owes_reply = header.sent_s, True
        description = packet[_HEADER.size :]
        self._owes_reply |= bool(description)
        if not description or header.number != self._expected:
            return None
        self._expected, self.progress_s, self.received_s = self._expected + 1, now_s, now_s
        priority, size = _CHUNK.unpack_from(description)
        if size >= 0:
            channel, _, key = description[_CHUNK.size :].decode().partition("\0")
            self._incomplete[priority] = Message(self.peer, channel, key, size), size
        if priority not in self._incomplete:
            return None
        message, missing = self._incomplete.pop(priority)
        message.parts += parts
        if (missing := missing - sum(map(len, parts))) > 0:
            self._incomplete[priority] = message, missing
        return None if missing else message

    def _acknowledge(self, header: _Header, now_s: float) -> None:
        n_bytes, sent_s, has_data = 0, now_s, False
        while self._oldest < header.expected and (self._in_flight or self._to_repeat):
            self._oldest, self.progress_s = self._oldest + 1, now_s
            if self._in_flight:
                description, content, chunk_sent_s = self._in_flight.popleft()
                has_data |= bool(content) and description[0] == Priority.NORMAL
                n_bytes, sent_s = n_bytes + len(content), min(sent_s, chunk_sent_s)
            else:
                self._to_repeat.popleft()
        if has_data or n_bytes >= MIN_CHUNK_BYTES:  # a rank with a thin uplink sends only short messages
            is_limiting = any(self.queues) or self._in_flight_bytes > self.window.size_bytes / 2
            self.window.acknowledge(n_bytes, sent_s, is_limiting, now_s)
        self._in_flight_bytes -= n_bytes
        if header.gap_s > self._rewound_s:
            self._to_repeat.extendleft(reversed(self._in_flight))
            self._in_flight, self._in_flight_bytes, self._rewound_s = deque(), 0, now_s
