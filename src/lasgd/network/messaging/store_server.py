"""The authenticated server that hosts the key-value store, the relay, and other services.

A request consists of a header, an operation name and arguments. A reply consists of the request ID,
a status, and the results or an error message. The reply may be sent long after the request. A
client that loses its connection resends the request with the same ID, which the server uses to
avoid executing the request twice.
"""

from __future__ import annotations

import functools
import logging
import socket
import struct
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Protocol

import zmq

from lasgd.errors import ConfigurationError
from lasgd.network.messaging import sockets
from lasgd.network.messaging.authentication import CurveAuthenticator, send_routed
from lasgd.network.messaging.key_value_service import (
    KeyValueService,
    ReplyCallback,
    RequestRejected,
)
from lasgd.network.messaging.relay import DATA, ECHO, ENVELOPE, HELLO, Relay
from lasgd.network.messaging.secret import Secret

REQUEST_HEADER = struct.Struct("<16sI")
"""The header of a request: its ID, which begins with the client's name, and its timeout in
milliseconds."""
OK = b"ok"
REJECTED = b"no"

MAX_FRAME_BYTES = 2**16
"""Maximum size of a ZeroMQ frame, and thus of the buffer that an unauthenticated client can make
ZeroMQ allocate."""
MAX_VALUE_BYTES = 2**24
"""Maximum size of one argument of a request."""
MAX_PENDING_REQUESTS = 2**16
"""Maximum number of requests that are waiting for a reply."""
MAX_CACHED_REPLIES = 2**12
MAX_CACHED_REPLY_BYTES = 2**10
"""Limits of the cache that serves resent requests: the number of replies, and the size of one
reply."""

TICK_MS = 50
"""Interval between calls of `StoreService.tick`."""


def split_frames(fields: Sequence[bytes]) -> list[bytes]:
    """Splits the fields of a message into ZeroMQ frames.

    A frame below the maximum size, even empty, ends a field.
    """
    size = MAX_FRAME_BYTES
    return [
        field[offset : offset + size]
        for field in fields
        for offset in range(0, len(field) + 1, size)
    ]


def join_frames(frames: Sequence[bytes]) -> list[bytes]:
    """Reassembles the fields of a message from the ZeroMQ frames that `split_frames` produced."""
    ends = [end for end, frame in enumerate(frames, start=1) if len(frame) < MAX_FRAME_BYTES]
    return [b"".join(frames[start:end]) for start, end in pairwise([0, *ends])]


def _is_packet(first_frame: bytes) -> bool:
    """Returns whether a message is a packet for the relay, and not a request."""
    # A request may begin with any byte, so only its length distinguishes it.
    if len(first_frame) == REQUEST_HEADER.size:
        return False
    return len(first_frame) >= ENVELOPE.size and first_frame[:1] in (DATA, HELLO, ECHO)


class StoreService(Protocol):
    """A request handler hosted by a `StoreServer`.

    A service runs on the server thread and must never block.
    """

    operations: Collection[str]
    """The names of the operations that the service handles. Several services may share an operation
    only if it is an event of the relay."""

    def handle_request(
        self, operation: str, arguments: list[bytes], reply: ReplyCallback, /
    ) -> None:
        """Handles a request.

        The service must call `reply` once, either now or later on the server thread.

        If this method raises an exception, the client receives its message instead.
        """
        ...

    def tick(self, now_s: float) -> None:
        """Performs periodic work such as expiring requests.

        Called at least every 50 ms with `time.perf_counter()`.
        """
        ...


@dataclass
class _PendingRequest:
    route: bytes
    deadline_s: float


