"""The store through which Gloo connects the ranks.

Import this module only where it is used, because some builds of PyTorch have no `dist.Store`.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from datetime import timedelta

import torch.distributed as dist

from lasgd.errors import PeerError
from lasgd.network.messaging.message_stream import Priority
from lasgd.network.transport.peers import POLL_INTERVAL_S, Peers


class TorchStore(dist.Store):
    """The `torch.distributed.Store` through which Gloo connects the ranks.

    The store sends each value to all `peers`, and a key is set only once.

    Keep a Python reference to the store for as long as C++ code may use it. Otherwise torch raises
    "Not implemented".
    """

    timeout: timedelta
    """The default timeout of `wait`, held by the base class."""

    def __init__(self, peers: Peers, name: str):
        super().__init__()
        self._peers = peers
        self._channel = f"{peers.channel} {name}"
        self._values: dict[str, bytes] = {}

    def set(self, key: str, value: str | bytes) -> None:
        """Sets the key's value on all ranks."""
        content = value.encode() if isinstance(value, str) else bytes(value)
        for contact in self._peers.contacts:
            self._peers.messenger.send(contact.name, self._channel, key, content, Priority.CONTROL)

    def get(self, key: str) -> bytes:
        """Waits until `key` exists and returns its value."""
        self.wait([key])
        return self._values[key]

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Returns as soon as all `keys` exist. Raises PeerError."""
        deadline_s = time.perf_counter() + (timeout or self.timeout).total_seconds()
        for key in keys:
            while key not in self._values:
                message = self._peers.messenger.wait_receive(self._channel, key, POLL_INTERVAL_S)
                if message is not None:
                    self._values[key] = bytes(message)
                elif self._peers.has_failure() or time.perf_counter() > deadline_s:
                    raise PeerError("a rank has not sent its address")

    def clone(self) -> TorchStore:
        """Returns this store itself. It is thread-safe, so no copy is needed."""
        return self
