"""The client of the store's server, and the torch.distributed store on top of it."""

from __future__ import annotations

import os
import socket
import threading
import time
import weakref
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from lasgd.errors import PeerError
from lasgd.network.key_value_service import INT64
from lasgd.network.secret import Secret
from lasgd.network.sockets import parse_address
from lasgd.network.store_server import HEAD, MAX_FRAME, OK

AGAIN_S = 1.0
"""Interval at which an unanswered request is sent again, because its connection may have been lost."""

POLL_INTERVAL_MS = 100
"""Interval at which a waiting thread looks whether the client was closed."""


class StoreRequestError(PeerError):
    """The server has understood the request, and does not do it."""


class StoreClient:
    """Asks the server at an address. Any thread may ask, many at the same time.

    A connection carries one question at a time; each thread that asks while others wait for their answers gets another
    one. ZeroMQ connects again by itself when the server has been away.
    """

    def __init__(self, address: str, secret: Secret, waits_for_restart: bool = True):
        """Does not connect yet. `address` is that of StoreServer.

        Without `waits_for_restart`, a question fails at once when nobody listens there.
        """
        import zmq

        self.address = address
        self._secret, self._waits_for_restart = secret, waits_for_restart
        self._context = zmq.Context(io_threads=1)
        self._idle: list[zmq.Socket] = []
        self._changing = threading.Lock()
        self._is_closed = False
        # Not at exit: a thread that is left behind may still use its connection then.
        weakref.finalize(self, _end, self._context, self._idle).atexit = False

    def request(self, verb: str, *arguments: bytes, timeout_s: float) -> list[bytes]:
        """What the server answers.

        Raises TimeoutError if it does not answer in time, and says whether it lacks the secret or nobody is there;
        ConnectionError if nobody listens, and nobody is expected to again; StoreRequestError if it does not do what it is
        asked.
        """
        if (longest := max(map(len, arguments), default=0)) > MAX_FRAME:
            raise StoreRequestError(f"{verb}: {longest:,} bytes at once; the store takes {MAX_FRAME:,}")
        connection = self._take_connection()
        is_answered = False
        try:
            verdict, *results = self._wait_answer(connection, verb, arguments, timeout_s)
            is_answered = True
        finally:
            self._give_back(connection, is_answered)
        if verdict != OK:
            raise StoreRequestError(
                f"the store at {self.address} refuses {verb!r}: {results[0].decode(errors='replace')}"
            )
        return results

    def close(self) -> None:
        """Closes the connections; questions that are on their way get a TimeoutError. A second call does nothing."""
        with self._changing:
            self._is_closed = True
            _close_all(self._idle)

    def _wait_answer(self, connection: Any, verb: str, arguments: Sequence[bytes], timeout_s: float) -> list[bytes]:
        import zmq

        deadline_s = time.monotonic() + timeout_s
        number = os.urandom(16)
        was_connected = False
        while (left_s := deadline_s - time.monotonic()) > 0 and not self._is_closed:
            if not connection.poll(
                _look_ms(left_s), zmq.POLLOUT
            ):  # only when both have proved that they have the secret
                if not self._waits_for_restart and (problem := self._unreachable()):
                    raise ConnectionError(f"{verb}: {problem}")
                continue
            was_connected = True
            head = HEAD.pack(number, min(int(1000 * left_s), 2**32 - 1))
            connection.send_multipart([head, verb.encode(), *arguments])
            again_s = time.monotonic() + AGAIN_S
            while (left_s := min(deadline_s, again_s) - time.monotonic()) > 0 and not self._is_closed:
                if connection.poll(_look_ms(left_s)):
                    answered, *frames = connection.recv_multipart()
                    if answered == number and frames:  # not the second answer to an earlier question
                        return frames
                elif not connection.get(zmq.EVENTS) & zmq.POLLOUT:
                    break  # the connection is lost
        raise TimeoutError(f"{verb}: {self._why_silent(was_connected)} within {timeout_s:g} s")

    def _why_silent(self, was_connected: bool) -> str:
        if self._is_closed:
            return f"the connection to the store at {self.address} was closed; no answer"
        if was_connected:
            return f"the store at {self.address} did not answer"
        return self._unreachable() or (
            f"whoever listens at {self.address} does not have this run's secret, or is no store of lasgd's "
            "(LASGD_SECRET should be the same for all ranks); no connection"
        )

    def _unreachable(self) -> str:
        """Why nobody can be reached at the address; empty if somebody listens there."""
        try:
            socket.create_connection(parse_address(self.address), timeout=1.0).close()
            return ""
        except OSError as error:
            return f"no store can be reached at {self.address} ({error.strerror or error})"

    def _take_connection(self) -> Any:
        import zmq

        from lasgd.network.authentication import CURVE_BYTES, configure_client

        with self._changing:
            if self._is_closed:
                raise TimeoutError(f"the connection to the store at {self.address} was closed")
            if self._idle:
                return self._idle.pop()
            made = self._context.socket(zmq.DEALER)
        configure_client(made, self._secret)
        for option, value in (
            (zmq.LINGER, 0),
            (zmq.IMMEDIATE, 1),
            (zmq.MAXMSGSIZE, MAX_FRAME + CURVE_BYTES),
            (zmq.RECONNECT_IVL, 20),
            (zmq.RECONNECT_IVL_MAX, 500),
            (zmq.CONNECT_TIMEOUT, 3000),
            (zmq.HANDSHAKE_IVL, 3000),
            (zmq.HEARTBEAT_IVL, 2000),
            (zmq.HEARTBEAT_TIMEOUT, 5000),
            (zmq.IPV6, 1),
        ):
            made.setsockopt(option, value)
        made.connect(f"tcp://{self.address}")
        return made

    def _give_back(self, connection: Any, is_answered: bool) -> None:
        with self._changing:
            if is_answered and not self._is_closed:
                self._idle.append(connection)
                return
        connection.close()


