"""Encrypted messages between the processes of a run, which need only outgoing TCP connections.

Each process connects to the relay and to its peers, and accepts their connections. Packets for a
peer take a direct connection in either direction while one works, and otherwise the relay. ZeroMQ
provides the connections and their encryption (CURVE). See docs/design/0027-encrypted-transport.md.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import socket
import threading
import time
from collections import deque
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import zmq

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.common.protocol import ADDRESS, Label, OptionalAddress, RandomId
from lasgd.library.communication.network import interfaces, sockets
from lasgd.library.communication.network.authentication import CurveAuthenticator, send_routed
from lasgd.library.communication.network.congestion import MAX_WINDOW_BYTES
from lasgd.library.communication.network.connection import ClientConnection
from lasgd.library.communication.network.machine_id import machine_id
from lasgd.library.communication.network.message_stream import (
    MAX_CHUNK_BYTES,
    Message,
    MessageStream,
    OutgoingMessage,
    Priority,
)
from lasgd.library.communication.network.relay import (
    DATA,
    ENVELOPE,
    HELLO,
    NO_NAME,
    PROBE_AFTER_S,
    UNREACHABLE,
)
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.network.store_server import MAX_FRAME_BYTES

KEEPALIVE_S = 1.0
MAX_KEEPALIVE_S = 6.0
THIN_BYTES_PER_S = 100e3
"""A peer that is silent for this long is asked for a reply. Below that rate, the time grows in
inverse proportion."""
STALE_S = 1.5
"""A direct connection is avoided if that reply takes this long, plus three round trips."""
DIAL_ROUND_TRIPS = 6
ASSUMED_ROUND_TRIP_S = 0.2
"""A pair needs one connection, so the larger name gives the other this many round trips to make it.
"""
MAX_JOINED_BYTES = 2**14
"""Content up to this size is copied into the frame of its header, because each frame costs about 40
bytes."""
FORGET_S = 600.0
"""The queues of a peer are discarded after it has been silent for this long."""
MAX_RELAYED_WINDOW_BYTES = 2**23
"""The maximum bytes in flight from one process to another through the relay, which bounds the
relay's memory."""
TICK_MS = 50
IDLE_TICK_MS = 250
MAX_CLOSED_CHANNELS = 256
MAX_PEERS = 512
"""With this many peers, a messenger ignores names that it has not been given, because each may cost
a socket."""
DEFAULT_MEMORY_BYTES = 2**34
"""The size of the machine's memory if the operating system does not report it."""
DISCARDED_CHANNEL = "discard"
"""Its messages are acknowledged but never delivered, which allows measuring a link."""

# any other route is ZeroMQ's ID of an accepted connection
_RELAY = b"relay"
_OUTGOING = b"outgoing"


class Contact(NamedTuple):
    """What other processes need to reach a messenger."""

    name: RandomId
    address: OptionalAddress = ""
    """The `host:port` for direct connections, which may be unreachable."""
    host: Label = ""
    """Its `machine_id`, which is equal for processes that share a loopback interface."""


class LinkStatus(NamedTuple):
    """The state of the link to one peer. The measurements are 0 until they are known."""

    route: Literal["direct", "relay", "none"] = "none"
    round_trip_s: float = 0.0
    bytes_per_s: float = 0.0
    """The recent rate of sending to this peer, while there was data to send."""
    silent_s: float = 0.0
    """The time since the latest packet from the peer."""
    is_closed: bool = False
    """Whether the peer was reachable and all its connections have been closed since."""
    stalled_s: float = 0.0
    """The time since data last moved to or from the peer."""
    max_round_trip_s: float = 0.0
    """The longest recent round trip."""
    keepalive_s: float = KEEPALIVE_S
    """How long the peer may be silent before it is asked for a reply. It is longer on thin links.
    """


@dataclass
class _Peer:
    stream: MessageStream
    heard_s: float
    dial_s: float = 0.0
    has_answered: bool = False
    connection: ClientConnection | None = None
    route: bytes = b""
    heard_by_route: dict[bytes, float] = field(default_factory=dict)  # only routes that are open
    sent_by_route: dict[bytes, float] = field(default_factory=dict)  # the latest HELLO


