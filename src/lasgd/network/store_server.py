"""The server through which ranks find each other and tell each other things: keys and values, and further services.

A request has the frames HEAD, verb, arguments; its answer has the request's id, OK or NO, and results or a reason. An
answer may be sent long after the request. Who loses the connection sends the request again, with the same id: the
server then does nothing twice.
"""

from __future__ import annotations

import socket
import struct
import sys
import threading
import time
import traceback
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Protocol

from lasgd.errors import ConfigurationError
from lasgd.network import sockets as port
from lasgd.network.key_value_service import Answer, KeyValueService, Refused
from lasgd.network.secret import Secret

HEAD = struct.Struct("<16sI")
"""The request's id, and the milliseconds after which nobody waits for its answer any more."""
OK, NO = b"ok", b"no"

MAX_FRAME = 2**24
"""Bytes. ZeroMQ closes a connection that announces more, before it makes room for it."""
MAX_FRAMES = 2**16
"""Frames of one request."""
MAX_UNANSWERED = 2**16
"""Requests that are not answered yet."""
MOST_REMEMBERED, LONGEST_REMEMBERED = 2**12, 2**10
"""Answers that are kept for who asks again, and the bytes of the longest one that is kept."""

TICK_MS = 50
LAZY_TICK_MS = 1000
"""Interval of ticks if there are only keys and values."""


class Service(Protocol):
    """Something that answers requests on the server's thread, and so must never wait."""

    verbs: Collection[str]
    """The requests that it answers; no two services of a server have a verb in common."""

    def asked(self, verb: str, arguments: list[bytes], answer: Answer) -> None:
        """Meets a request. `answer` is to be called once, here or later on the same thread.

        If this raises an error, whoever asked is told its text instead.
        """
        ...

    def tick(self, now_s: float) -> None:
        """Is called at least every 50 ms, with the seconds of time.monotonic()."""
        ...


@dataclass
class _Unanswered:
    route: bytes
    until_s: float


