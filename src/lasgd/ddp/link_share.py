"""Limits the rate of the rounds, so that the program's own collectives do not wait behind them.

If those take the share p of the time on the idle link, and rounds use the share s of it, they take
about p / (1 - s). The delay is MAX_DELAY of the time at s = MAX_DELAY / (MAX_DELAY + p).
"""

from __future__ import annotations

import time

from lasgd.common.torch_distributed import count_default_collectives
from lasgd.communication.network.sockets import parse_address
from lasgd.communication.transport.peers import Peers
from lasgd.ddp.machines import Cluster
from lasgd.system.tcp import limit_sending_rate

MAX_DELAY = 0.04
MIN_SHARE = 0.2
MAX_SHARE = 0.85
COLLECTIVE_BYTES = 500
"""What a small collective sends per other rank, including the headers of its packets."""


class LinkShare:
    """Paces the connections of `peers`, unless the link is fast."""

    def __init__(self, cluster: Cluster, peers: Peers):
        self._cluster = cluster
        self._peers = peers
        self._begin_s = time.perf_counter()
        self._earlier = count_default_collectives()

    def update(self) -> None:
        """Adapts the limit to the program's collectives so far. It takes a few milliseconds."""
        if self._cluster.is_fast:
            return
        # In lasgd's backend, only the leaders use the network.
        ranks = len(self._cluster.nodes) if self._cluster.relay else self._peers.world_size
        # A ring all-reduce sends every byte almost twice.
        bytes_per_s = self._cluster.cost.bytes_per_s * 2 * (1 - 1 / ranks)
        n_bytes = (count_default_collectives() - self._earlier) * COLLECTIVE_BYTES * (ranks - 1)
        program_share = max(0, n_bytes) / bytes_per_s / (time.perf_counter() - self._begin_s)
        share = min(MAX_SHARE, max(MIN_SHARE, MAX_DELAY / (MAX_DELAY + program_share)))
        addresses = [parse_address(contact.address) for contact in self._peers.contacts]
        limit = share * bytes_per_s / (len(self._cluster.nodes) - 1)
        limit_sending_rate(addresses, limit)
        self._peers.messenger.max_relayed_bytes_per_s = limit