class Messenger:
    """Sends reliable, congestion-controlled messages to other processes by name.

    All methods are thread-safe.

    A background thread owns the sockets. A message is addressed by a `channel`, which can be
    closed, and a `key`.
    """

    def __init__(
        self,
        secret: Secret,
        host: str,
        relay: str | None = None,
        port: int = 0,
        announced: str = "",
    ):
        """Listens on `host` and `port`, and connects to the store server at `relay`.

        Raises ConfigurationError.

        `announced` is the `host:port` at which peers reach the listening socket, if a port mapping
        changes it.
        """
        try:
            listener = sockets.listen(host, port)
        except OSError as error:
            address = sockets.format_address(host, port)
            reason = error.strerror or error
            raise ConfigurationError(
                f"cannot listen at {address} for the other ranks: {reason}"
            ) from error
        address = announced or sockets.format_address(*listener.getsockname()[:2])
        self.contact = Contact(os.urandom(8).hex(), address, machine_id(listener.getsockname()[0]))
        self._secret = secret
        self._context = zmq.Context(io_threads=1)
        self._listener = self._context.socket(zmq.ROUTER)
        self.max_keepalive_s = KEEPALIVE_S if interfaces.is_loopback(host) else MAX_KEEPALIVE_S
        self._authenticator = CurveAuthenticator(self._context, secret)
        self._authenticator.bind(self._listener, listener, MAX_CHUNK_BYTES)
        self._authenticator.start()
        self._relay = (
            ClientConnection(self._context, relay, secret, MAX_FRAME_BYTES) if relay else None
        )
        self._changed = threading.Condition()  # guards everything below
        self._peers: dict[str, _Peer] = {}
        self._addresses: dict[str, str] = {}
        self._inbox: dict[tuple[str, str], deque[Message]] = {}
        self._inbox_bytes = 0
        self._max_unread_bytes = _max_unread_bytes()
        self._closed_channels: deque[str] = deque(maxlen=MAX_CLOSED_CHANNELS)
        self._is_closed = self._is_awake = False
        self._relay_sent_s = self._maintenance_s = 0.0
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._thread = threading.Thread(target=self._run, name="lasgd-messenger", daemon=True)
        self._thread.start()

    def add(self, contact: Contact) -> None:
        """Begins to connect to another messenger.

        With a relay this is optional, because a name is enough.
        """
        with self._changed:
            self._addresses[contact.name] = contact.address
            if contact.name != self.contact.name:
                self._peer(contact.name)
                self._wake()

    def send(
        self, name: str, channel: str, key: str, data: Any, priority: Priority = Priority.NORMAL
    ) -> threading.Event:
        """Queues the byte buffer `data` without blocking.

        It must not change until the returned event is set.
        """
        message = OutgoingMessage(channel, key, memoryview(data))
        with self._changed:
            if self._is_closed or name == self.contact.name:
                self._deliver(Message(name, channel, key, len(message.data), [bytes(data)]))
                message.is_copied.set()
            else:
                self._peer(name).stream.queues[priority].append(message)
                self._wake()
        return message.is_copied

    def wait_receive(
        self, channel: str, key: str, timeout_s: float, source: str | None = None
    ) -> Message | None:
        """Returns the oldest such message from `source` (None: from anyone), or None after the timeout or `close`."""

        def find() -> Message | None:
            return next(
                (
                    each
                    for each in self._inbox.get((channel, key), ())
                    if source in (None, each.source)
                ),
                None,
            )

        with self._changed:
            self._changed.wait_for(lambda: self._is_closed or find(), timeout_s)
            if (message := find()) is not None:
                queue = self._inbox[channel, key]
                del queue[next(index for index, each in enumerate(queue) if each is message)]
                self._inbox_bytes -= message.memory_bytes
                if not queue:
                    del self._inbox[channel, key]
            return message

    def close_channel(self, channel: str) -> None:
        """Discards the messages of `channel` that are not sent yet or not read yet, and those that arrive later."""
        with self._changed:
            self._closed_channels.append(channel)
            self._inbox = {
                address: queue for address, queue in self._inbox.items() if address[0] != channel
            }
            self._inbox_bytes = sum(
                message.memory_bytes for queue in self._inbox.values() for message in queue
            )
            for peer in self._peers.values():
                peer.stream.cancel(channel)

    def limit_queueing(self, name: str, max_s: float) -> None:
        """Slows down the messages to `name` so that they delay other traffic on this link by about `max_s` at most."""
        with self._changed:
            self._peer(name).stream.window.max_queueing_s = max_s

    def link(self, name: str) -> LinkStatus:
        """Returns the state of the link to the messenger `name`."""
        with self._changed:
            if (peer := self._peers.get(name)) is None:
                return LinkStatus()
            window = peer.stream.window
            now_s = time.monotonic()
            route = (
                "none"
                if peer.route not in peer.heard_by_route
                else "relay"
                if peer.route == _RELAY
                else "direct"
            )
            is_closed = peer.has_answered and not peer.heard_by_route
            stalled_s = now_s - peer.stream.progress_s
            measured = window.round_trip_s, peer.stream.bytes_per_s, now_s - peer.heard_s
            return LinkStatus(
                route,
                *measured,
                is_closed,
                stalled_s,
                window.round_trips.max,
                self._keepalive_s(peer),
            )

    def close(self, flush: bool = True) -> None:
        """Closes all connections.

        With `flush`, first waits while responsive peers receive what is queued.
        """
        with self._changed:
            for peer in self._peers.values():
                peer.stream.is_flushing = True
            self._wake()
            while (
                flush and not self._is_closed and any(map(self._is_flushing, self._peers.values()))
            ):
                self._changed.wait(0.01)
            self._is_closed = True
            self._wake()
            self._changed.notify_all()
        self._thread.join(KEEPALIVE_S + STALE_S)

    def _peer(self, name: str) -> _Peer:
        if name not in self._peers:
            now_s = time.monotonic()
            dial_s = now_s if self._relay and self.contact.name > name else -math.inf
            self._peers[name] = _Peer(MessageStream(name), now_s, dial_s)
            self._maintenance_s = 0.0
        return self._peers[name]

    def _keepalive_s(self, peer: _Peer) -> float:
        # Short messages may pass a rate limit in a burst, but rarely in both directions.
        rate = min(
            filter(None, (peer.stream.bytes_per_s, peer.stream.arrivals.bytes_per_s)), default=1.0
        )
        return min(self.max_keepalive_s, KEEPALIVE_S * max(1.0, THIN_BYTES_PER_S / rate))

    def _is_flushing(self, peer: _Peer) -> bool:
        limit_s = self._keepalive_s(peer) + STALE_S + 5 * peer.stream.window.round_trips.max
        is_open = bool(peer.heard_by_route) or not peer.has_answered
        return is_open and not peer.stream.is_idle and time.monotonic() - peer.heard_s < limit_s

    def _wake(self) -> None:
        if not self._is_awake:
            self._is_awake = True
            self._wakeup_writer.send(b"w")

    def _deliver(self, message: Message) -> None:
        if (
            not self._is_closed
            and message.channel != DISCARDED_CHANNEL
            and message.channel not in self._closed_channels
        ):
            self._inbox.setdefault((message.channel, message.key), deque()).append(message)
            self._inbox_bytes += message.memory_bytes
            self._changed.notify_all()

    # Called on the background thread

    def _run(self) -> None:
        self._poller = zmq.Poller()
        has_logged = False
        for source in (
            self._wakeup_reader,
            self._listener,
            *([self._relay.socket] if self._relay else []),
        ):
            self._poller.register(source, zmq.POLLIN)
        while not self._is_closed:
            is_busy = any(
                not peer.stream.is_idle or not peer.has_answered
                for peer in list(self._peers.values())
            )
            ready = dict(self._poller.poll(TICK_MS if is_busy else IDLE_TICK_MS))
            try:
                with self._changed:
                    if ready.pop(self._wakeup_reader.fileno(), None) and not self._is_closed:
                        self._wakeup_reader.recv(1)
                        self._is_awake = False
                    for source in ready:
                        self._receive_packets(source)
                    self._send_packets(time.monotonic())
            except Exception:  # without this thread, the process would be cut off
                if not has_logged:
                    logging.getLogger("lasgd").exception(
                        "the messenger's thread continues after an error"
                    )
                has_logged = True
        for source, _ in self._poller.sockets:
            source.close()
        with self._changed:
            self._wakeup_writer.close()
        self._context.term()

    def _receive_packets(self, source: zmq.Socket) -> None:
        unread_bytes = self._inbox_bytes + sum(
            peer.stream.incomplete_bytes for peer in self._peers.values()
        )
        for _ in range(256):  # so that one fast sender cannot delay the acknowledgements
            if not int(source.get(zmq.EVENTS)) & zmq.POLLIN:
                return
            frames = [frame.buffer for frame in source.recv_multipart(zmq.NOBLOCK, copy=False)]
            route = _RELAY if self._relay and source is self._relay.socket else _OUTGOING
            route = bytes(frames.pop(0)) if source is self._listener else route
            self._receive_packet(
                source, route, frames, has_room=unread_bytes < self._max_unread_bytes
            )

    def _receive_packet(
        self, source: zmq.Socket, route: bytes, frames: list[Any], has_room: bool
    ) -> None:
        """Processes the `frames` of one packet, or drops it if it is malformed or not for this process."""
        packet = bytes(frames[0])
        now_s = time.monotonic()
        if route != _RELAY and packet.startswith(DATA):
            peer = self._find_peer(route, source)
            kind = DATA
            packet = packet[len(DATA) :]
        else:
            kind, name, destination = ENVELOPE.unpack_from(packet.ljust(ENVELOPE.size))
            is_admitted = name.hex() in self._peers or len(self._peers) < MAX_PEERS
            peer = (
                self._peer(name.hex())
                if is_admitted and destination.hex() == self.contact.name
                else None
            )
            packet = packet[ENVELOPE.size :]
        if peer is None:
            return  # a probe of the relay, a new connection, or a private address that exists twice
        if kind == UNREACHABLE:
            peer.heard_by_route.pop(_RELAY, None)
            return
        if route not in peer.heard_by_route and route != peer.route:
            # a new route is confirmed at once
            peer.sent_by_route[route] = self._maintenance_s = 0.0
        peer.heard_s = now_s
        peer.heard_by_route[route] = now_s
        peer.has_answered = True
        if kind == HELLO:
            address, _, packet = packet.partition(b"\0")
            if match := ADDRESS.fullmatch(address.decode(errors="replace")):
                self._addresses[peer.stream.peer] = match[0]
        if (
            packet
            and (message := peer.stream.receive(packet, frames[1:], now_s, has_room)) is not None
        ):
            self._deliver(message)

    def _find_peer(self, route: bytes, source: zmq.Socket) -> _Peer | None:
        peers = (peer for peer in self._peers.values() if route in peer.heard_by_route)
        return next(
            (
                p
                for p in peers
                if route != _OUTGOING or (p.connection and p.connection.socket is source)
            ),
            None,
        )

    def _is_probe_due(self, peer: _Peer, route: bytes, now_s: float) -> bool:
        interval_s = (
            PROBE_AFTER_S if self._authenticator.has_disconnected else self._keepalive_s(peer)
        )
        sent_s = peer.sent_by_route.get(route, 0.0)
        return not sent_s or now_s - max(sent_s, peer.heard_by_route.get(route, 0.0)) > interval_s

    def _send_packets(self, now_s: float) -> None:
        if now_s >= self._maintenance_s:
            self._maintenance_s = now_s + TICK_MS / 1000
            self._maintain_routes(now_s)
        is_receiving = any(
            now_s - peer.stream.received_s < self._keepalive_s(peer)
            for peer in self._peers.values()
        )
        for peer in (peer for peer in self._peers.values() if peer.route):
            is_probe = self._is_probe_due(peer, peer.route, now_s)
            for header, content in peer.stream.packets(now_s, is_receiving, is_probe):
                self._transmit(
                    peer, peer.route, HELLO if is_probe else DATA, header, content, now_s
                )

    def _maintain_routes(self, now_s: float) -> None:
        """Connects to the peers, chooses the route to each, and tests the other direct connections if necessary."""
        has_relay = self._relay is not None and self._relay.wait_connected()
        for name, peer in list(self._peers.items()):
            if now_s - peer.heard_s > FORGET_S:
                self._forget(name, peer)
                continue
            dial_s = peer.dial_s + DIAL_ROUND_TRIPS * (
                peer.stream.window.round_trips.max or ASSUMED_ROUND_TRIP_S
            )
            is_due = peer.route in (b"", _RELAY) and now_s > dial_s
            if is_due and peer.connection is None and self._addresses.get(name):
                peer.connection = ClientConnection(
                    self._context, self._addresses[name], self._secret, MAX_CHUNK_BYTES
                )
                self._poller.register(peer.connection.socket, zmq.POLLIN)
            if not has_relay:
                peer.heard_by_route.pop(_RELAY, None)
            if not (
                is_connected := peer.connection is not None and peer.connection.wait_connected()
            ):
                peer.heard_by_route.pop(_OUTGOING, None)
            is_settled = (
                self._select_route(peer, has_relay, now_s)
                and not self._authenticator.has_disconnected
            )
            for route in {*peer.heard_by_route, *[_OUTGOING] * is_connected} - {_RELAY, peer.route}:
                if not (is_settled and peer.sent_by_route.get(route)) and self._is_probe_due(
                    peer, route, now_s
                ):
                    self._transmit(peer, route, HELLO, b"", b"", now_s)
        if not has_relay:
            self._relay_sent_s = 0.0
        elif now_s - self._relay_sent_s > self.max_keepalive_s:
            # registers the name, and is a sign of life
            self._transmit(
                _Peer(MessageStream(NO_NAME.hex()), now_s), _RELAY, HELLO, b"", b"", now_s
            )

    def _select_route(self, peer: _Peer, has_relay: bool, now_s: float) -> bool:
        """Chooses a direct connection that works, or else the relay.

        Returns whether there is such a connection.
        """
        direct = {
            route: heard_s for route, heard_s in peer.heard_by_route.items() if route != _RELAY
        }
        since_s = now_s - self._keepalive_s(peer) - STALE_S - 3 * peer.stream.window.round_trips.max
        # The larger name follows the other, so that TCP's acknowledgements can travel with data.
        stays = direct.get(peer.route, 0.0) > since_s and self.contact.name < peer.stream.peer
        route = peer.route if stays else max(direct, key=direct.__getitem__, default=b"")
        is_working = direct.get(route, 0.0) > since_s
        route = _RELAY if has_relay and not is_working else route
        if route != peer.route:
            peer.route = route
            peer.stream.window.change_path(
                MAX_RELAYED_WINDOW_BYTES if route == _RELAY else MAX_WINDOW_BYTES
            )
            peer.sent_by_route[route] = 0.0  # the next packet shows the peer what it has missed
        return is_working

    def _transmit(
        self, peer: _Peer, route: bytes, kind: bytes, header: bytes, content: bytes, now_s: float
    ) -> None:
        """Hands a packet to ZeroMQ without blocking.

        If that drops it, the peer asks for it again.
        """
        size = MAX_FRAME_BYTES if route == _RELAY else MAX_CHUNK_BYTES
        view = memoryview(content)
        if kind == HELLO:
            peer.sent_by_route[route], header = (
                now_s,
                self.contact.address.encode() + b"\0" + header,
            )
        if kind == HELLO or route == _RELAY:  # otherwise the connection identifies the sender
            kind = ENVELOPE.pack(
                kind, bytes.fromhex(self.contact.name), bytes.fromhex(peer.stream.peer)
            )
        joined = len(view) if len(view) <= MAX_JOINED_BYTES else 0
        frames = [
            kind + header + view[:joined],
            *(view[at : at + size] for at in range(joined, len(view), size)),
        ]
        self._relay_sent_s = now_s if route == _RELAY else self._relay_sent_s
        if connection := {_RELAY: self._relay, _OUTGOING: peer.connection}.get(route):
            with contextlib.suppress(zmq.Again):
                connection.socket.send_multipart(frames, zmq.NOBLOCK, copy=False)
        elif not send_routed(self._listener, [route, *frames]):
            peer.heard_by_route.pop(route, None)

    def _forget(self, name: str, peer: _Peer) -> None:
        del self._peers[name]
        self._addresses.pop(name, None)
        if peer.connection is not None:
            self._poller.unregister(peer.connection.socket)
            peer.connection.socket.close()


def _max_unread_bytes() -> int:
    """Returns how much memory unread messages may take.

    It is much, because one may hold a whole model.
    """
    if not hasattr(os, "sysconf"):
        return DEFAULT_MEMORY_BYTES // 2
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2
