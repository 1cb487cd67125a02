"""The server side of the key-value store, in which processes leave values for each other."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Collection

MAX_KEY_BYTES = 1024
MAX_TOTAL_BYTES = 2**28
"""Maximum total size of all keys and values. Each key counts as `MAX_KEY_BYTES`."""
MAX_WAITERS = 2**16
"""Maximum number of requests that wait for a key. The oldest ones are dropped."""

_ARGUMENT_COUNTS = {
    "set": 2,
    "claim": 2,
    "get": 1,
    "check": 1,
    "add": 2,
    "swap": 3,
    "delete": 1,
    "count": 1,
}

ReplyCallback = Callable[[list[bytes]], None]
"""A callback that sends the results of a request to the client."""


class RequestRejected(Exception):
    """Raised by a service of the store server to reject a request.

    The message is sent to the client.
    """


class KeyValueService:
    """An in-memory store for `SharedStore` and `EncryptedStore`. It runs on the server thread."""

    operations: Collection[str] = tuple(_ARGUMENT_COUNTS)

    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}
        self._total_bytes = 0
        self._waiters: deque[tuple[bytes, ReplyCallback]] = deque(maxlen=MAX_WAITERS)

    def handle_request(self, operation: str, arguments: list[bytes], reply: ReplyCallback) -> None:
        """Executes one store operation. Raises `RequestRejected` for invalid arguments."""
        if len(arguments) != _ARGUMENT_COUNTS[operation]:
            raise RequestRejected(f"{operation} does not take {len(arguments)} arguments")
        key = arguments[0]
        if len(key) > MAX_KEY_BYTES:
            raise RequestRejected(f"a key has {len(key)} bytes; the limit is {MAX_KEY_BYTES}")
        if operation == "check":
            reply([b"%d" % (key in self._values)])
        elif operation == "count":  # the keys with this prefix
            reply([b"%d" % sum(other.startswith(key) for other in self._values)])
        elif operation == "set":
            self._put(*arguments)
            reply([])
        elif operation == "add":
            self._put(key, b"%d" % (_integer(self._values.get(key, b"0")) + _integer(arguments[1])))
            reply([self._values[key]])
        elif operation == "swap":
            _, expected, desired = arguments
            if self._values.get(key, b"") == expected:
                self._put(key, desired)
            reply([self._values.get(key, expected)])
        elif operation == "delete":
            reply([b"%d" % (key in self._values)])
            if key in self._values:
                self._total_bytes -= MAX_KEY_BYTES + len(self._values.pop(key))
        elif key in self._values:
            reply([self._values[key]])
        else:
            self._waiters.append((key, reply))
            if operation == "claim":
                self._put(*arguments)

    def tick(self, now_s: float) -> None:
        """Does nothing, because the server itself drops the replies to expired requests."""

    def _put(self, key: bytes, value: bytes) -> None:
        growth = MAX_KEY_BYTES + len(value)
        if key in self._values:
            growth = len(value) - len(self._values[key])
        if self._total_bytes + growth > MAX_TOTAL_BYTES:
            raise RequestRejected(f"the store is full: it has {len(self._values):,} keys")
        self._values[key] = value
        self._total_bytes += growth
        for waiter in [waiter for waiter in self._waiters if waiter[0] == key]:
            self._waiters.remove(waiter)
            _, reply = waiter
            reply([value])


def _integer(value: bytes) -> int:
    if not re.fullmatch(rb"-?\d{1,19}", value):
        raise RequestRejected("add needs integers")
    return int(value)
