"""Shares the link between the rounds and the program's own collectives."""

from __future__ import annotations

import threading
import time

from lasgd.ddp.ranks.cluster import Cluster
from lasgd.network.messaging.sockets import parse_address
from lasgd.network.transport.peers import Peers
from lasgd.system.tcp import limit_sending_rate
from lasgd.system.torch_distributed import count_default_collectives

MAX_DELAY = 0.04
MIN_SHARE = 0.2
MAX_SHARE = 0.85
COLLECTIVE_BYTES = 500
"""The bytes that a small collective sends per other rank, including the headers of its packets."""

PROBE_INTERVAL_S = 30.0
PROBE_STEPS = 64
PROBE_SHARE = 16.0
"""The limit would hide that the link has become faster. So the rounds may exceed the measured
bandwidth by this factor for PROBE_STEPS, in which they adapt their format. That happens after at
least PROBE_INTERVAL_S, and in at most a quarter of the steps."""


class LinkShare:
    """Limits the rate of the rounds, so that the program's own collectives do not wait behind them.

    Let those collectives take the fraction p of the time on an idle link. If the rounds use the
    fraction s of the bandwidth, the collectives take about p / (1 - s). They are therefore delayed
    by MAX_DELAY of the total time at s = MAX_DELAY / (MAX_DELAY + p).
    """

    def __init__(self, cluster: Cluster, peers: Peers, columns: int = 1):
        """The `columns` of a sharded model have their own rounds, and share the link equally."""
        self._columns = columns
        self._cluster = cluster
        self._is_fast = cluster.is_fast
        self._peers = peers
        self._begin_s = self._probed_s = time.perf_counter()
        self._earlier = count_default_collectives()
        self._probe_bytes: int | None = None  # the bytes that had been sent when a probe began
        self._lock = threading.Lock()  # for the next two, and the sockets' limit
        self._share = PROBE_SHARE
        self._is_lifted = False

    def add_step(self, steps: int, sent_bytes: int) -> bool:
        """Adapts the limit if that is due. Returns whether the link is faster than was measured."""
        if self._is_fast:
            return False
        elapsed_s = time.perf_counter() - self._probed_s
        phase = steps % (4 * PROBE_STEPS)
        if phase == 0 and elapsed_s > PROBE_INTERVAL_S:
            self._probe_bytes = sent_bytes
            self._probed_s += elapsed_s
            self._limit(PROBE_SHARE)
        elif phase == PROBE_STEPS and self._probe_bytes is not None:
            bytes_per_s = self._columns * (sent_bytes - self._probe_bytes) / elapsed_s
            self._probe_bytes = None
            self.update()
            # A rate limiter passes bursts, so an unchanged link may seem somewhat faster.
            return bytes_per_s > 1.5 * self._bytes_per_s
        elif steps.bit_count() == 1:  # after 1, 2, 4, ... steps
            self.update()
        return False

    def update(self) -> None:
        """Adapts the limit to the link, and to the program's collectives so far."""
        self._is_fast = self._cluster.is_fast
        n_bytes = (count_default_collectives() - self._earlier) * COLLECTIVE_BYTES
        busy_s = max(0, n_bytes) * (self._cluster.ring_size - 1) / self._bytes_per_s
        program_share = busy_s / (time.perf_counter() - self._begin_s)
        self._limit(min(MAX_SHARE, max(MIN_SHARE, MAX_DELAY / (MAX_DELAY + program_share))))

    @property
    def _bytes_per_s(self) -> float:
        # A ring all-reduce sends every byte almost twice.
        return self._cluster.cost.bytes_per_s * 2 * (1 - 1 / self._cluster.ring_size)

    def lift(self, is_lifted: bool) -> None:
        """Lets the rounds have the whole link while the program waits for them. Thread-safe."""
        with self._lock:
            has_changed = is_lifted != self._is_lifted
            self._is_lifted = is_lifted
            if has_changed and not self._is_fast:
                self._apply()

    def _limit(self, share: float) -> None:
        with self._lock:
            self._share = share
            self._apply()

    def _apply(self) -> None:
        """Sets the limit, which takes a few milliseconds."""
        share = PROBE_SHARE if self._is_lifted else self._share
        addresses = [parse_address(contact.address) for contact in self._peers.contacts]
        limit = share * self._bytes_per_s / (len(self._cluster.nodes) - 1) / self._columns
        limit_sending_rate(addresses, min(limit, 2**31 - 1))
        self._peers.messenger.max_relayed_bytes_per_s = limit
