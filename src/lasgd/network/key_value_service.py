"""The keys and values that ranks share: a service of the store's server."""

from __future__ import annotations

import struct
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass

MAX_KEY = 1024
"""Bytes."""
MAX_KEYS = 2**20
MAX_BYTES = 2**28
"""All keys and values together."""
MAX_WAITING = 2**16
"""Requests that wait for keys at the same time."""

MAX_WAIT_S = 86_400.0

INT64 = struct.Struct("<q")

Answer = Callable[[list[bytes]], None]


class Refused(Exception):
    """A request cannot be met; its text goes to whoever has asked."""


@dataclass
class _Waiting:
    missing: set[bytes]
    until_s: float
    answer: Callable[[], None]


class KeyValueService:
    """Bytes by key. Every verb is atomic, because one thread does them all, one after another."""

    verbs: Collection[str] = (
        "set",
        "get",
        "wait",
        "check",
        "add",
        "append",
        "compare_set",
        "delete",
        "delete_all",
        "count",
    )

    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}
        self._bytes = 0
        self._waiting: dict[int, _Waiting] = {}
        self._waiting_for: dict[bytes, set[int]] = {}
        self._number = 0

    def asked(self, verb: str, arguments: list[bytes], answer: Answer) -> None:
        """Does what `verb` says. Raises Refused, ValueError or struct.error if the arguments do not allow it."""
        getattr(self, f"_{verb}")(answer, *arguments)

    def tick(self, now_s: float) -> None:
        """Forgets requests whose time is up; whoever asked has given up by itself."""
        for number in [number for number, waiting in self._waiting.items() if waiting.until_s < now_s]:
            self._forget(number)

    def _set(self, answer: Answer, *keys_and_values: bytes) -> None:
        """Sets pairs of key and value."""
        if len(keys_and_values) % 2:
            raise Refused("a key without a value")
        for key, value in zip(keys_and_values[::2], keys_and_values[1::2], strict=True):
            self._put(key, value)
        answer([])

    def _get(self, answer: Answer, timeout_ms: bytes, *keys: bytes) -> None:
        """Answers with the values of all keys, as soon as they exist."""
        self._when_all_exist(keys, timeout_ms, lambda: answer([self._values.get(key, b"") for key in keys]))

    def _wait(self, answer: Answer, timeout_ms: bytes, *keys: bytes) -> None:
        self._when_all_exist(keys, timeout_ms, lambda: answer([]))

    def _check(self, answer: Answer, *keys: bytes) -> None:
        answer([b"1" if all(key in self._values for key in keys) else b"0"])

    def _add(self, answer: Answer, key: bytes, amount: bytes) -> None:
        """Values that are counted up are decimal numbers, as in torch's stores."""
        total = b"%d" % (int(self._values.get(key, b"0")) + INT64.unpack(amount)[0])
        self._put(key, total)
        answer([total])

    def _append(self, answer: Answer, key: bytes, more: bytes) -> None:
        self._put(key, self._values.get(key, b"") + more)
        answer([])

    def _compare_set(self, answer: Answer, key: bytes, expected: bytes, desired: bytes) -> None:
        """Sets `desired` if the value is `expected`; a missing key counts as empty. Answers with the value then."""
        present = self._values.get(key)
        if present == expected or (present is None and not expected):
            self._put(key, desired)
            present = desired
        answer([expected if present is None else present])

    def _delete(self, answer: Answer, key: bytes) -> None:
        value = self._values.pop(key, None)
        if value is not None:
            self._bytes -= len(key) + len(value)
        answer([b"0" if value is None else b"1"])

    def _delete_all(self, answer: Answer, begin: bytes) -> None:
        """Deletes all keys that begin like this."""
        for key in [key for key in self._values if begin and key.startswith(begin)]:
            self._bytes -= len(key) + len(self._values.pop(key))
        answer([])

    def _count(self, answer: Answer) -> None:
        answer([b"%d" % len(self._values)])

    def _put(self, key: bytes, value: bytes) -> None:
        old = self._values.get(key)
        growth = len(value) - len(old) if old is not None else len(key) + len(value)
        if not 0 < len(key) <= MAX_KEY:
            raise Refused(f"a key has {len(key)} bytes; 1 to {MAX_KEY} are allowed")
        if (old is None and len(self._values) >= MAX_KEYS) or self._bytes + growth > MAX_BYTES:
            raise Refused(f"the store is full: {len(self._values):,} keys, {self._bytes:,} bytes")
        self._values[key] = value
        self._bytes += growth
        for number in self._waiting_for.pop(key, ()):
            waiting = self._waiting[number]
            waiting.missing.discard(key)
            if not waiting.missing:
                del self._waiting[number]
                waiting.answer()

    def _when_all_exist(self, keys: tuple[bytes, ...], timeout_ms: bytes, answer: Callable[[], None]) -> None:
        missing = {key for key in keys if key not in self._values}
        if not missing:
            answer()
            return
        if len(self._waiting) >= MAX_WAITING:
            raise Refused(f"{len(self._waiting):,} requests wait for keys already")
        until_s = time.monotonic() + min(int(timeout_ms) / 1000, MAX_WAIT_S)
        self._number += 1
        self._waiting[self._number] = _Waiting(missing, until_s, answer)
        for key in missing:
            self._waiting_for.setdefault(key, set()).add(self._number)

    def _forget(self, number: int) -> None:
        for key in self._waiting.pop(number).missing:
            others = self._waiting_for[key]
            others.discard(number)
            if not others:
                del self._waiting_for[key]
