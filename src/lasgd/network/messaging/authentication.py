"""Admits only clients that know the run's secret, and limits connection floods.

An unauthenticated client holds a file descriptor until its handshake times out, so a flood could
exhaust the descriptors that a rank needs for checkpoints. New connections from an address are
therefore dropped while it has too many pending handshakes. If several addresses flood at once, the
oldest handshakes of the busiest address are closed, so that a machine with the secret can always
join.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import math
import secrets
import socket
import threading
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import zmq
from zmq.utils import z85
from zmq.utils.monitor import parse_monitor_message

from lasgd.network.messaging import sockets
from lasgd.network.messaging.secret import Secret
from lasgd.system import host, tcp

HANDSHAKE_TIMEOUT_S = 40.0
"""A handshake takes five round trips, each of which can take seconds on a saturated link."""
DEAD_CONNECTION_S = 20.0
"""A connection is closed after this long without an answer, for example because a host's address
has changed."""
MAX_PENDING_PER_SOURCE = 64
"""Number of pending handshakes from one IP address at which new connections from that address are
dropped."""
MAX_PENDING_HANDSHAKES = 256
"""Number of pending handshakes from all addresses above which the oldest ones are closed."""
POLL_INTERVAL_S = 0.5
RECENT_DISCONNECT_S = 1.5
"""How long all connections are probed after a disconnect, to find out which connection has
closed."""
CURVE_BYTES = 64
"""An upper bound on the bytes that CURVE encryption adds to a ZeroMQ frame."""


class _Handshake(NamedTuple):
    source: str
    port: int
    accepted_s: float


class _HandshakeLimiter:
    """Counts pending handshakes by source address, and blocks the sources that have too many."""

    def __init__(self) -> None:
        # by the monitor socket that reports their events
        self.listeners: dict[zmq.Socket, socket.socket] = {}
        self._pending: dict[int, _Handshake] = {}  # by file descriptor, the oldest first
        self._blocked: set[str] = set()
        self.disconnected_s = -math.inf

    def update(self, authenticated_source: str | None) -> None:
        """Updates the blocked addresses.

        `authenticated_source` is the address of a client that has just authenticated, if any.
        """
        for monitor in self.listeners:
            while monitor.poll(0):
                self._record_event(parse_monitor_message(monitor.recv_multipart()))
        self._remove_finished(authenticated_source)
        counts = Counter(handshake.source for handshake in self._pending.values())
        while len(self._pending) > MAX_PENDING_HANDSHAKES:
            [(busiest, _)] = counts.most_common(1)
            counts[busiest] -= 1
            self._close_oldest(busiest)
        blocked = {source for source, count in counts.items() if count >= MAX_PENDING_PER_SOURCE}
        changed = blocked ^ self._blocked
        self._blocked = blocked
        for source, listener in itertools.product(changed, self.listeners.values()):
            tcp.block_connections(listener, source, source in blocked)

    def _record_event(self, event: Mapping[str, Any]) -> None:
        """Records that a connection has been accepted or closed."""
        descriptor = int(event["value"])
        self._pending.pop(descriptor, None)
        if event["event"] != zmq.EVENT_ACCEPTED:
            self.disconnected_s = time.perf_counter()
            return
        # The connection may be closed by now, and its descriptor may have been reused.
        with contextlib.suppress(OSError), tcp.borrow(descriptor) as connection:
            if connection.family in (socket.AF_INET, socket.AF_INET6):
                source, port = connection.getpeername()[:2]
                self._pending[descriptor] = _Handshake(source, port, time.perf_counter())

    def _remove_finished(self, authenticated_source: str | None) -> None:
        """Forgets the handshake that has just succeeded, and those that have timed out."""
        # ZeroMQ reports the address of an authenticated client, but not its descriptor. The newest
        # connection from that address is assumed. If that is wrong, the entry left behind expires.
        for descriptor, (source, _, accepted_s) in reversed(list(self._pending.items())):
            if source == authenticated_source:
                del self._pending[descriptor]
                authenticated_source = None
            elif time.perf_counter() - accepted_s > HANDSHAKE_TIMEOUT_S + 1:
                del self._pending[descriptor]

    def _close_oldest(self, source: str) -> None:
        descriptor = next(key for key, each in self._pending.items() if each.source == source)
        port = self._pending.pop(descriptor).port
        with contextlib.suppress(OSError), tcp.borrow(descriptor) as connection:
            if connection.getpeername()[:2] == (source, port):  # or the descriptor was reused
                connection.shutdown(socket.SHUT_RDWR)  # ZeroMQ then closes it


class CurveAuthenticator:
    """Authenticates the clients of a ZeroMQ context's listening sockets.

    The authenticator runs on a thread that ends with the context.
    """

    def __init__(self, context: zmq.Context, secret: Secret):
        self._secret = secret
        # receives authentication requests: https://rfc.zeromq.org/spec/27
        self._zap = context.socket(zmq.REP)
        self._zap.setsockopt(zmq.LINGER, 0)
        self._zap.bind("inproc://zeromq.zap.01")
        self._limiter = _HandshakeLimiter()
        self._thread = threading.Thread(target=self._run, name="lasgd-authenticator", daemon=True)

    @property
    def has_disconnected(self) -> bool:
        """Whether an accepted connection has been closed recently. Thread-safe."""
        return time.perf_counter() - self._limiter.disconnected_s < RECENT_DISCONNECT_S

    def bind(self, server: zmq.Socket, listener: socket.socket, max_frame_bytes: int) -> None:
        """Binds the ROUTER socket `server` with authentication required.

        Takes ownership of the TCP `listener`.
        """
        configure_socket(server, max_frame_bytes)
        for option, value in (
            (zmq.ROUTER_MANDATORY, 1),  # sending to a closed connection raises an error
            (zmq.ROUTER_HANDOVER, 1),  # a client with a name of its own replaces its old connection
            (zmq.HEARTBEAT_IVL, 120_000),  # only clients need to notice a dead connection soon
            (zmq.CURVE_SERVER, 1),
            (zmq.CURVE_SECRETKEY, self._secret.server_keys.private),
            (zmq.CURVE_PUBLICKEY, self._secret.server_keys.public),
            (zmq.ZAP_DOMAIN, b"lasgd"),
            (zmq.ZAP_ENFORCE_DOMAIN, 1),  # rejects all clients if no authenticator is running
            (zmq.USE_FD, listener.fileno()),
        ):
            server.setsockopt(option, value)
        monitor = server.get_monitor_socket(zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED)
        self._limiter.listeners[monitor] = listener.dup()
        server.bind(f"tcp://{sockets.format_address(*listener.getsockname()[:2])}")
        listener.detach()  # ZeroMQ closes it

    def start(self) -> None:
        """Starts the authentication thread. Call it after binding all sockets."""
        self._thread.start()

    def _run(self) -> None:
        log_once = functools.cache(logging.getLogger("lasgd").exception)
        while True:
            try:
                ready, _, _ = zmq.select(
                    [self._zap, *self._limiter.listeners], [], [], POLL_INTERVAL_S
                )
                source = None
                if self._zap in ready:
                    source = self._authenticate()
                self._limiter.update(source)
            except zmq.ContextTerminated:
                break
            except Exception:
                # without this thread no rank can connect, and terminating the context hangs
                log_once("the authentication thread continues after an error")
                time.sleep(0.01)  # a persistent error must not become a busy loop
        self._close_sockets()

    def _close_sockets(self) -> None:
        self._zap.close(0)
        for monitor, listener in self._limiter.listeners.items():
            # first, because closing the last ZeroMQ socket lets the server report that it is closed
            listener.close()
            monitor.close(0)

    def _authenticate(self) -> str | None:
        """Handles one authentication request.

        Returns the client's IP address if its key is valid, otherwise None.
        """
        request = self._zap.recv_multipart(zmq.NOBLOCK)
        version, request_id, _domain, source, *_, mechanism, key = request
        expected_key = z85.decode(self._secret.client_keys.public)
        if mechanism == b"CURVE" and secrets.compare_digest(key, expected_key):
            self._zap.send_multipart([version, request_id, b"200", b"OK", b"", b""])
            return source.decode()
        self._zap.send_multipart(
            [version, request_id, b"400", b"not the key of this run", b"", b""]
        )
        return None


def send_routed(server: zmq.Socket, frames: Sequence[Any]) -> bool:
    """Sends a message over the connection `frames[0]`, unless its queue is full.

    Returns False if the connection is closed.
    """
    try:
        # The frames are copied. pyzmq sets up zero-copy sending on first use, and if two threads
        # do that at once, all later zero-copy sends of the process can block forever.
        server.send_multipart(frames, zmq.NOBLOCK)
    except zmq.ZMQError as error:
        if error.errno not in (zmq.EAGAIN, zmq.EHOSTUNREACH):
            raise
        return error.errno == zmq.EAGAIN
    return True


def configure_socket(endpoint: zmq.Socket, max_frame_bytes: int) -> None:
    """Sets the timeouts of a ZeroMQ socket, and the size of the largest frame that it accepts."""
    for option, value in (
        (zmq.LINGER, 0),
        (zmq.IPV6, 1),
        (zmq.MAXMSGSIZE, max_frame_bytes + CURVE_BYTES),
        (zmq.HANDSHAKE_IVL, int(1000 * HANDSHAKE_TIMEOUT_S)),
        # for proxies, which acknowledge data themselves
        (zmq.HEARTBEAT_IVL, int(1000 * DEAD_CONNECTION_S)),
        (zmq.HEARTBEAT_TIMEOUT, int(1000 * DEAD_CONNECTION_S)),
    ):
        endpoint.setsockopt(option, value)
    if host.NEEDS_TCP_RETRANSMISSION_LIMIT:
        endpoint.setsockopt(zmq.TCP_MAXRT, int(1000 * DEAD_CONNECTION_S))


def configure_client(client: zmq.Socket, secret: Secret) -> None:
    """Enables encryption and mutual authentication with `secret` on a ZeroMQ socket.

    Call it before connecting.
    """
    client.setsockopt(zmq.CURVE_SERVERKEY, secret.server_keys.public)
    client.setsockopt(zmq.CURVE_PUBLICKEY, secret.client_keys.public)
    client.setsockopt(zmq.CURVE_SECRETKEY, secret.client_keys.private)
