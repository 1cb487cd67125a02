"""The relay, which forwards packets between processes that cannot connect to each other.

A packet's first frame begins with its kind and the names of its source and its destination. The
relay stores nothing: the senders limit the bytes in flight, and resend lost packets. The relay also
observes which processes are alive, and tells them at which addresses they may dial each other.
"""

from __future__ import annotations

import ipaddress
import math
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from lasgd.network.messaging.sockets import format_address

ENVELOPE = struct.Struct("<c8s8s")
"""The start of a packet: kind, source and destination. No packet has the length of a store
request's header."""
NO_NAME = bytes(8)

# The kinds of packets.
DATA = b"d"  # part of a message stream
HELLO = b"h"  # part of a message stream, preceded by the sender's address
UNREACHABLE = b"u"  # from the relay: the destination of a packet is not connected
ECHO = b"e"  # from the relay to a silent process, which returns it without running any Python

PROBE_AFTER_S = 0.3
SLOW_PROBE_AFTER_S = 30.0
"""The silence after which the relay tests whether a connection is closed. The shorter
`PROBE_AFTER_S` applies just after any connection has closed, because ZeroMQ does not report which
connection that was."""
MAX_CONNECTIONS_PER_NAME = 8
MAX_NAMES = 2**15


@dataclass
class _Client:
    seen_s: float = 0.0
    is_reported: bool = False
    source: str = ""  # the IP address from which its messenger's packets arrive
    echo_interval_s: float = math.inf
    echo_sent_s: float = 0.0
    relay_route: bytes = b""  # the connection of its messenger; other routes are store clients
    routes: list[bytes] = field(default_factory=list)  # the most recently used first


class Relay:
    """Forwards packets by name and tracks each named process's connections.

    Runs on the store server's thread.
    """

    def __init__(
        self, send: Callable[[Sequence[Any]], bool], report: Callable[[str, bytes], float | None]
    ):
        """`send(frames)` returns False if the connection `frames[0]` is closed.

        `report(event, name)` is called with "alive" after traffic from a process, and may return
        the seconds of silence after which that process gets an ECHO. It is called with "paused"
        when an ECHO comes back, and with "disconnected" when the last connection of a process has
        closed.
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

    def forward(self, route: bytes, frames: Sequence[Any], now_s: float, source: str = "") -> None:
        """Forwards a packet from the connection `route`, or tells the sender that this failed.

        `source` is the IP address of that connection, which only a HELLO needs.
        """
        kind, name, destination = ENVELOPE.unpack_from(frames[0])
        if kind == ECHO:
            self._report("paused", name)
            return
        sender = self.observe(route, name, now_s)
        sender.relay_route = route
        sender.source = source or sender.source
        if destination == NO_NAME:
            return  # the packet only registers its sender
        receiver = self._clients.get(destination)
        if receiver and receiver.relay_route:
            if kind == HELLO:
                frames = [_with_safe_address(frames[0], sender, receiver), *frames[1:]]
            if self._send([receiver.relay_route, *frames]):
                return
        self._send([route, ENVELOPE.pack(UNREACHABLE, destination, name)])

    def tick(self, now_s: float, has_disconnected: bool) -> None:
        """Reports the processes that were active since the last call, and the disconnected ones."""
        probe_after_s = PROBE_AFTER_S if has_disconnected else SLOW_PROBE_AFTER_S
        for name, client in list(self._clients.items()):
            if not client.is_reported:
                client.is_reported = True
                client.echo_interval_s = self._report("alive", name) or math.inf
                client.echo_sent_s = now_s
                continue
            if now_s - client.echo_sent_s > client.echo_interval_s:
                client.echo_sent_s = now_s
                self._send([ECHO + name, ENVELOPE.pack(ECHO, name, NO_NAME)])
            if now_s - client.seen_s > probe_after_s:
                client.seen_s = now_s
                # Sending fails on a closed connection, and clients ignore an empty frame.
                if not any(self._send([route, b""]) for route in client.routes):
                    del self._clients[name]
                    self._report("disconnected", name)


def _with_safe_address(packet: bytes, sender: _Client, receiver: _Client) -> bytes:
    """Rewrites the address in a HELLO, so that the sender cannot direct peers to another host.

    Between two networks, the sender chooses only the port, and the host is the IP address from
    which the sender connects.
    """
    if sender.source == receiver.source:  # they share a machine, or a network behind NAT
        return packet
    announced, _, rest = packet[ENVELOPE.size :].partition(b"\0")
    port = announced.rpartition(b":")[2]
    host = ipaddress.ip_address(sender.source or "127.0.0.1")
    host = getattr(host, "ipv4_mapped", None) or host
    address = ""
    if port.isdigit() and len(port) <= 5 and not host.is_loopback:  # a tunnel looks like loopback
        address = format_address(str(host), int(port))
    return packet[: ENVELOPE.size] + address.encode() + b"\0" + rest