class RequestDispatcher:
    """Passes the messages of clients to the services and the relay, and sends the replies.

    The dispatcher performs no I/O.
    """

    def __init__(
        self, services: Sequence[StoreService], send_frames: Callable[[Sequence[bytes]], bool]
    ):
        """Hosts the key-value store and `services`.

        `send_frames` returns False if the connection has closed.
        """
        self._services: list[StoreService] = [KeyValueService(), *services]
        self._handlers = {
            operation.encode(): service
            for service in self._services
            for operation in service.operations
        }
        self._send_frames = send_frames
        self._relay = Relay(send_frames, self._report)
        self._pending: dict[bytes, _PendingRequest] = {}
        # By request ID: the connection over which the reply was sent, and the reply if it is small.
        self._reply_cache: OrderedDict[bytes, tuple[bytes, list[bytes] | None]] = OrderedDict()

    def handle(self, route: bytes, *frames: bytes, source: str = "") -> None:
        """Processes one message, which has come from the IP address `source` over `route`."""
        if _is_packet(frames[0]):
            self._relay.forward(route, frames, time.perf_counter(), source)
            return
        fields = join_frames(frames)
        if len(fields) < 2 or len(fields[0]) != REQUEST_HEADER.size:
            return  # malformed: there is no request ID to reply to
        request_id, timeout_ms = REQUEST_HEADER.unpack(fields[0])
        self._relay.observe(route, request_id[:8], time.perf_counter())
        if request_id in self._pending:
            self._pending[request_id].route = route  # resent, possibly over a new connection
            return
        cached_route, cached_reply = self._reply_cache.get(request_id, (b"", None))
        if cached_route == route:
            return  # the reply is still in flight on this connection
        if cached_reply is not None:
            self._send(route, request_id, cached_reply)
            return
        if len(self._pending) >= MAX_PENDING_REQUESTS:
            self._send(
                route,
                request_id,
                [REJECTED, b"%d requests are already pending" % len(self._pending)],
            )
            return
        self._pending[request_id] = _PendingRequest(route, time.perf_counter() + timeout_ms / 1000)
        self._execute(request_id, operation=fields[1], arguments=fields[2:])

    def _execute(self, request_id: bytes, operation: bytes, arguments: list[bytes]) -> None:
        """Passes a new request to the service that handles its operation."""
        service = self._handlers.get(operation)
        if service is None:
            remedy = "Use the same lasgd on all machines, and --elastic on all or on none"
            problem = f"unknown operation {operation[:40]!r}. {remedy}"
            self._reply(request_id, [REJECTED, problem.encode()])
            return
        try:
            service.handle_request(
                operation.decode(),
                arguments,
                lambda results: self._reply(request_id, [OK, *results]),
            )
        except RequestRejected as error:
            self._reply(request_id, [REJECTED, str(error).encode()])
        except Exception as error:  # a bug in a service, of which the client should learn
            self._reply(request_id, [REJECTED, f"{type(error).__name__}: {error}".encode()[:1000]])

    def tick(self, now_s: float, has_disconnected: bool) -> None:
        """Expires requests and does the periodic work of the relay and the services."""
        for request_id, request in list(self._pending.items()):
            if request.deadline_s < now_s:
                del self._pending[request_id]
        self._relay.tick(now_s, has_disconnected)
        for service in self._services:
            service.tick(now_s)

    def _report(self, event: str, name: bytes) -> float | None:
        """Passes an event of the relay to the services that handle it, as if it were a request.

        Returns the number with which a service has answered the event "alive", or None.
        """
        answers: list[bytes] = []
        for service in self._services:
            if event in service.operations:
                service.handle_request(event, [name.hex().encode()], answers.extend)
        return float(answers[0]) if event == "alive" and answers else None

    def _reply(self, request_id: bytes, fields: list[bytes]) -> None:
        """Sends and caches the reply to a request, unless it has expired or has a reply already."""
        request = self._pending.pop(request_id, None)
        if request is None:
            return
        # Only reads have large replies, and executing those again is harmless.
        is_small = sum(map(len, fields)) <= MAX_CACHED_REPLY_BYTES
        cached_reply = fields if is_small else None
        self._reply_cache[request_id] = (request.route, cached_reply)
        if len(self._reply_cache) > MAX_CACHED_REPLIES:
            self._reply_cache.popitem(last=False)
        self._send(request.route, request_id, fields)

    def _send(self, route: bytes, request_id: bytes, fields: list[bytes]) -> None:
        """Sends a reply to a client.

        ZeroMQ drops the reply if the client has disconnected or reads too slowly.
        """
        self._send_frames(split_frames([route, request_id, *fields]))


class StoreServer:
    """Serves the store and additional services to authenticated clients, on a background thread."""

    def __init__(
        self,
        host: str,
        port: int,
        secret: Secret,
        services: Sequence[StoreService] = (),
        listener: socket.socket | None = None,
    ):
        """Starts the server on the address `host` only. Port 0 selects a free port.

        If `listener` is given, the server takes ownership of that socket instead of creating one.
        Raises ConfigurationError if the address cannot be used.
        """
        try:
            listener = listener or sockets.listen(host, port)
        except OSError as error:
            address = sockets.format_address(host, port)
            reason = error.strerror or error
            raise ConfigurationError(f"the store cannot listen at {address}: {reason}") from error
        self.address = sockets.format_address(*listener.getsockname()[:2])
        """The `host:port` that clients connect to."""
        self._log_once = functools.cache(logging.getLogger("lasgd").exception)
        self._context = zmq.Context(io_threads=1)
        self._authenticator = CurveAuthenticator(self._context, secret)
        self._router = self._context.socket(zmq.ROUTER)
        self._router.setsockopt(zmq.RCVHWM, 100)
        self._authenticator.bind(self._router, listener, MAX_FRAME_BYTES)
        self._dispatcher = RequestDispatcher(services, functools.partial(send_routed, self._router))
        self._authenticator.start()
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._thread = threading.Thread(target=self._serve, name="lasgd-store", daemon=True)
        self._close_lock = threading.Lock()
        self._thread.start()

    def close(self) -> None:
        """Stops the server and joins its thread. Calling it again has no effect."""
        with self._close_lock:
            self._wakeup_writer.close()  # makes the other end readable, which ends `_serve`
            self._thread.join()

    def __enter__(self) -> StoreServer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _serve(self) -> None:
        poller = zmq.Poller()
        for source in (self._router, self._wakeup_reader):
            poller.register(source, zmq.POLLIN)
        last_tick_s = time.perf_counter()
        while True:
            ready = dict(poller.poll(TICK_MS))
            if self._wakeup_reader.fileno() in ready:
                break
            if self._router in ready:
                self._call_guarded(self._receive)
            now_s = time.perf_counter()
            # Half an interval is enough, so that a poll that returns early does not skip a tick.
            if now_s - last_tick_s >= TICK_MS / 2000:
                last_tick_s = now_s
                self._call_guarded(
                    functools.partial(
                        self._dispatcher.tick, now_s, self._authenticator.has_disconnected
                    )
                )
        self._wakeup_reader.close()
        self._router.close(linger=200)
        self._context.term()

    def _receive(self) -> None:
        frames = self._router.recv_multipart(zmq.NOBLOCK, copy=False)
        source = str(frames[-1].get("Peer-Address"))  # type: ignore[arg-type]
        self._dispatcher.handle(*(frame.bytes for frame in frames), source=source)

    def _call_guarded(self, action: Callable[[], None]) -> None:
        """Calls `action` and suppresses exceptions to keep the server running.

        The first exception is logged.
        """
        try:
            action()
        except Exception:
            self._log_once("the store server continues after an error")
