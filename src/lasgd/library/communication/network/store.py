"""The interface of the key-value store through which ranks find each other.

It is a subset of `torch.distributed.Store`, so torch's stores implement it too. It is defined here
because some builds of PyTorch have no `torch.distributed`.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any, Protocol


class Store(Protocol):
    """A thread-safe key-value store. A request that fails raises one of `STORE_ERRORS`."""

    def set(self, key: str, value: Any, /) -> None:
        """Sets the key's value, which is a string or bytes."""
        ...

    def get(self, key: str, /) -> bytes:
        """Waits until `key` exists and returns its value."""
        ...

    def multi_get(self, keys: list[str], /) -> list[bytes]:
        """Waits until all `keys` exist and returns their values."""
        ...

    def wait(self, keys: list[str], timeout: timedelta, /) -> None:
        """Returns as soon as all `keys` exist."""
        ...

    def check(self, keys: list[str], /) -> bool:
        """Returns whether all `keys` exist, without waiting for them."""
        ...

    def add(self, key: str, value: int, /) -> int:
        """Adds `value` to the counter at `key`, which starts at zero, and returns the sum."""
        ...

    def compare_set(self, key: str, expected_value: Any, desired_value: Any, /) -> bytes:
        """Atomically sets `key` to `desired_value` if it holds `expected_value`.

        Returns the resulting value. An empty `expected_value` also matches a missing key.
        """
        ...

    def delete_key(self, key: str, /) -> bool:
        """Deletes `key` and returns whether it existed."""
        ...


class PrefixStore:
    """A `Store` of the keys of `store` that start with `prefix` and a slash."""

    def __init__(self, prefix: str, store: Store):
        self._prefix = f"{prefix}/"
        self._store = store

    def set(self, key: str, value: str | bytes) -> None:
        """Implements `Store.set`."""
        self._store.set(self._prefix + key, value)

    def get(self, key: str) -> bytes:
        """Implements `Store.get`."""
        return self._store.get(self._prefix + key)

    def multi_get(self, keys: list[str]) -> list[bytes]:
        """Implements `Store.multi_get`."""
        return self._store.multi_get(self._prefixed(keys))

    def wait(self, keys: list[str], timeout: timedelta) -> None:
        """Implements `Store.wait`."""
        self._store.wait(self._prefixed(keys), timeout)

    def check(self, keys: list[str]) -> bool:
        """Implements `Store.check`."""
        return self._store.check(self._prefixed(keys))

    def add(self, key: str, value: int) -> int:
        """Implements `Store.add`."""
        return self._store.add(self._prefix + key, value)

    def compare_set(
        self, key: str, expected_value: str | bytes, desired_value: str | bytes
    ) -> bytes:
        """Implements `Store.compare_set`."""
        return self._store.compare_set(self._prefix + key, expected_value, desired_value)

    def delete_key(self, key: str) -> bool:
        """Implements `Store.delete_key`."""
        return self._store.delete_key(self._prefix + key)

    def _prefixed(self, keys: Sequence[str]) -> list[str]:
        return [self._prefix + key for key in keys]
