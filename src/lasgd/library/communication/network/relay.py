"""The relay, which forwards packets between processes that cannot connect to each other.

A packet's first frame begins with its kind and the names of its source and its destination. The
relay stores nothing: the senders limit the bytes in flight, and repeat what is lost. It also
observes which processes are alive.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

ENVELOPE = struct.Struct("<c8s8s")
"""The start of a packet: kind, source and destination. No packet has the length of a store
request's header."""
NO_NAME = bytes(8)

# The kinds of packets.
DATA = b"d"  # part of a message stream
HELLO = b"h"  # the same, preceded by the sender's address
UNREACHABLE = b"u"  # from the relay: the destination of a packet is not connected

PROBE_AFTER_S = 0.3
SLOW_PROBE_AFTER_S = 30.0
"""A connection that has been silent for this long is tested, to find out if it is closed. The first
applies just after some connection has closed, because ZeroMQ does not report which."""
MAX_CONNECTIONS_PER_NAME = 8
MAX_NAMES = 2**15


@dataclass
class _Client:
    seen_s: float = 0.0
    is_reported: bool = False
    relay_route: bytes = b""  # the connection of its messenger; the others belong to store clients
    routes: list[bytes] = field(default_factory=list)  # the most recently used first


class Relay:
    """Forwards packets by name and tracks each named process's connections.

    Runs on the store server's thread.
    """

    def __init__(self, send: Callable[[Sequence[Any]], bool], report: Callable[[str, bytes], None]):
        """`send(frames)` returns False if the connection `frames[0]` is closed.

        `report(event, name)` is called with "alive" after traffic from a process, and with
        "disconnected" when its last connection has closed.
        """
        self._send = send
        self._report = report
        self._clients: dict[bytes, _Client] = {}

    def observe(self, route: bytes, name: bytes, now_s: float) -> _Client:
        """Records that a message of the process `name` has arrived over the connection `route`."""
        client = self._clients.get(name) or _Client()
        if name != NO_NAME and len(self._clients) < MAX_NAMES:
            self._clients[name] = client
        client.seen_s = now_s
        client.is_reported = False
        other_routes = [other for other in client.routes if other != route]
        client.routes = [route, *other_routes][:MAX_CONNECTIONS_PER_NAME]
        return client

    def forward(self, route: bytes, frames: Sequence[Any], now_s: float) -> None:
        """Forwards a packet from the connection `route`, or tells the sender that this failed."""
        _, source, destination = ENVELOPE.unpack_from(frames[0])
        sender = self.observe(route, source, now_s)
        sender.relay_route = route
        if destination == NO_NAME:
            return  # the packet only registers its sender
        receiver = self._clients.get(destination)
        if receiver and receiver.relay_route and self._send([receiver.relay_route, *frames]):
            return
        self._send([route, ENVELOPE.pack(UNREACHABLE, destination, source)])

    def tick(self, now_s: float, has_disconnected: bool) -> None:
        """Reports the processes that were active since the last call, and the disconnected ones."""
        probe_after_s = PROBE_AFTER_S if has_disconnected else SLOW_PROBE_AFTER_S
        for name, client in list(self._clients.items()):
            if not client.is_reported:
                client.is_reported = True
                self._report("alive", name)
            elif now_s - client.seen_s > probe_after_s:
                client.seen_s = now_s
                # Sending fails on a closed connection, and clients ignore an empty frame.
                if not any(self._send([route, b""]) for route in client.routes):
                    del self._clients[name]
                    self._report("disconnected", name)
