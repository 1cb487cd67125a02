"""The clients of the authenticated store server.

`StoreClient` sends requests to any service of the server. `SharedStore` wraps it with the
operations of the key-value store.
"""

from __future__ import annotations

import contextlib
import math
import os
import socket
import threading
import time
from collections.abc import Sequence
from typing import Any

import zmq

from lasgd.errors import PeerError
from lasgd.network.messaging.connection import ClientConnection, proxy_for
from lasgd.network.messaging.protocol import decode, decode_text, require
from lasgd.network.messaging.relay import NO_NAME
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.sockets import parse_address
from lasgd.network.messaging.store_server import (
    MAX_FRAME_BYTES,
    MAX_VALUE_BYTES,
    OK,
    REQUEST_HEADER,
    join_frames,
    split_frames,
)
from lasgd.system.threads import call_when_collected

RESEND_INTERVAL_S = 1.0
MAX_RESEND_INTERVAL_S = 8.0
"""The longest interval between resends. A request without a reply is sent again after
`RESEND_INTERVAL_S`, in case its connection was lost, and the interval then doubles."""

HANDSHAKE_S = 1.5
"""The time that a new connection may take before the client probes whether the server listens."""

POLL_INTERVAL_MS = 100
"""Interval at which a waiting thread checks whether the client was closed."""


class StoreRequestError(PeerError):
    """Raised when the store server rejects a request, for example because a value is too large."""


class StoreClient:
    """A thread-safe client that sends requests to a `StoreServer`.

    A connection carries one request at a time, so concurrent requests take separate connections
    from a pool. ZeroMQ reconnects automatically after a server restart.
    """

    def __init__(
        self, address: str, secret: Secret, waits_for_restart: bool = True, name: str = ""
    ):
        """Creates a client for the server at `address` (`host:port`).

        The client connects on the first request.

        If `waits_for_restart` is False, a request fails early when the server is not listening.
        With the `name` of a messenger, the server counts this client's traffic as a sign of life of
        that messenger's process.
        """
        self.address = address
        self._name = bytes.fromhex(name) or NO_NAME
        self._secret = secret
        self._waits_for_restart = waits_for_restart
        self._context = zmq.Context(io_threads=1)
        self._idle: list[ClientConnection] = []
        self._lock = threading.Lock()
        self._is_closed = False
        call_when_collected(self, _destroy_context, self._context, self._idle)

    def request(self, operation: str, *arguments: bytes, timeout_s: float) -> list[bytes]:
        """Sends a request to the store server, waits for the reply and returns its results.

        Raises TimeoutError if there is no reply in time, ConnectionError if the server is down and
        `waits_for_restart` is False, and StoreRequestError if the server rejects the request.
        """
        longest = max(map(len, arguments), default=0)
        if longest > MAX_VALUE_BYTES:
            raise StoreRequestError(
                f"{operation}: a value has {longest:,} bytes; the store's limit is "
                f"{MAX_VALUE_BYTES:,}"
            )
        connection = self._acquire_connection()
        try:
            fields = self._wait_reply(connection, operation, arguments, timeout_s)
        finally:
            self._release_connection(connection)
        if fields[:1] != [OK]:
            reason = decode_text(b"".join(fields[1:2]))
            raise StoreRequestError(f"the store at {self.address} rejected {operation!r}: {reason}")
        return fields[1:]

    def request_value(self, operation: str, *arguments: bytes, timeout_s: float) -> bytes:
        """Like `request`, but raises MalformedMessageError unless there is a single result."""
        results = self.request(operation, *arguments, timeout_s=timeout_s)
        problem = f"it has {len(results)} values instead of 1"
        require(len(results) == 1, f"the server at {self.address}", operation, problem)
        return results[0]

    def request_json(self, operation: str, *arguments: bytes, timeout_s: float, schema: Any) -> Any:
        """Like `request`, but decodes a single JSON result of the type `schema`.

        Raises MalformedMessageError.
        """
        payload = self.request_value(operation, *arguments, timeout_s=timeout_s)
        return decode(payload, f"the server at {self.address}", operation, schema=schema)

    def close(self) -> None:
        """Closes all connections.

        Requests in flight raise TimeoutError. Calling it again has no effect.
        """
        with self._lock:
            self._is_closed = True
            _close_all(self._idle)

    def _wait_reply(
        self,
        connection: ClientConnection,
        operation: str,
        arguments: Sequence[bytes],
        timeout_s: float,
    ) -> list[bytes]:
        deadline_s = time.perf_counter() + timeout_s
        # Every resend has the same ID, so that the server executes the request only once.
        request_id = self._name + os.urandom(8)
        resend_s = RESEND_INTERVAL_S
        was_connected = False
        probe_at_s = math.inf
        if not self._waits_for_restart:
            probe_at_s = connection.created_s + HANDSHAKE_S
        while True:
            remaining_s = deadline_s - time.perf_counter()
            if remaining_s <= 0 or self._is_closed:
                break
            if not connection.wait_connected(_poll_timeout_ms(remaining_s)):
                # Probe rarely, because even a healthy handshake takes several round trips.
                if time.perf_counter() > probe_at_s:
                    self._check_listening(operation)
                    probe_at_s = time.perf_counter() + RESEND_INTERVAL_S
                continue
            was_connected = True
            header = REQUEST_HEADER.pack(request_id, min(int(1000 * remaining_s), 2**32 - 1))
            frames = split_frames([header, operation.encode(), *arguments])
            with contextlib.suppress(zmq.Again):
                connection.socket.send_multipart(frames, zmq.NOBLOCK)
            resend_at_s = time.perf_counter() + resend_s
            resend_s = min(2 * resend_s, MAX_RESEND_INTERVAL_S)
            reply = self._wait_receive(connection, request_id, min(deadline_s, resend_at_s))
            if reply is not None:
                return reply
        raise TimeoutError(
            f"{operation}: {self._explain_timeout(was_connected)} within {timeout_s:g} s"
        )

    def _wait_receive(
        self, connection: ClientConnection, request_id: bytes, deadline_s: float
    ) -> list[bytes] | None:
        """Returns the reply to a request, or None at the deadline or if the connection is lost."""
        while True:
            remaining_s = deadline_s - time.perf_counter()
            if remaining_s <= 0 or self._is_closed:
                return None
            if connection.socket.poll(_poll_timeout_ms(remaining_s)):
                reply_id, *frames = connection.socket.recv_multipart()
                if reply_id == request_id and frames:  # skips late replies to earlier requests
                    return join_frames(frames)
            elif not connection.wait_connected():
                return None

    def _check_listening(self, operation: str) -> None:
        """Raises ConnectionError if the server is down. A timeout may just mean a slow link."""
        problem = self._probe_server()
        if problem and "timed out" not in problem:
            raise ConnectionError(f"{operation}: {problem}")

    def _explain_timeout(self, was_connected: bool) -> str:
        if self._is_closed:
            return f"the connection to the store at {self.address} was closed; no answer"
        if was_connected:
            return f"the store at {self.address} did not answer"
        return self._probe_server() or (
            f"the server at {self.address} does not have this run's secret, or is not a lasgd "
            "store (LASGD_SECRET should be the same for all ranks); no connection"
        )

    def _probe_server(self) -> str:
        """Tries a plain TCP connection to the server.

        Returns an error message, or "" if the connection succeeds.
        """
        try:
            target = proxy_for(self.address) or self.address
            socket.create_connection(parse_address(target), timeout=1.0).close()
            return ""
        except OSError as error:
            return f"no store can be reached at {self.address} ({error.strerror or error})"

    def _acquire_connection(self) -> ClientConnection:
        with self._lock:
            if self._is_closed:
                raise TimeoutError(f"the connection to the store at {self.address} was closed")
            if self._idle:
                return self._idle.pop()
            return ClientConnection(self._context, self.address, self._secret, MAX_FRAME_BYTES)

    def _release_connection(self, connection: ClientConnection) -> None:
        """Returns a connection to the pool.

        The connection is kept even after a timeout, because its handshake may be slow or the server
        may block new connections.
        """
        with self._lock:
            self._idle.append(connection)
            if self._is_closed:
                _close_all(self._idle)


