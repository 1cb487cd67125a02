"""The server side of the key-value store, with the operations of `Store`."""

from __future__ import annotations

import math
import re
import struct
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass

MAX_KEY_BYTES = 1024
MAX_KEYS = 2**20
MAX_TOTAL_BYTES = 2**28
"""Maximum total size of all keys and values."""
MAX_WAITERS = 2**16
"""Maximum number of requests that are blocked on missing keys."""
MAX_WAITER_BYTES = 2**28
"""Maximum memory for the keys of those requests."""
KEY_OVERHEAD_BYTES = 2**8
"""The memory that one such key needs besides its bytes."""

MAX_WAIT_S = 86_400.0

INT64 = struct.Struct("<q")

_ARGUMENT_COUNTS = {
    "set": (0, math.inf),
    "get": (1, math.inf),
    "wait": (1, math.inf),
    "check": (0, math.inf),
    "add": (2, 2),
    "compare_set": (3, 3),
    "delete": (1, 1),
    "delete_all": (1, 1),
    "count": (0, 0),
}
"""The minimum and the maximum number of arguments of each operation."""

ReplyCallback = Callable[[list[bytes]], None]
"""A callback that sends the results of a request to the client."""


class RequestRejected(Exception):
    """Raised by a service of the store server to reject a request.

    The message is sent to the client.
    """


@dataclass
class _KeyWaiter:
    missing: set[bytes]
    memory_bytes: int
    deadline_s: float
    reply: Callable[[], None]


