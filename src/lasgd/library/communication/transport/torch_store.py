"""Passes a store to Gloo or to `init_process_group`.

This is the only module that cannot be imported without `torch.distributed`, so import it where it
is used.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta

import torch.distributed as dist

from lasgd.library.communication.network.store import PrefixStore, Store


class TorchStore(PrefixStore, dist.Store):  # pyright: ignore[reportIncompatibleMethodOverride]
    """The keys of `store` that start with `prefix`, as a `torch.distributed.Store`.

    Keep a Python reference to it for as long as C++ code may use it. Otherwise torch raises "Not
    implemented".
    """

    timeout: timedelta
    """The default timeout of `wait`, held by the base class."""

    def __init__(self, prefix: str, store: Store):
        PrefixStore.__init__(self, prefix, store)
        dist.Store.__init__(self)

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Returns as soon as all `keys` exist."""
        super().wait(list(keys), timeout or self.timeout)

    def clone(self) -> TorchStore:
        """Returns this store itself. It is thread-safe, so no copy is needed."""
        return self

    def has_extended_api(self) -> bool:
        """Returns True, so that Gloo uses `multi_get`."""
        return True

    deleteKey = PrefixStore.delete_key  # the name by which C++ calls it
