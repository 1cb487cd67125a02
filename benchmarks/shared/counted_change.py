"""Runs one membership change of real managers in threads, and counts the bytes of each rank."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch
from torch import Tensor, nn

from lasgd.library.communication.rendezvous.base import StaticRendezvous
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.core.algorithm_requests import AllReduceResult
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.replica import Replica
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.core.status_header import HEADER_COLUMNS, RankStatusField
from lasgd.library.runtime.membership.manager import MembershipManager

TIMEOUT_S = 600.0
SAMPLES_PER_RANK = 1_000_000


class CountingTransport:
    """Collectives in shared memory, counted as if each pair of ranks had a connection."""

    bytes_sent = 0

    def __init__(self, rank: int, slots: list[Any], barrier: threading.Barrier):
        self.rank = rank
        self.world_size = len(slots)
        self.traffic_bytes = 0
        """The bytes that this rank has sent and received."""
        self._slots = slots
        self._barrier = barrier

    def wait_exchange(self, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        values = self._wait_all(value)
        received_bytes = sum(map(len, values)) - len(value)
        self.traffic_bytes += (self.world_size - 1) * len(value) + received_bytes
        return values

    def wait_all_to_all(
        self, header: Tensor, sent: Sequence[Tensor], received: Sequence[Tensor], timeout_s: float
    ) -> None:
        for row, rows_of_peer in zip(received, self._wait_all(sent), strict=True):
            if row.numel():
                row.copy_(rows_of_peer[self.rank])
        self._barrier.wait()  # the senders may reuse their memory afterwards
        self.traffic_bytes += 2 * header.nbytes + sum(row.nbytes for row in [*sent, *received])

    def links(self) -> dict[int, Any]:
        return {}

    def leave(self, reason: str | None = None) -> None:
        pass

    def _wait_all(self, value: Any) -> list[Any]:
        self._slots[self.rank] = value
        self._barrier.wait()
        values = list(self._slots)
        self._barrier.wait()
        return values


class _OneChange(StaticRendezvous):
    """Its next generation has all ranks of the transport."""

    def wait_next(self, has_failed: bool) -> Any:
        return self._transport


def change_members(members: int, joining: int = 0, lost: int = 0) -> list[int]:
    """Returns the bytes that each rank sends and receives in a change that leaves `members` ranks.

    Raises AssertionError unless all of them have the same run state afterwards.
    """
    earlier = members - joining + lost
    table = torch.zeros(earlier, HEADER_COLUMNS, dtype=torch.float64)
    table[:, RankStatusField.SAMPLES] = SAMPLES_PER_RANK
    table[:, RankStatusField.WEIGHT] = 1
    slots = [None] * members
    barrier = threading.Barrier(members, timeout=TIMEOUT_S)

    def run_rank(rank: int) -> tuple[int, SharedRunState]:
        transport: Any = CountingTransport(rank, slots, barrier)
        rendezvous = _OneChange(transport)
        run_state = SharedRunState(earlier, samples=10**12)
        if rank < earlier:
            run_state.agree(AllReduceResult(None, table))
        else:
            rendezvous.generation = ""
            rendezvous.is_joining = True
        replica = Replica(nn.Linear(1, 1), RankCounters(1, rank), keeps_mean=True)
        group = RankGroup(rendezvous)
        try:
            MembershipManager(group, replica, run_state, TIMEOUT_S).wait_reconfigured()
        except BaseException:
            barrier.abort()
            raise
        return transport.traffic_bytes, run_state

    with ThreadPoolExecutor(members) as pool:
        traffic, run_states = zip(*pool.map(run_rank, range(members)), strict=True)
    expected = run_states[0].state_dict()
    assert expected["samples"] == earlier * SAMPLES_PER_RANK
    assert all(run_state.state_dict() == expected for run_state in run_states)
    return list(traffic)
