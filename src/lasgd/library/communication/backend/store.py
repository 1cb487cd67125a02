"""The store of a program's process groups, which the first machine's launcher serves."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import timedelta

import torch.distributed as dist

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.communication.network.store_client import StoreClient

_BACKEND_KEY = re.compile("//(cpu|cuda|xpu)//")
"""PyTorch gives this prefix to the keys with which Gloo or NCCL open their own connections."""


class EncryptedStore(dist.Store):
    """A `torch.distributed.Store` whose methods raise DistStoreError after its timeout.

    Keep a Python reference to it for as long as C++ code may use it.
    """

    timeout: timedelta

    def __init__(self, client: StoreClient, prefix: str, timeout: timedelta):
        super().__init__()
        self._client = client
        self._prefix = prefix
        self.set_timeout(timeout)

    def set(self, key: str, value: str | bytes) -> None:
        """Sets the key's value."""
        self._request("set", key, value)

    def get(self, key: str) -> bytes:
        """Waits until the key exists, and returns its value."""
        return self._request("get", key)

    def add(self, key: str, value: int) -> int:
        """Adds to a counter that begins at 0, and returns the sum."""
        return int(self._request("add", key, str(value)))

    def compare_set(self, key: str, expected_value: str, desired_value: str) -> bytes:
        """Replaces the key's value if it is the expected one, and returns the resulting value."""
        return self._request("swap", key, expected_value, desired_value)

    def delete_key(self, key: str) -> bool:
        """Deletes the key, and returns whether it has existed."""
        return self._request("delete", key) == b"1"

    def check(self, keys: Sequence[str]) -> bool:
        """Returns whether all keys exist."""
        return all(self._request("check", key) == b"1" for key in keys)

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Waits until all keys exist."""
        for key in keys:
            self._request("get", key, timeout=timeout)

    deleteKey = delete_key  # the name by which C++ code calls it

    def _request(
        self, operation: str, key: str, *values: str | bytes, timeout: timedelta | None = None
    ) -> bytes:
        if _BACKEND_KEY.search(key):
            raise ConfigurationError(
                "the program passes a backend to new_group, which lasgd can replace only with "
                "PyTorch 2.13 or later. Omit that argument, or use --keep-backend"
            )
        fields = [f"{self._prefix}/{key}", *values]
        arguments = [field.encode() if isinstance(field, str) else field for field in fields]
        timeout_s = (timeout or self.timeout).total_seconds()
        try:
            return b"".join(self._client.request(operation, *arguments, timeout_s=timeout_s))
        except TimeoutError as error:
            raise dist.DistStoreError(f"timed out waiting for the key {key!r}") from error