class StoreServer:
    """Listens at one address for whoever has the secret, on a thread of its own, until it is closed."""

    def __init__(
        self,
        host: str,
        port_number: int,
        secret: Secret,
        services: Sequence[Service] = (),
        listener: socket.socket | None = None,
    ):
        """Listens on the one interface that has the address `host`; with port 0 the system chooses the port.

        A `listener` listens there already, and is taken over. Raises ConfigurationError if the address cannot be used.
        """
        import zmq

        from lasgd.network.authentication import CURVE_BYTES, CurveAuthenticator

        try:
            listener = listener or port.listen(host, port_number)
        except OSError as error:
            where, reason = port.in_words(host, port_number), error.strerror or error
            raise ConfigurationError(f"the store cannot listen at {where}: {reason}") from error
        self.address = port.in_words(*listener.getsockname()[:2])
        """`host:port`, for StoreClient."""
        self._services: list[Service] = [KeyValueService(), *services]
        self._by_verb = {verb.encode(): service for service in self._services for verb in service.verbs}
        self._tick_ms = TICK_MS if services else LAZY_TICK_MS
        self._unanswered: dict[bytes, _Unanswered] = {}
        self._remembered: OrderedDict[bytes, tuple[bytes, list[bytes] | None]] = OrderedDict()  # route and short answer
        self._complaints = 0
        self._context = zmq.Context(io_threads=1)
        self._authenticator = CurveAuthenticator(self._context, secret)
        self._router = self._context.socket(zmq.ROUTER)
        for option, value in (
            (zmq.LINGER, 200),
            (zmq.MAXMSGSIZE, MAX_FRAME + CURVE_BYTES),
            (zmq.RCVHWM, 100),
            (zmq.SNDHWM, 1000),
            (zmq.HEARTBEAT_IVL, 5000),
            (zmq.HEARTBEAT_TIMEOUT, 20_000),
            (zmq.IPV6, 1),
        ):
            self._router.setsockopt(option, value)
        self._authenticator.open(self._router, listener)
        self._authenticator.begin()
        self._bell, self._bell_rope = socket.socketpair()
        self._thread = threading.Thread(target=self._serve, name="lasgd-store", daemon=True)
        self._closing = threading.Lock()
        self._thread.start()

    def close(self) -> None:
        """Stops to listen, and waits until the thread has ended; a second call does nothing."""
        with self._closing:
            self._bell_rope.close()
            self._thread.join()

    def __enter__(self) -> StoreServer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _serve(self) -> None:
        import zmq

        poller = zmq.Poller()
        for polled in (self._router, self._bell):
            poller.register(polled, zmq.POLLIN)
        ticked_s = time.monotonic()
        while True:
            ready = dict(poller.poll(self._tick_ms))
            if self._bell.fileno() in ready:
                break
            if self._router in ready:
                self._survive(self._take_request)
            now_s = time.monotonic()
            if now_s - ticked_s >= self._tick_ms / 2000:
                ticked_s = now_s
                self._tick(now_s)
        self._bell.close()
        self._router.close()
        self._context.term()

    def _tick(self, now_s: float) -> None:
        for service in self._services:
            self._survive(lambda service=service: service.tick(now_s))
        for number in [number for number, open_ in self._unanswered.items() if open_.until_s < now_s]:
            del self._unanswered[number]

    def _survive(self, action: Callable[[], None]) -> None:
        """Shows an error that nobody expected, up to ten times, and goes on: other ranks need the server."""
        try:
            action()
        except Exception:
            self._complaints += 1
            if self._complaints <= 10:
                print(f"lasgd: the store's server goes on after an error:\n{traceback.format_exc()}", file=sys.stderr)

    def _take_request(self) -> None:
        import zmq

        route, *frames = self._router.recv_multipart(zmq.NOBLOCK)
        if not 2 <= len(frames) <= MAX_FRAMES or len(frames[0]) != HEAD.size:
            return  # not from a StoreClient: there is no id to answer to
        number, timeout_ms = HEAD.unpack(frames[0])
        if number in self._unanswered:
            self._unanswered[number].route = route  # asked again, over a new connection
            return
        answered_by, frames_before = self._remembered.get(number, (b"", None))
        if answered_by == route:
            return  # a large answer is still on its way
        if frames_before is not None:
            self._send(route, number, frames_before)
            return
        if len(self._unanswered) >= MAX_UNANSWERED:
            self._send(route, number, [NO, b"%d requests wait for answers already" % len(self._unanswered)])
            return
        self._unanswered[number] = _Unanswered(route, time.monotonic() + timeout_ms / 1000)
        verb, arguments = frames[1], frames[2:]
        service = self._by_verb.get(verb)
        if service is None:
            self._answer(number, [NO, b"nobody here knows the verb " + repr(verb[:40]).encode()])
            return
        try:
            service.asked(verb.decode(), arguments, lambda results: self._answer(number, [OK, *results]))
        except Refused as refusal:
            self._answer(number, [NO, str(refusal).encode()])
        except Exception as error:  # whatever has arrived, the others need the server
            self._answer(number, [NO, f"{type(error).__name__}: {error}".encode()[:1000]])

    def _answer(self, number: bytes, frames: list[bytes]) -> None:
        """Answers a request, unless it has been answered or nobody waits any more."""
        asked = self._unanswered.pop(number, None)
        if asked is None:
            return
        is_short = sum(map(len, frames)) <= LONGEST_REMEMBERED  # longer ones only tell values, and can be made again
        self._remembered[number] = asked.route, frames if is_short else None
        if len(self._remembered) > MOST_REMEMBERED:
            self._remembered.popitem(last=False)
        self._send(asked.route, number, frames)

    def _send(self, route: bytes, number: bytes, frames: list[bytes]) -> None:
        """Sends an answer. ZeroMQ drops it if the connection has ended, or if its reader is too slow."""
        self._router.send_multipart([route, number, *frames])