class KeyValueService:
    """An in-memory key-value store.

    Every operation is atomic, because all of them run on the server thread.
    """

    operations: Collection[str] = tuple(_ARGUMENT_COUNTS)

    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}
        self._total_bytes = self._waiter_bytes = 0
        self._waiters: dict[int, _KeyWaiter] = {}
        self._waiters_by_key: dict[bytes, set[int]] = {}
        self._last_waiter_id = 0

    def handle_request(self, operation: str, arguments: list[bytes], reply: ReplyCallback) -> None:
        """Executes one store operation. Raises `RequestRejected` for invalid arguments."""
        minimum, maximum = _ARGUMENT_COUNTS[operation]
        if not minimum <= len(arguments) <= maximum:
            raise RequestRejected(f"{operation} does not take {len(arguments)} arguments")
        getattr(self, f"_{operation}")(reply, *arguments)

    def tick(self, now_s: float) -> None:
        """Discards blocked requests whose deadline has passed.

        Their clients have already timed out.
        """
        expired = [
            waiter_id for waiter_id, waiter in self._waiters.items() if waiter.deadline_s < now_s
        ]
        for waiter_id in expired:
            self._remove_waiter(waiter_id)

    def _set(self, reply: ReplyCallback, *keys_and_values: bytes) -> None:
        """Stores several values. The arguments alternate between key and value."""
        if len(keys_and_values) % 2:
            raise RequestRejected("a key without a value")
        for key, value in zip(keys_and_values[::2], keys_and_values[1::2], strict=True):
            self._put(key, value)
        reply([])

    def _get(self, reply: ReplyCallback, timeout_ms: bytes, *keys: bytes) -> None:
        """Replies with the values of `keys` as soon as all of them exist."""
        if len(set(keys)) < len(keys):  # a short request could otherwise ask for terabytes
            raise RequestRejected("a key is requested twice")
        self._reply_when_present(
            keys, timeout_ms, lambda: reply([self._values.get(key, b"") for key in keys])
        )

    def _wait(self, reply: ReplyCallback, timeout_ms: bytes, *keys: bytes) -> None:
        self._reply_when_present(keys, timeout_ms, lambda: reply([]))

    def _check(self, reply: ReplyCallback, *keys: bytes) -> None:
        has_all = all(key in self._values for key in keys)
        reply([b"%d" % has_all])

    def _add(self, reply: ReplyCallback, key: bytes, amount: bytes) -> None:
        """Increments a counter and replies with the new value.

        Counters are decimal strings, as in torch's stores.
        """
        if len(amount) != INT64.size:
            raise RequestRejected(f"an amount has {len(amount)} bytes instead of {INT64.size}")
        total = b"%d" % (_integer(self._values.get(key, b"0")) + INT64.unpack(amount)[0])
        self._put(key, total)
        reply([total])

    def _compare_set(
        self, reply: ReplyCallback, key: bytes, expected: bytes, desired: bytes
    ) -> None:
        """Sets `key` to `desired` if it holds `expected`, and replies with its value.

        An empty `expected` matches a missing key.
        """
        current = self._values.get(key)
        if current == expected or (current is None and not expected):
            self._put(key, desired)
            current = desired
        if current is None:
            current = expected  # as in torch's stores
        reply([current])

    def _delete(self, reply: ReplyCallback, key: bytes) -> None:
        value = self._values.pop(key, None)
        if value is None:
            reply([b"0"])
            return
        self._total_bytes -= len(key) + len(value)
        reply([b"1"])

    def _delete_all(self, reply: ReplyCallback, prefix: bytes) -> None:
        """Deletes all keys that start with `prefix`."""
        for key in [key for key in self._values if prefix and key.startswith(prefix)]:
            self._total_bytes -= len(key) + len(self._values.pop(key))
        reply([])

    def _count(self, reply: ReplyCallback) -> None:
        reply([b"%d" % len(self._values)])

    def _put(self, key: bytes, value: bytes) -> None:
        old = self._values.get(key)
        growth = len(key) + len(value)
        if old is not None:
            growth -= len(key) + len(old)
        if not 0 < len(key) <= MAX_KEY_BYTES:
            raise RequestRejected(f"a key has {len(key)} bytes; 1 to {MAX_KEY_BYTES} are allowed")
        has_too_many_keys = old is None and len(self._values) >= MAX_KEYS
        if has_too_many_keys or self._total_bytes + growth > MAX_TOTAL_BYTES:
            raise RequestRejected(
                f"the store is full: {len(self._values):,} keys, {self._total_bytes:,} bytes"
            )
        self._values[key] = value
        self._total_bytes += growth
        for waiter_id in self._waiters_by_key.pop(key, ()):
            waiter = self._waiters[waiter_id]
            waiter.missing.discard(key)
            if not waiter.missing:
                self._remove_waiter(waiter_id)
                waiter.reply()

    def _reply_when_present(
        self, keys: tuple[bytes, ...], timeout_ms: bytes, reply: Callable[[], None]
    ) -> None:
        missing = {key for key in keys if key not in self._values}
        if not missing:
            reply()
            return
        memory_bytes = sum(len(key) + KEY_OVERHEAD_BYTES for key in keys)
        if (
            len(self._waiters) >= MAX_WAITERS
            or self._waiter_bytes + memory_bytes > MAX_WAITER_BYTES
        ):
            raise RequestRejected(f"{len(self._waiters):,} requests are already waiting for keys")
        deadline_s = time.perf_counter() + min(_integer(timeout_ms) / 1000, MAX_WAIT_S)
        self._last_waiter_id += 1
        self._waiters[self._last_waiter_id] = _KeyWaiter(missing, memory_bytes, deadline_s, reply)
        self._waiter_bytes += memory_bytes
        for key in missing:
            self._waiters_by_key.setdefault(key, set()).add(self._last_waiter_id)

    def _remove_waiter(self, waiter_id: int) -> None:
        waiter = self._waiters.pop(waiter_id)
        self._waiter_bytes -= waiter.memory_bytes
        for key in waiter.missing:
            waiter_ids = self._waiters_by_key[key]
            waiter_ids.discard(waiter_id)
            if not waiter_ids:
                del self._waiters_by_key[key]


def _integer(text: bytes) -> int:
    if not re.fullmatch(rb"-?[0-9]{1,20}", text):
        raise RequestRejected(f"{text[:40]!r} is not an integer")
    return int(text)
