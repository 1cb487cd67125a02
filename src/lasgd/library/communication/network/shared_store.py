"""The client side of the key-value store."""

from __future__ import annotations

from lasgd.library.communication.network.store_client import StoreClient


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
        """Sets the key's value unless it has one, and returns the resulting value."""
        return self._request("claim", key, value)

    def get(self, key: str) -> bytes:
        """Waits until `key` exists and returns its value."""
        return self._request("get", key)

    def check(self, keys: list[str]) -> bool:
        """Returns whether all `keys` exist, without waiting for them."""
        return all(self._request("check", key) == b"1" for key in keys)

    def _request(self, operation: str, key: str, *values: bytes) -> bytes:
        [result] = self.client.request_values(
            1, operation, key.encode(), *values, timeout_s=self._timeout_s
        )
        return result
