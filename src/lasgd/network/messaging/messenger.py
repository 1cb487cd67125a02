"""Encrypted messages between the processes of a run, which need only outgoing TCP connections.

Each process connects to the relay and to its peers, and accepts their connections. Packets for a
peer take a direct connection in either direction while one works, and otherwise the relay. ZeroMQ
provides the connections and their encryption (CURVE). See
docs/explanation/network.md#the-encrypted-transport.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import psutil
import zmq

from lasgd.errors import ConfigurationError
from lasgd.network.messaging import interfaces, sockets
from lasgd.network.messaging.authentication import (
    DEAD_CONNECTION_S,
    CurveAuthenticator,
    send_routed,
)
from lasgd.network.messaging.connection import ClientConnection
from lasgd.network.messaging.interfaces import machine_id
from lasgd.network.messaging.message_stream import (
    MAX_CHUNK_BYTES,
    Message,
    MessageStream,
    OutgoingMessage,
    Priority,
)
from lasgd.network.messaging.protocol import ADDRESS, Label, OptionalAddress, RandomId
from lasgd.network.messaging.relay import (
    DATA,
    ECHO,
    ENVELOPE,
    HELLO,
    NO_NAME,
    PROBE_AFTER_S,
    UNREACHABLE,
)
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_server import MAX_FRAME_BYTES

KEEPALIVE_S = 1.0
"""A peer that is silent for this long is asked for a reply."""
THIN_BYTES_PER_S = 100e3
MAX_KEEPALIVE_S = 6.0
"""The longest keepalive interval. On a link that is slower than `THIN_BYTES_PER_S`, the interval
grows in inverse proportion to the rate."""
EXIT_KEEPALIVES = 4
"""Connections that close within this many keepalive intervals of a packet show an exit."""
OUTAGE_S = 0.75 * DEAD_CONNECTION_S
"""After this much silence, connections may close although the peer is alive."""
RECOVERY_S = DEAD_CONNECTION_S
"""The time in which a peer replaces its connections after an outage. Until then, a delayed packet
may arrive just before its connection closes, as it does at an exit."""
STALE_S = 1.5
"""A direct connection is avoided if the reply to a keepalive takes this long, plus three round
trips."""
MAX_JOINED_BYTES = 2**14
"""Content up to this size is copied into the frame of its header, because each frame costs about 40
bytes."""
FORGET_S = 600.0
"""The queues of a peer are discarded after it has been silent for this long."""
TICK_MS = 50
IDLE_TICK_MS = 250
MAX_PACKETS_PER_POLL = 256
"""Limits the reads from one socket, so that a fast sender cannot delay the acknowledgements."""
MAX_CLOSED_CHANNELS = 256
MAX_PEERS = 512
"""With this many peers, a messenger ignores names that it has not been given, because each name may
cost a socket."""

# A route is the relay, this process's connection to the peer, or ZeroMQ's ID of a connection that
# this process has accepted.
_RELAY = b"relay"
_OUTGOING = b"outgoing"


class Contact(NamedTuple):
    """What other processes need to reach a messenger."""

    name: RandomId
    address: OptionalAddress = ""
    """The `host:port` for direct connections, which may be unreachable."""
    host: Label = ""
    """The messenger's `machine_id`, which is equal for processes that share a loopback
    interface."""
    gloo_build: Label = ""
    """The `gloo_build` of the messenger's process. Processes that use Gloo need equal builds."""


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
    """How long the peer may be silent before it is asked for a reply. The interval is longer on
    slow links."""
    has_exited: bool = False
    """Whether the connections have closed soon after the peer's last packet. Those of a frozen or
    unreachable process close much later."""


@dataclass
class _Peer:
    """A messenger's record of one other process."""

    stream: MessageStream
    heard_s: float  # when its latest packet arrived, over any route
    has_answered: bool = False
    has_exited: bool = False
    recovered_s: float = -math.inf  # when it will have reconnected after the latest outage
    connection: ClientConnection | None = None
    route: bytes = b""  # the route in use, if any
    heard_by_route: dict[bytes, float] = field(default_factory=dict)  # only routes that are open
    sent_by_route: dict[bytes, float] = field(default_factory=dict)  # the time of the latest HELLO