class SharedStore(dist.Store):
    """A store for torch.distributed whose every reader and writer has the run's secret.

    C++ code that was given the store calls these methods; keep a reference to the store for as long as it may, or torch
    says "Not implemented".
    """

    timeout: timedelta
    """The longest wait for an answer; torch keeps it."""

    def __init__(self, client: StoreClient, timeout_s: float = 300.0):
        """`timeout_s` limits `get` and `wait`, unless `set_timeout` or the call says something else."""
        super().__init__()
        self.client = client
        self.set_timeout(timedelta(seconds=timeout_s))

    def set(self, key: str, value: str | bytes) -> None:
        """Sets the key's value."""
        self._ask("set", key.encode(), _bytes(value))

    def get(self, key: str) -> bytes:
        """The key's value, as soon as there is one."""
        return self.multi_get([key])[0]

    def multi_get(self, keys: list[str]) -> list[bytes]:
        """The values of all keys, as soon as all exist."""
        return self._ask_in_time("get", keys, self.timeout.total_seconds())

    def multi_set(self, keys: list[str], values: Sequence[str | bytes]) -> None:
        """Sets many values at once."""
        pairs = zip(keys, values, strict=True)
        self._ask("set", *(part for key, value in pairs for part in (key.encode(), _bytes(value))))

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Returns as soon as all keys exist. Raises TimeoutError."""
        self._ask_in_time("wait", keys, (self.timeout if timeout is None else timeout).total_seconds())

    def check(self, keys: list[str]) -> bool:
        """Whether all keys exist."""
        return self._ask("check", *map(str.encode, keys)) == [b"1"]

    def add(self, key: str, value: int) -> int:
        """Adds `value` to the number that the key holds, zero at first, and returns the sum."""
        return int(self._ask("add", key.encode(), INT64.pack(value))[0])

    def append(self, key: str, value: str | bytes) -> None:
        """Adds bytes to the end of the key's value."""
        self._ask("append", key.encode(), _bytes(value))

    def compare_set(self, key: str, expected_value: str | bytes, desired_value: str | bytes) -> bytes:
        """Sets the desired value if the key has the expected one; if that is empty, also if there is no such key.

        Returns the value that the key then has.
        """
        return self._ask("compare_set", key.encode(), _bytes(expected_value), _bytes(desired_value))[0]

    def delete_key(self, key: str) -> bool:
        """Forgets the key; returns whether there was one."""
        return self._ask("delete", key.encode()) == [b"1"]

    def num_keys(self) -> int:
        """How many keys there are."""
        return int(self._ask("count")[0])

    def clone(self) -> SharedStore:
        """The same store, which any thread may use."""
        return self

    def has_extended_api(self) -> bool:
        """Gloo then sets and gets many values at once."""
        return True

    deleteKey, getNumKeys = delete_key, num_keys  # the names by which C++ calls them

    def _ask(self, verb: str, *arguments: bytes) -> list[bytes]:
        return self.client.request(verb, *arguments, timeout_s=self.timeout.total_seconds())

    def _ask_in_time(self, verb: str, keys: list[str], timeout_s: float) -> list[bytes]:
        timeout_ms = b"%d" % int(1000 * timeout_s)
        return self.client.request(verb, timeout_ms, *map(str.encode, keys), timeout_s=timeout_s)


def _end(context: Any, idle: list[Any]) -> None:
    _close_all(idle)  # the context would wait for a connection that is collected together with it
    context.destroy(0)


def _close_all(idle: list[Any]) -> None:
    while idle:
        idle.pop().close(0)


def _look_ms(left_s: float) -> int:
    return max(1, min(POLL_INTERVAL_MS, int(1000 * left_s)))


def _bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)
