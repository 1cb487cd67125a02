"""Reduces named scalars over all ranks without blocking, for `averaging.all_reduce`.

In each round, a rank sends one of its scalars in the status header, as a hash of the name and the
value. Names take turns, and changed values go first. Every rank stores the latest value that it has
received from every other rank.

At the end of the run, the ranks exchange their last values in a blocking collective, but only if a
script has called `all_reduce`. A rank negates its keys until then, because the library publishes
scalars too.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import threading
import warnings
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Any

import numpy as np
from torch import Tensor

from lasgd.library.common.devices import HostCopy
from lasgd.library.common.errors import PeerError, unknown_name_error
from lasgd.library.common.protocol import PositiveCount, Rank, decode_all, encode
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.core.status_header import RankMetricField
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.monitoring.metrics_logger import check_scalar, to_float

OPS = ("mean", "sum")


class ScalarReducer(RuntimeComponent):
    """Holds the latest scalars of all ranks.

    Its lock is never held during network or device operations.
    """

    def __init__(self, group: RankGroup, timeout_s: float):
        self._group = group
        self._timeout_s = timeout_s

        self._lock = threading.Lock()
        self._values: defaultdict[int, dict[int, float]] = defaultdict(dict)  # by key, then by rank
        # This rank's keys, least recently sent first, and whether each has changed since.
        self._turns: dict[int, bool] = {}

        # GPU tensors on their way to the host, each with its key.
        self._copies: deque[tuple[int, HostCopy]] = deque()
        self._script_keys: set[int] = set()  # the keys that this rank's script has used
        self._needs_final_exchange = False
        self._has_ended = False

    def reduce(self, name: str, value: float | Tensor | None, op: str) -> float:
        """Publishes `value` unless it is None, and reduces the latest values of all ranks."""
        if op not in OPS:
            raise unknown_name_error("op", op, OPS)
        key = _key(name)
        self._script_keys.add(key)
        if isinstance(value, Tensor):
            self._publish_tensor(key, name, value)
        elif value is not None:
            self._publish(key, to_float(name, value))
        self._publish_copies(waits=False)

        by_rank = self.values(name)
        members = self._group.members
        if self._has_ended and len(members) > 1 and by_rank.keys() == {self._group.rank}:
            warnings.warn(
                f"all_reduce returns only this rank's value of {name!r}, because no other rank has "
                "published one before the end of the run. After the run, use "
                "torch.distributed.all_reduce",
                stacklevel=3,
            )

        ranks = sorted(by_rank)
        if op == "sum":  # it includes the ranks that have left
            return _add_in_order([by_rank[rank] for rank in ranks])
        numbers = [by_rank[rank] for rank in ranks if rank in members]
        if not numbers:
            return math.nan
        return _add_in_order(numbers) / len(numbers)

    def _publish_tensor(self, key: int, name: str, value: Tensor) -> None:
        check_scalar("all_reduce", name, value)
        if not value.is_cpu and not self._has_ended:
            # Reading it would synchronize the GPU, so it is published once its copy has arrived.
            self._copies.append((key, HostCopy(value)))
        else:
            self._publish(key, to_float(name, value.detach()))

    def values(self, name: str) -> dict[int, float]:
        """Returns the latest value of each rank that has published one."""
        with self._lock:
            return dict(self._values[_key(name)])

    def state(self) -> list[Any]:
        """Returns the values that the script uses, for the followers of a node."""
        with self._lock:
            return [(key, list(self._values[key].items())) for key in self._script_keys]

    def load_state(self, state: list[Any]) -> None:
        """Replaces the values with those of a result of `state`."""
        with self._lock:
            self._values.update((key, dict(by_rank)) for key, by_rank in state)

    def publish_internal(self, name: str, value: float) -> None:
        """Publishes a scalar of the library, which needs no exchange at the end of the run."""
        self._publish(_key(name), value)

    def next_entry(self) -> tuple[int, float]:
        """Returns the key and the value to send in the next round, or zeros.

        Called on the communicator thread.
        """
        with self._lock:
            if not self._turns:
                return 0, 0.0
            # `max` returns the first key that has changed, or else the first of all.
            key = max(self._turns, key=self._turns.__getitem__)
            # Inserting it again moves it to the end of the queue.
            del self._turns[key]
            self._turns[key] = False
            value = self._values[key][self._group.rank]
            if not self._script_keys:
                return -key, value
            return key, value

    def update(self, members: Sequence[int], table: np.ndarray) -> None:
        """Stores the other ranks' scalars from the status `table` of a round.

        Called on the communicator thread.
        """
        entries = table[:, RankMetricField.SCALAR_KEY : RankMetricField.SCALAR_VALUE + 1].tolist()
        # This depends on the latest table alone, so that a rank that has just joined agrees with
        # the others on whether to enter the final collective.
        self._needs_final_exchange = any(signed_key > 0 for signed_key, _ in entries)
        with self._lock:
            for rank, (signed_key, value) in zip(members, entries, strict=True):
                # This rank's own value may have changed since the round began.
                if not signed_key or rank == self._group.rank:
                    continue
                self._values[abs(int(signed_key))][rank] = value

    def set_members(self, members: Sequence[int]) -> None:
        """Sends all values again, because the members are new or may have missed a round."""
        with self._lock:
            self._turns = dict.fromkeys(self._turns, True)

    def wait_finalized(self) -> None:
        """Exchanges the last values, so that all ranks get the same exact results.

        A lost rank keeps its older ones.
        """
        self._publish_copies(waits=True)
        if self._needs_final_exchange:
            with contextlib.suppress(PeerError):
                self._group.wait_retrying(self._wait_exchanged, self._timeout_s)
        self._has_ended = True

    def _wait_exchanged(self) -> None:
        group = self._group
        entries = []
        for key, by_rank in self._values.items():
            for rank, value in by_rank.items():
                # Former members cannot send their values, and not every rank has received them.
                if rank == group.rank or rank not in group.members:
                    entries.append((key, rank, value))
        payloads = group.wait_exchange("scalars", encode(entries), self._timeout_s)
        by_sender = decode_all(
            payloads, group.members, "scalars", schema=list[tuple[PositiveCount, Rank, float]]
        )
        # If senders disagree about a former member, the lowest rank wins on all ranks.
        for received in reversed(by_sender):
            for key, rank, value in received:
                self._values[key][rank] = value

    def _publish_copies(self, waits: bool) -> None:
        """Publishes the GPU tensors that have arrived on the host, or with `waits` all of them."""
        while self._copies:
            key, copy = self._copies[0]
            if not waits and not copy.is_complete:
                return
            self._copies.popleft()
            self._publish(key, float(copy.wait()))

    def _publish(self, key: int, value: float) -> None:
        rank = self._group.rank
        with self._lock:
            is_unsent = self._turns.get(key, False)
            self._turns[key] = is_unsent or self._values[key].get(rank) != value
            self._values[key][rank] = value


def _key(name: str) -> int:
    # 48 bits are exact in the float64 header, and 0 means that a rank sends no scalar.
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:6]) + 1


def _add_in_order(numbers: list[float]) -> float:
    """Returns the sum with the same rounding on all ranks, whatever their versions of Python."""
    # `sum` has changed in Python 3.12, and `math.fsum` rejects infinities of both signs.
    total = 0.0
    for number in numbers:
        total += number
    return total