class Messenger:
    """Sends reliable, congestion-controlled messages to other processes by name.

    A message is addressed by a `channel`, which can be closed, and a `key`. All methods are
    thread-safe. ZeroMQ's sockets are not, so only a background thread uses them: other threads put
    messages into queues and wake it.
    """

    def __init__(
        self,
        secret: Secret,
        host: str,
        relay: str | None = None,
        port: int = 0,
        announced: str = "",
        gloo_build: str = "",
    ):
        """Listens on `host` and `port`, and connects to the store server at `relay`.

        `announced` is the `host:port` at which peers reach the listening socket, if a port mapping
        changes it. `gloo_build` becomes part of the `contact`. Raises ConfigurationError.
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
        self.host: str = listener.getsockname()[0]
        """The IP address on which this messenger listens."""
        machine = machine_id(self.host)
        self.contact = Contact(os.urandom(8).hex(), address, machine, gloo_build)
        self._secret = secret
        self._context = zmq.Context(io_threads=1)
        self._listener = self._context.socket(zmq.ROUTER)
        self.max_keepalive_s = KEEPALIVE_S if interfaces.is_loopback(host) else MAX_KEEPALIVE_S
        self.forgets_peers = True
        """Whether FORGET_S applies, and `Peers` gives up a peer whose connections have timed out.
        A fixed group of ranks cannot replace a peer, so it must outlast any outage."""
        self.max_relayed_bytes_per_s = math.inf
        """The maximum rate of sending to each peer through the relay. The kernel cannot limit this
        rate, because all relayed packets share one connection."""
        self._authenticator = CurveAuthenticator(self._context, secret)
        self._authenticator.bind(self._listener, listener, MAX_CHUNK_BYTES)
        self._authenticator.start()
        self._relay_address = relay
        # The relay replaces an announced address that may be somebody else's. Without a relay, or
        # on an interface that the user has chosen for the ranks, announced addresses are trusted.
        self._trusts_contacts = not relay or bool(interfaces.configured_interface())
        self._relay: ClientConnection | None = None
        if relay:
            self._relay = ClientConnection(self._context, relay, secret, MAX_FRAME_BYTES)
        self._changed = threading.Condition()  # guards everything below
        self._peers: dict[str, _Peer] = {}
        self._forgotten: deque[str] = deque(maxlen=MAX_PEERS)
        self._addresses: dict[str, str] = {}
        self._inbox: dict[tuple[str, str], deque[Message]] = {}
        self._inbox_bytes = 0
        self._max_unread_bytes = _max_unread_bytes()
        self._closed_channels: deque[str] = deque(maxlen=MAX_CLOSED_CHANNELS)
        self._is_closed = self._is_awake = False
        self._sent_s = self._relay_sent_s = self._maintenance_s = 0.0
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._thread = threading.Thread(target=self._run, name="lasgd-messenger", daemon=True)
        self._thread.start()

    def add(self, contact: Contact) -> None:
        """Begins to connect to another messenger.

        With a relay this call is optional, because a name is enough.
        """
        with self._changed:
            if self._trusts_contacts:
                self._addresses[contact.name] = contact.address
            if contact.name != self.contact.name:
                self._peer(contact.name)
                self._wake()

    def answer_echoes(self) -> None:
        """Lets the relay see that this process is alive while another thread holds the GIL."""
        assert self._relay_address
        route = ECHO + bytes.fromhex(self.contact.name)
        arguments = self._context, self._relay_address, self._secret, MAX_FRAME_BYTES, route
        echo = ClientConnection(*arguments).socket

        def answer() -> None:
            # This call releases the GIL, and returns only when the messenger is closed.
            with echo, contextlib.suppress(zmq.ZMQError):
                zmq.proxy(echo, echo)

        threading.Thread(target=answer, name="lasgd-echo", daemon=True).start()

    def send(
        self, name: str, channel: str, key: str, data: Any, priority: Priority = Priority.NORMAL
    ) -> threading.Event:
        """Queues the byte buffer `data` without blocking.

        The buffer must not change until the returned event is set.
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
        """Returns the oldest message with this `channel` and `key` from `source` (None: any).

        Returns None after the timeout or after `close`.
        """

        def find() -> Message | None:
            for message in self._inbox.get((channel, key), ()):
                if source in (None, message.source):
                    return message
            return None

        with self._changed:
            self._changed.wait_for(lambda: self._is_closed or find(), timeout_s)
            message = find()
            if message is not None:
                self._remove_from_inbox(message)
            return message

    def wait_source(
        self, channel: str, key: str, timeout_s: float, accepts: Callable[[str], bool]
    ) -> str:
        """Returns the accepted sender of the oldest such message, or "" after the timeout.

        The message stays in the inbox.
        """

        def find() -> str:
            sources = (message.source for message in self._inbox.get((channel, key), ()))
            return next(filter(accepts, sources), "")

        with self._changed:
            return self._changed.wait_for(find, timeout_s)

    def _remove_from_inbox(self, message: Message) -> None:
        queue = self._inbox[message.channel, message.key]
        queue.remove(message)
        self._inbox_bytes -= message.memory_bytes
        if not queue:
            del self._inbox[message.channel, message.key]

    def close_channel(self, channel: str) -> None:
        """Discards the unsent and unread messages of `channel`, and those that arrive later."""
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
        """Slows down the messages to `name`, so that they delay other traffic by about `max_s`."""
        with self._changed:
            self._peer(name).stream.window.limit_queueing(max_s)

    def link(self, name: str) -> LinkStatus:
        """Returns the state of the link to the messenger `name`."""
        with self._changed:
            peer = self._peers.get(name)
            if peer is None and name in self._forgotten:
                # A collective that waits for this peer must still fail.
                return LinkStatus(silent_s=FORGET_S, is_closed=True, stalled_s=FORGET_S)
            if peer is None:
                return LinkStatus()
            now_s = time.perf_counter()
            if peer.route not in peer.heard_by_route:
                route = "none"
            elif peer.route == _RELAY:
                route = "relay"
            else:
                route = "direct"
            is_recovering = now_s < peer.recovered_s
            return LinkStatus(
                route=route,
                round_trip_s=peer.stream.window.round_trip_s,
                bytes_per_s=peer.stream.bytes_per_s,
                silent_s=now_s - peer.heard_s,
                is_closed=peer.has_answered and not peer.heard_by_route,
                stalled_s=now_s - peer.stream.progress_s,
                max_round_trip_s=peer.stream.max_round_trip_s,
                keepalive_s=self._keepalive_s(peer),
                has_exited=peer.has_exited and not peer.heard_by_route and not is_recovering,
            )

    def close(self, flush: bool = True) -> None:
        """Closes all connections.

        With `flush`, first waits until the responsive peers have received the queued messages.
        """
        with self._changed:
            for peer in self._peers.values():
                peer.stream.flush()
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
            self._peers[name] = _Peer(MessageStream(name), time.perf_counter())
            self._maintenance_s = 0.0  # choose its route at once
        return self._peers[name]

    def _keepalive_s(self, peer: _Peer) -> float:
        # Short messages may pass a rate limit in a burst, but rarely in both directions.
        rate = peer.stream.min_bytes_per_s or 1.0  # a link counts as slow until it is measured
        return min(self.max_keepalive_s, KEEPALIVE_S * max(1.0, THIN_BYTES_PER_S / rate))

    def _is_flushing(self, peer: _Peer) -> bool:
        """Returns whether `peer` has data to acknowledge, and is still likely to do so."""
        limit_s = self._keepalive_s(peer) + STALE_S + 5 * peer.stream.max_round_trip_s
        is_open = bool(peer.heard_by_route) or not peer.has_answered
        return is_open and not peer.stream.is_idle and time.perf_counter() - peer.heard_s < limit_s

    def _wake(self) -> None:
        # At most one byte is ever unread, so this cannot block while the lock is held.
        if not self._is_awake:
            self._is_awake = True
            self._wakeup_writer.send(b"w")

    def _deliver(self, message: Message) -> None:
        if not self._is_closed and message.channel not in self._closed_channels:
            self._inbox.setdefault((message.channel, message.key), deque()).append(message)
            self._inbox_bytes += message.memory_bytes
            self._changed.notify_all()

    # Called on the background thread

    def _run(self) -> None:
        self._poller = zmq.Poller()
        log_once = functools.cache(logging.getLogger("lasgd").exception)
        self._poller.register(self._wakeup_reader, zmq.POLLIN)
        self._poller.register(self._listener, zmq.POLLIN)
        if self._relay:
            self._poller.register(self._relay.socket, zmq.POLLIN)
        while not self._is_closed:
            ready = dict(self._poller.poll(self._poll_timeout_ms()))
            try:
                with self._changed:
                    if ready.pop(self._wakeup_reader.fileno(), None) and not self._is_closed:
                        self._wakeup_reader.recv(1)
                        self._is_awake = False
                    for source in ready:
                        self._receive_packets(source)
                    self._send_packets(time.perf_counter())
            except Exception:  # without this thread, the process could not communicate
                log_once("the messenger's thread continues after an error")

        for source, _ in self._poller.sockets:
            source.close()
        with self._changed:
            self._wakeup_writer.close()
        self._context.term()

    def _poll_timeout_ms(self) -> int:
        timeout_ms = IDLE_TICK_MS
        # This reads a copy of the peers without the lock. It only chooses the poll interval.
        for peer in list(self._peers.values()):
            stream = peer.stream
            # Data that only awaits its acknowledgement needs no timer.
            if any(stream.queues) or not peer.has_answered:
                timeout_ms = min(timeout_ms, TICK_MS)
            if any(stream.queues) and stream.paused_until_s > self._sent_s:
                pause_s = stream.paused_until_s - self._sent_s
                timeout_ms = min(timeout_ms, math.ceil(1000 * pause_s))
        return timeout_ms

    def _receive_packets(self, source: zmq.Socket) -> None:
        incomplete_bytes = sum(peer.stream.incomplete_bytes for peer in self._peers.values())
        has_room = self._inbox_bytes + incomplete_bytes < self._max_unread_bytes
        for _ in range(MAX_PACKETS_PER_POLL):
            if not int(source.get(zmq.EVENTS)) & zmq.POLLIN:
                return
            frames = [frame.buffer for frame in source.recv_multipart(zmq.NOBLOCK, copy=False)]
            if source is self._listener:
                route = bytes(frames.pop(0))  # a ROUTER socket prepends the connection's ID
            elif self._relay and source is self._relay.socket:
                route = _RELAY
            else:
                route = _OUTGOING
            self._receive_packet(source, route, frames, has_room)

    def _receive_packet(
        self, source: zmq.Socket, route: bytes, frames: list[Any], has_room: bool
    ) -> None:
        """Processes one packet, or drops it if it is malformed or not for this process."""
        packet = bytes(frames[0])
        now_s = time.perf_counter()
        peer, kind, packet = self._open_envelope(source, route, packet)
        if peer is None:
            return  # a probe of the relay, a new connection, or a private address that exists twice
        if kind == UNREACHABLE:
            peer.heard_by_route.pop(_RELAY, None)
            return
        if route not in peer.heard_by_route and route != peer.route:
            # Confirm a new route at once, so that the peer can use it too.
            peer.sent_by_route[route] = 0.0
            self._maintenance_s = 0.0
        if peer.has_answered and now_s - peer.heard_s > OUTAGE_S:
            peer.recovered_s = now_s + RECOVERY_S
        peer.heard_s = now_s
        peer.heard_by_route[route] = now_s
        peer.has_answered = True
        if kind == HELLO:
            address, _, packet = packet.partition(b"\0")
            match = ADDRESS.fullmatch(address.decode(errors="replace"))
            if match and route == _RELAY:
                self._addresses.setdefault(peer.stream.peer, match[0])
        if packet:
            message = peer.stream.receive(packet, frames[1:], now_s, has_room)
            if message is not None:
                self._deliver(message)

    def _open_envelope(
        self, source: zmq.Socket, route: bytes, packet: bytes
    ) -> tuple[_Peer | None, bytes, bytes]:
        """Returns a packet's sender, kind and remainder.

        The sender is None for a packet to drop.
        """
        if route != _RELAY and packet.startswith(DATA):
            # It carries no names, because an earlier HELLO has identified the connection.
            return self._find_peer(route, source), DATA, packet[len(DATA) :]
        kind, sender, destination = ENVELOPE.unpack_from(packet.ljust(ENVELOPE.size))
        is_admitted = sender.hex() in self._peers or len(self._peers) < MAX_PEERS
        peer = None
        if is_admitted and destination.hex() == self.contact.name:
            peer = self._peer(sender.hex())
        return peer, kind, packet[ENVELOPE.size :]

    def _find_peer(self, route: bytes, source: zmq.Socket) -> _Peer | None:
        """Returns the peer at the other end of a direct connection, if it is known."""
        for peer in self._peers.values():
            if route not in peer.heard_by_route:
                continue
            # All outgoing connections have the same route, and differ in their sockets.
            if route != _OUTGOING or (peer.connection and peer.connection.socket is source):
                return peer
        return None

    def _is_probe_due(self, peer: _Peer, route: bytes, now_s: float) -> bool:
        """Returns whether to send a HELLO over `route`, because the route is new or silent."""
        if self._authenticator.has_disconnected:
            # ZeroMQ does not report which connection has closed, but sending over it fails.
            interval_s = PROBE_AFTER_S
        else:
            interval_s = self._keepalive_s(peer)
        sent_s = peer.sent_by_route.get(route, 0.0)
        heard_s = peer.heard_by_route.get(route, 0.0)
        return not sent_s or now_s - max(sent_s, heard_s) > interval_s

    def _send_packets(self, now_s: float) -> None:
        self._sent_s = now_s
        if now_s >= self._maintenance_s:
            self._maintain_routes(now_s)
            is_settled = all(peer.route in peer.heard_by_route for peer in self._peers.values())
            tick_ms = IDLE_TICK_MS if self._peers and is_settled else TICK_MS
            self._maintenance_s = now_s + tick_ms / 1000
        is_receiving = any(
            now_s - peer.stream.received_s < self._keepalive_s(peer)
            for peer in self._peers.values()
        )
        for peer in self._peers.values():
            if not peer.route:
                continue
            is_probe = self._is_probe_due(peer, peer.route, now_s)
            kind = HELLO if is_probe else DATA
            for header, content in peer.stream.packets(now_s, is_receiving, is_probe):
                self._transmit(peer, peer.route, kind, header, content, now_s)

    def _maintain_routes(self, now_s: float) -> None:
        """Connects to the peers, chooses the route to each, and tests the unused connections."""
        has_relay = self._relay is not None and self._relay.wait_connected()
        for name, peer in list(self._peers.items()):
            if self.forgets_peers and now_s - peer.heard_s > FORGET_S:
                self._forget(name, peer)
            else:
                self._dial(name, peer)
                self._maintain_peer_routes(peer, has_relay, now_s)
                exit_window_s = min(EXIT_KEEPALIVES * self._keepalive_s(peer), OUTAGE_S)
                if now_s - peer.heard_s < exit_window_s:
                    peer.has_exited = peer.has_answered and not peer.heard_by_route
        if not has_relay:
            self._relay_sent_s = 0.0  # register again as soon as the relay is back
        elif now_s - self._relay_sent_s > self.max_keepalive_s:
            # A packet to nobody registers this name with the relay, and is a sign of life.
            nobody = _Peer(MessageStream(NO_NAME.hex()), now_s)
            self._transmit(nobody, _RELAY, HELLO, b"", b"", now_s)

    def _dial(self, name: str, peer: _Peer) -> None:
        """Opens a direct connection to a peer, unless there is one in either direction."""
        address = self._addresses.get(name)
        if address and peer.connection is None and peer.route in (b"", _RELAY):
            peer.connection = ClientConnection(
                self._context, address, self._secret, MAX_CHUNK_BYTES
            )
            self._poller.register(peer.connection.socket, zmq.POLLIN)

    def _maintain_peer_routes(self, peer: _Peer, has_relay: bool, now_s: float) -> None:
        """Forgets the closed routes to `peer`, chooses an open route, and probes the rest."""
        if not has_relay:
            peer.heard_by_route.pop(_RELAY, None)
        is_connected = peer.connection is not None and peer.connection.wait_connected()
        if not is_connected:
            peer.heard_by_route.pop(_OUTGOING, None)
        is_direct = self._select_route(peer, has_relay, now_s)

        open_routes = set(peer.heard_by_route)
        if is_connected:
            open_routes.add(_OUTGOING)
        # While a direct connection works, other routes get only one HELLO, to save traffic.
        is_settled = is_direct and not self._authenticator.has_disconnected
        for route in open_routes - {_RELAY, peer.route}:
            if is_settled and peer.sent_by_route.get(route):
                continue
            if self._is_probe_due(peer, route, now_s):
                self._transmit(peer, route, HELLO, b"", b"", now_s)

    def _select_route(self, peer: _Peer, has_relay: bool, now_s: float) -> bool:
        """Chooses a direct connection that works, or else the relay.

        Returns whether a direct connection works.
        """
        direct = {
            route: heard_s for route, heard_s in peer.heard_by_route.items() if route != _RELAY
        }
        since_s = now_s - self._keepalive_s(peer) - STALE_S - 3 * peer.stream.max_round_trip_s
        # The process with the smaller name keeps a working connection, and the other follows it to
        # where it was heard last. On a shared connection, TCP's ACKs can travel with data.
        if direct.get(peer.route, 0.0) > since_s and self.contact.name < peer.stream.peer:
            route = peer.route
        else:
            route = max(direct, key=direct.__getitem__, default=b"")
        is_working = direct.get(route, 0.0) > since_s
        if has_relay and not is_working:
            route = _RELAY
        peer.stream.max_bytes_per_s = self.max_relayed_bytes_per_s if route == _RELAY else math.inf
        if route != peer.route:
            peer.route = route
            peer.stream.window.change_path()
            peer.sent_by_route[route] = 0.0  # the next packet shows the peer what it has missed
        return is_working

    def _transmit(
        self, peer: _Peer, route: bytes, kind: bytes, header: bytes, content: bytes, now_s: float
    ) -> None:
        """Hands a packet to ZeroMQ without blocking.

        If ZeroMQ drops the packet, the peer asks for it again.
        """
        if kind == HELLO:
            peer.sent_by_route[route] = now_s
            header = self.contact.address.encode() + b"\0" + header
        if kind == HELLO or route == _RELAY:
            names = (bytes.fromhex(self.contact.name), bytes.fromhex(peer.stream.peer))
            envelope = ENVELOPE.pack(kind, *names)
        else:
            envelope = kind  # the connection identifies the sender

        if route == _RELAY:
            self._relay_sent_s = now_s
            frames = _frames(envelope + header, content, MAX_FRAME_BYTES)
        else:
            frames = _frames(envelope + header, content, MAX_CHUNK_BYTES)
        connection = {_RELAY: self._relay, _OUTGOING: peer.connection}.get(route)
        if connection is not None:
            with contextlib.suppress(zmq.Again):
                # The frames are copied, for the reason given in `send_routed`.
                connection.socket.send_multipart(frames, zmq.NOBLOCK)
        elif not send_routed(self._listener, [route, *frames]):
            peer.heard_by_route.pop(route, None)  # the accepted connection has been closed

    def _forget(self, name: str, peer: _Peer) -> None:
        del self._peers[name]
        self._forgotten.append(name)
        self._addresses.pop(name, None)
        if peer.connection is not None:
            self._poller.unregister(peer.connection.socket)
            peer.connection.socket.close()


def _frames(header: bytes, content: bytes, max_frame_bytes: int) -> list[Any]:
    """Returns the ZeroMQ frames of a packet. Long content is not copied."""
    if len(content) <= MAX_JOINED_BYTES:
        return [header + content]
    view = memoryview(content)
    starts = range(0, len(view), max_frame_bytes)
    return [header, *(view[start : start + max_frame_bytes] for start in starts)]


def _max_unread_bytes() -> int:
    """Returns how much memory unread messages may take: half of the machine's memory.

    The limit is high, because a single message may hold a whole model.
    """
    return psutil.virtual_memory().total // 2
