"""All-reduces quantized gradients between the machines, while the backward pass goes on.

It uses lasgd's own connections, so it cannot change the order of the program's collectives. Parts
take turns on a few lanes, each of which has a thread, a channel and on a GPU a stream. The link
thus stays busy while one part is encoded, or waits for its second hop.
"""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lasgd.averaging.compression.quantized_sum import cut_into_parts, wait_quantized_sum
from lasgd.averaging.compression.stochastic import StochasticCodec
from lasgd.ddp.ranks.cluster import Cluster
from lasgd.ddp.ranks.grid import Grid
from lasgd.ddp.ranks.lockstep import Lockstep
from lasgd.errors import PeerError
from lasgd.network.backend.work import Work, WorkQueue
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.transport.peers import Peers
from lasgd.network.transport.zeromq import ZmqTransport
from lasgd.system import devices

LANES = 4


class _Lane:
    def __init__(self, peers: Peers):
        self.group = RankGroup.from_transport(ZmqTransport(peers))
        self.queue = WorkQueue()
        self.find_stream = functools.cache(devices.create_stream)


class GradientExchange:
    """The quantized all-reduces among some ranks, which must all submit the same shapes in turn."""

    def __init__(self, peers: Peers, ranks: Sequence[int], name: str, lockstep: Lockstep):
        """`name` is equal on all `ranks`, and differs from that of any other exchange."""
        self._rank = peers.rank
        self._lockstep = lockstep
        self._lanes = [_Lane(peers.subgroup(ranks, f"{name} {index}")) for index in range(LANES)]
        lockstep.on_failure += [lane.group.abort for lane in self._lanes]
        self._parts = 0
        self._pending: deque[Work] = deque()

    @property
    def bytes_sent(self) -> int:
        """The payload that this rank has sent. Thread-safe."""
        return sum(lane.group.bytes_sent for lane in self._lanes)

    def submit(self, gradients: Iterable[Tensor], codec: StochasticCodec, weight: float) -> None:
        """Begins to replace `gradients` with the sum over the ranks of `weight` times theirs.

        They must be contiguous, and belong to the exchange until `wait` returns.
        """
        for part in cut_into_parts(gradients):
            device = part[0].device
            lane = self._lanes[self._parts % LANES]
            stream = None
            if devices.has_streams(device):
                stream = lane.find_stream(device)
                stream.wait_stream(devices.current_stream(device))
            # The program's random numbers stay as they are, and each run draws the same.
            random = np.random.default_rng([self._rank, self._parts])
            self._parts += 1
            timeout_s = self._lockstep.wait_timeout_s
            run = functools.partial(
                wait_quantized_sum, lane.group, codec, part, weight, random, timeout_s
            )
            self._pending.append(Work(functools.partial(_wait_on_stream, run, device, stream)))
            lane.queue.submit(self._pending[-1], is_async=not devices.is_single_threaded(device))

    def wait(self) -> None:
        """Waits until all submitted gradients hold their sum, for any stream. Raises PeerError."""
        try:
            while self._pending:
                self._pending.popleft().wait()
        except PeerError as error:
            self._lockstep.raise_failure(f"the gradients could not be exchanged: {error}")


class Exchanges:
    """The exchanges of a run: that of the nodes' leaders, and that of a sharded model's column."""

    def __init__(self, cluster: Cluster, lockstep: Lockstep):
        self._cluster = cluster
        self._lockstep = lockstep
        self._exchanges: dict[str, GradientExchange] = {}

    def count_bytes(self) -> int:
        """Returns the compressed gradients that this rank has sent. Thread-safe."""
        return sum(each.bytes_sent for each in list(self._exchanges.values()))

    def submit(
        self, gradients: Iterable[Tensor], codec: StochasticCodec, grid: Grid | None
    ) -> None:
        """Begins to replace `gradients` with their mean, in which a node counts by its ranks."""
        cluster = self._cluster
        name = "shards" if grid else "gradients"
        if name not in self._exchanges:
            ranks = grid.ranks if grid else cluster.leaders
            self._exchanges[name] = GradientExchange(cluster.peers, ranks, name, self._lockstep)
        weight = len(cluster.own_node) / cluster.peers.world_size
        self._exchanges[name].submit(gradients, codec, weight)

    def wait(self) -> None:
        """Waits until all submitted gradients hold their mean. Raises PeerError."""
        for exchange in self._exchanges.values():
            exchange.wait()


def _wait_on_stream(run: functools.partial[None], device: torch.device, stream: Any) -> list:
    with devices.use_stream(device, stream):
        run()
        devices.wait_device(device)
    return []
