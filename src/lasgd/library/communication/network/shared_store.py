"""A `Store` on the authenticated store server."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta

from lasgd.library.communication.network.key_value_service import INT64
from lasgd.library.communication.network.store_client import StoreClient


class SharedStore:
    """A `Store` that is encrypted and authenticated with the run's secret."""

    def __init__(self, client: StoreClient, timeout_s: float = 300.0):
        """Wraps `client`. `timeout_s` is the default timeout of every store operation."""
        self.client = client
        self._timeout_s = timeout_s

    def set(self, key: str, value: str | bytes) -> None:
        """Sets the key's value."""
        self._request("set", key.encode(), _to_bytes(value))

    def get(self, key: str) -> bytes:
        """Waits until `key` exists and returns its value."""
        return self.multi_get([key])[0]

    def multi_get(self, keys: list[str]) -> list[bytes]:
        """Waits until all `keys` exist and returns their values."""
        unique = list(dict.fromkeys(keys))  # the server rejects repeated keys
        values = self._wait_for_keys("get", unique, self._timeout_s, count=len(unique))
        by_key = dict(zip(unique, values, strict=True))
        return [by_key[key] for key in keys]

    def multi_set(self, keys: list[str], values: Sequence[str | bytes]) -> None:
        """Sets the values of several keys in one request."""
        fields = []
        for key, value in zip(keys, values, strict=True):
            fields += [key.encode(), _to_bytes(value)]
        self._request("set", *fields)

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Returns as soon as all keys exist. Raises TimeoutError."""
        timeout_s = self._timeout_s if timeout is None else timeout.total_seconds()
        self._wait_for_keys("wait", keys, timeout_s, count=0)

    def check(self, keys: list[str]) -> bool:
        """Returns whether all `keys` exist, without waiting for them."""
        return self._request("check", *map(str.encode, keys)) == [b"1"]

    def add(self, key: str, value: int) -> int:
        """Adds `value` to the counter at `key`, which starts at zero, and returns the sum."""
        return self._request_integer("add", key.encode(), INT64.pack(value))

    def compare_set(
        self, key: str, expected_value: str | bytes, desired_value: str | bytes
    ) -> bytes:
        """Atomically sets `key` to `desired_value` if it holds `expected_value`.

        Returns the resulting value. An empty `expected_value` also matches a missing key.
        """
        arguments = key.encode(), _to_bytes(expected_value), _to_bytes(desired_value)
        return self.client.request_values(1, "compare_set", *arguments, timeout_s=self._timeout_s)[
            0
        ]

    def delete_key(self, key: str) -> bool:
        """Deletes `key` and returns whether it existed."""
        return self._request("delete", key.encode()) == [b"1"]

    def num_keys(self) -> int:
        """Returns the number of keys in the store."""
        return self._request_integer("count")

    def _request(self, operation: str, *arguments: bytes) -> list[bytes]:
        return self.client.request(operation, *arguments, timeout_s=self._timeout_s)

    def _request_integer(self, operation: str, *arguments: bytes) -> int:
        return self.client.request_json(
            operation, *arguments, timeout_s=self._timeout_s, schema=int
        )

    def _wait_for_keys(
        self, operation: str, keys: list[str], timeout_s: float, count: int
    ) -> list[bytes]:
        timeout_ms = b"%d" % int(1000 * timeout_s)
        return self.client.request_values(
            count, operation, timeout_ms, *map(str.encode, keys), timeout_s=timeout_s
        )


def _to_bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)
