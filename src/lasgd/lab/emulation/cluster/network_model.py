"""A model of a cluster's network, which predicts the duration of messages and all-reduces.

Every rank has its own link, with a bandwidth in each direction. A message takes
latency_s + n_bytes/bandwidth, with the bandwidth of the slower of its two links.
Source: R. W. Hockney (1994), The communication challenge for MPP, Parallel Computing 20(3).
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from lasgd.lab.emulation.cluster.cost import ring_all_reduce_s

LinkId = tuple[str, int]
"""Identifies one direction of a rank's link: ("up", rank) or ("down", rank)."""

PerRank = float | Sequence[float]
"""One value for all ranks, or a sequence with a value for each rank."""

MESSAGE_HEADER_BYTES = 64
"""The size of a point-to-point message without its tensor."""
STANDARD_MTU_BYTES = 1500
JUMBO_MTU_BYTES = 9000
_TCP_IP_HEADER_BYTES = 52
_ETHERNET_HEADER_BYTES = 14
_MAX_FRAME_S = 3.6e-3  # the time that a jumbo frame takes at 20 Mbit/s


class NetworkModel:
    """The bandwidths and latencies between `world_size` simulated ranks.

    Args:
        up_bytes_per_s: The upload bandwidth. math.inf is unlimited.
        down_bytes_per_s: The download bandwidth. Defaults to the upload bandwidth.
        latency_s: The one-way latency. A message has the larger latency of its two ranks.
        flow_weight_sigma: How unevenly concurrent messages share a link, as the sigma of their
            log-normal random weights.
        initial_window_bytes: The TCP congestion window at the start of a message. math.inf
            disables the model of slow start.
        full_window_s: The congestion window stops growing at the bytes that the message's slower
            link carries in this time.
    """

    def __init__(
        self,
        world_size: int,
        up_bytes_per_s: PerRank,
        down_bytes_per_s: PerRank | None = None,
        latency_s: PerRank = 0.0,
        *,
        flow_weight_sigma: float = 0.0,
        initial_window_bytes: float = math.inf,
        full_window_s: float = 0.1,
    ):
        self.world_size = world_size
        self.flow_weight_sigma = flow_weight_sigma
        self.initial_window_bytes = initial_window_bytes
        self.full_window_s = full_window_s
        self._latencies_s = self._by_rank(latency_s)
        self._capacities = {
            "up": self._by_rank(up_bytes_per_s),
            "down": self._by_rank(down_bytes_per_s or up_bytes_per_s),
        }

    def _by_rank(self, values: PerRank) -> Sequence[float]:
        if not isinstance(values, Sequence):
            return [values] * self.world_size
        if len(values) != self.world_size:
            raise ValueError(f"got {len(values)} links for {self.world_size} ranks")
        return values

    def path(self, source: int, target: int) -> tuple[LinkId, ...]:
        """Returns the links that a message between two different ranks crosses."""
        return ("up", source), ("down", target)

    def capacity(self, link: LinkId) -> float:
        """Returns the bandwidth of a link in bytes/s, or math.inf if it is unlimited."""
        direction, rank = link
        return self._capacities[direction][rank]

    def message_latency_s(self, source: int, target: int) -> float:
        """Returns the one-way latency between two different ranks."""
        return max(self._latencies_s[source], self._latencies_s[target])

    def all_reduce_s(self, n_bytes: float) -> float:
        """Returns the duration of a ring all-reduce on an idle network, once all ranks have joined.

        Each step of the ring takes as long as the slowest link needs. On unequal links, the result
        may be a few latencies too long, because a real rank need not wait until a step has ended on
        all ranks.
        """
        bandwidth = min(*self._capacities["up"], *self._capacities["down"])
        latency_s = ring_all_reduce_s(0, self.world_size, max(self._latencies_s), bandwidth)
        s_per_byte = ring_all_reduce_s(1, self.world_size, 0.0, bandwidth)
        return latency_s + s_per_byte * n_bytes


def mtu_bytes(bandwidth_bytes_per_s: float) -> int:
    """Returns the MTU of an emulated link: 1500 bytes if it is slow, and 9000 from 20 Mbit/s.

    The kernel uses a timer for each frame at both ends of a link. With standard frames, 4 ranks at
    20 Mbit/s need 13,000 timers per second on the cores that the ranks compute on, so fast links
    use jumbo frames.
    """
    return round(
        min(JUMBO_MTU_BYTES, max(STANDARD_MTU_BYTES, _MAX_FRAME_S * bandwidth_bytes_per_s))
    )


def frame_bytes(bandwidth_bytes_per_s: float) -> int:
    """Returns the size of a full Ethernet frame on an emulated link with this bandwidth."""
    return mtu_bytes(bandwidth_bytes_per_s) + _ETHERNET_HEADER_BYTES


def payload_fraction(bandwidth_bytes_per_s: float) -> float:
    """Returns the fraction of a link's bandwidth left after Ethernet, IP and TCP headers."""
    payload_bytes = mtu_bytes(bandwidth_bytes_per_s) - _TCP_IP_HEADER_BYTES
    return payload_bytes / frame_bytes(bandwidth_bytes_per_s)
