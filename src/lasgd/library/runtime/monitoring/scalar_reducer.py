"""Reduces named scalars over all ranks without blocking, for `averaging.all_reduce`.

In each round, a rank sends one of its scalars in the status header, as a hash of the name and the
value. Names take turns, and changed values go first. Every rank stores the latest value that it has
received from every other rank. The key is negated until the rank's script has called `all_reduce`.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import threading
import warnings
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lasgd.library.common.errors import ConfigurationError, PeerError, unknown_name_error
from lasgd.library.common.protocol import PositiveCount, Rank, decode_all, encode
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.core.status_header import RankMetricField
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.monitoring.metrics_logger import to_float

OPS = ("mean", "sum")


class ScalarReducer(RuntimeComponent):
    """Holds the latest scalars of all ranks.

    Its lock is never held during network or device operations.
    """

    def __init__(self, group: RankGroup, timeout_s: float):
        self.after_round: Callable[[int], None] = lambda count: None
        """Called on the communicator thread after each round, with the number of distinct values
        received."""
        self._group = group
        self._timeout_s = timeout_s
        self._lock = threading.Lock()
        self._values: defaultdict[int, dict[int, float]] = defaultdict(dict)  # by key, then by rank
        # this rank's keys, least recently sent first, and whether each has changed
        self._turns: dict[int, bool] = {}
        # key, pinned copy of a CUDA tensor, event after it
        self._copies: deque[tuple[int, Tensor, Any]] = deque()
        self._count = 0
        self._requested: set[int] = set()  # the keys that the script uses
        self._is_called = self._is_used = self._has_ended = False

    def reduce(self, name: str, value: float | Tensor | None, op: str) -> float:
        """Publishes `value` unless it is None, and returns the reduction of all ranks' latest values."""
        if op not in OPS:
            raise unknown_name_error("op", op, OPS)
        key = _key(name)
        self._is_called = True
        self._requested.add(key)
        if isinstance(value, Tensor) and value.numel() != 1:
            raise ConfigurationError(
                f"all_reduce takes single numbers, and {name} has the shape {tuple(value.shape)}"
            )
        if isinstance(value, Tensor) and value.is_cuda and not self._has_ended:
            copy = value.detach().to("cpu", non_blocking=True)
            self._copies.append((key, copy, torch.cuda.current_stream(value.device).record_event()))
        elif value is not None:
            self._publish(
                key, to_float(name, value.detach() if isinstance(value, Tensor) else value)
            )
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
        values = [
            number for rank, number in sorted(by_rank.items()) if op == "sum" or rank in members
        ]
        return (
            float(sum(values)) if op == "sum" else sum(values) / len(values) if values else math.nan
        )

    def values(self, name: str) -> dict[int, float]:
        """Returns the latest value of each rank that has published one."""
        with self._lock:
            return dict(self._values[_key(name)])

    def state(self) -> list[Any]:
        """Returns the values that the script uses, for the followers of a node."""
        with self._lock:
            return [(key, list(self._values[key].items())) for key in self._requested]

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
            # the first that has changed, else the first
            key = max(self._turns, key=self._turns.__getitem__)
            del self._turns[key]
            self._turns[key] = False
            return key if self._is_called else -key, self._values[key][self._group.rank]

    def update(self, members: Sequence[int], table: np.ndarray) -> None:
        """Stores the other ranks' scalars from the status `table` of a round.

        Called on the communicator thread.
        """
        entries = table[:, RankMetricField.SCALAR_KEY : RankMetricField.SCALAR_VALUE + 1].tolist()
        # equal on all ranks, also on those that have just joined
        self._is_used = any(key > 0 for key, _ in entries)
        with self._lock:
            for rank, (key, value) in zip(members, entries, strict=True):
                if key and rank != self._group.rank:
                    self._count += rank not in self._values[abs(int(key))]
                    self._values[abs(int(key))][rank] = value
        self.after_round(self._count)

    def set_members(self, members: Sequence[int]) -> None:
        """Sends all values again, because the members are new or may have missed a round."""
        with self._lock:
            self._turns = dict.fromkeys(self._turns, True)

    def wait_finalized(self) -> None:
        """Exchanges the last values, so that all ranks get the same exact results.

        A lost rank keeps its older ones.
        """
        self._publish_copies(waits=True)
        if self._is_used:
            with contextlib.suppress(PeerError):
                self._group.wait_retrying(self._wait_exchanged, self._timeout_s)
        self._has_ended = True

    def _wait_exchanged(self) -> None:
        group = self._group
        known = [
            (key, rank, value)
            for key, by_rank in self._values.items()
            for rank, value in by_rank.items()
        ]
        entries = [
            entry for entry in known if entry[1] == group.rank or entry[1] not in group.members
        ]
        payloads = group.wait_exchange("scalars", encode(entries), self._timeout_s)
        by_sender = decode_all(
            payloads, group.members, "scalars", schema=list[tuple[PositiveCount, Rank, float]]
        )
        for received in reversed(by_sender):
            for key, rank, value in received:
                self._values[key][rank] = value

    def _publish_copies(self, waits: bool) -> None:
        while self._copies and (waits or self._copies[0][2].query()):
            key, copy, event = self._copies.popleft()
            event.synchronize()
            self._publish(key, float(copy))

    def _publish(self, key: int, value: float) -> None:
        with self._lock:
            self._turns[key] = (
                self._turns.get(key) or self._values[key].get(self._group.rank) != value
            )
            self._values[key][self._group.rank] = value


def _key(name: str) -> int:
    # exact in float64, and never 0
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:6]) + 1