def _destroy_context(context: Any, idle: list[Any]) -> None:
    # otherwise the context waits for sockets that are garbage-collected together with it
    _close_all(idle)
    context.destroy(0)


def _close_all(idle: list[Any]) -> None:
    while idle:
        idle.pop().socket.close(0)


def _poll_timeout_ms(remaining_s: float) -> int:
    return max(1, min(POLL_INTERVAL_MS, int(1000 * remaining_s)))


class SharedStore:
    """A key-value store that is encrypted and authenticated with the run's secret.

    Its methods are thread-safe, and raise the errors of `StoreClient.request`.
    """

    def __init__(self, client: StoreClient, timeout_s: float = 300.0):
        """Wraps `client`. `timeout_s` is the timeout of every operation."""
        self.client = client
        self._timeout_s = timeout_s

    def set(self, key: str, value: str | bytes) -> None:
        """Sets the key's value."""
        content = value.encode() if isinstance(value, str) else value
        self.client.request("set", key.encode(), content, timeout_s=self._timeout_s)

    def claim(self, key: str, value: bytes) -> bytes:
        """Sets the key's value unless the key exists, and returns the resulting value."""
        return self._request("claim", key, value)

    def get(self, key: str) -> bytes:
        """Waits until `key` exists and returns its value."""
        return self._request("get", key)

    def check(self, keys: list[str]) -> bool:
        """Returns whether all `keys` exist, without waiting for them."""
        return all(self._request("check", key) == b"1" for key in keys)

    def _request(self, operation: str, key: str, *values: bytes) -> bytes:
        return self.client.request_value(
            operation, key.encode(), *values, timeout_s=self._timeout_s
        )
