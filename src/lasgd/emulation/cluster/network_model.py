"""A model of a cluster's network, which predicts the duration of messages and all-reduces.

                node 0                                             node 1
    rank 0 ── up, down ─┐                                          ┌─ up, down ── rank 4
    rank 1 ── up, down ─┼─ node up, down ────────── node up, down ─┼─ up, down ── rank 5
    ...                 ┘                                          └  ...

Every rank has its own link, with a bandwidth in each direction. The ranks of a node share the
node's link to other nodes. Messages within a node have no latency.
A message takes latency_s + n_bytes/bandwidth, with the bandwidth of the slowest link on its path.
Source: R. W. Hockney (1994), The communication challenge for MPP, Parallel Computing 20(3).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby

from lasgd.emulation.cluster import all_reduce_schedules
from lasgd.emulation.cluster.spec_syntax import check_value
from lasgd.library.common.errors import ConfigurationError, unknown_name_error
from lasgd.library.communication.transport.cost import (
    halving_doubling_all_reduce_s,
    ring_all_reduce_s,
    tree_all_reduce_s,
)

LinkId = tuple[str, int]
"""Identifies a link: ("up", rank), ("down", rank), ("node up", node) or ("node down", node)."""

PerLink = float | Sequence[float]
"""One value for all ranks (or nodes), or a sequence with a value for each."""

_FLAT_METHODS = {  # the closed form on equal links, and the schedule
    "ring": (ring_all_reduce_s, all_reduce_schedules.ring),
    "halving_doubling": (halving_doubling_all_reduce_s, all_reduce_schedules.halving_doubling),
    "tree": (tree_all_reduce_s, all_reduce_schedules.tree),
}
METHODS = (*_FLAT_METHODS, "hierarchical")
"""The all-reduce algorithms that can be simulated. `hierarchical` requires a network with nodes."""

MESSAGE_HEADER_BYTES = 64
"""The size of a point-to-point message without its tensor."""
STANDARD_MTU_BYTES = 1500
JUMBO_MTU_BYTES = 9000
_TCP_IP_HEADER_BYTES = 52
_ETHERNET_HEADER_BYTES = 14
_MAX_FRAME_S = 3.6e-3  # the time that a jumbo frame takes at 20 Mbit/s
_MAX_CACHED_COSTS = 1024


@dataclass(frozen=True)
class NodeTopology:
    """The grouping of consecutive ranks into nodes, and the nodes' links.

    The last node may have fewer ranks.
    """

    ranks_per_node: int
    up_bytes_per_s: PerLink
    """The bandwidth that all messages leaving a node share."""
    down_bytes_per_s: PerLink | None = None
    """The bandwidth that all messages entering a node share. Defaults to `up_bytes_per_s`."""

    def node_of(self, rank: int) -> int:
        """Returns the index of the node that contains `rank`."""
        return rank // self.ranks_per_node


@dataclass(frozen=True)
class NetworkModel:
    """The bandwidths and latencies between `world_size` simulated ranks.

    A bandwidth of math.inf is unlimited.
    """

    world_size: int
    up_bytes_per_s: PerLink
    """The upload bandwidth of each rank."""
    down_bytes_per_s: PerLink | None = None
    """The download bandwidth of each rank. Defaults to `up_bytes_per_s`."""
    latency_s: PerLink = 0.0
    """The latency of each rank (to other nodes, if there are nodes). A message has the larger one
    of its two ends."""
    nodes: NodeTopology | None = None
    round_s: float = 0.0
    """The minimum duration of an all-reduce of all parameters. A fragment takes proportionally
    less."""
    flow_weight_sigma: float = 0.0
    """How unevenly concurrent messages share a link: the sigma of their log-normal random weights.
    """
    initial_window_bytes: float = math.inf
    """The TCP congestion window at the start of a message. math.inf disables the model of slow
    start."""
    full_window_s: float = 0.1
    """The congestion window stops growing at the bytes that the message's slowest link carries in
    this time."""
    _costs: dict[tuple, tuple[float, float]] = field(
        default_factory=dict, init=False, compare=False, repr=False
    )

    def __post_init__(self) -> None:
        check_value("world_size", self.world_size, self.world_size >= 1, "at least 1")
        check_value(
            "flow_weight_sigma", self.flow_weight_sigma, 0 <= self.flow_weight_sigma <= 2, "0 to 2"
        )
        check_value(
            "full_window_s",
            self.full_window_s,
            0 < self.full_window_s < math.inf,
            "a finite number above 0",
        )
        # Values become floats or tuples, so `isinstance(value, float)` means "equal for all ranks".
        for name in ("up_bytes_per_s", "latency_s", "round_s", "initial_window_bytes"):
            object.__setattr__(self, name, _validate(name, getattr(self, name), self.world_size))
        down = self.up_bytes_per_s
        if self.down_bytes_per_s is not None:
            down = _validate("down_bytes_per_s", self.down_bytes_per_s, self.world_size)
        object.__setattr__(self, "down_bytes_per_s", down)
        if self.nodes is not None:
            object.__setattr__(self, "nodes", _validate_nodes(self.nodes, self.world_size))

    def path(self, source: int, target: int) -> tuple[LinkId, ...]:
        """Returns the links that a message between two ranks crosses.

        A message to the sender itself crosses none.
        """
        if source == target:
            return ()
        between: tuple[LinkId, ...] = ()
        if self.nodes is not None:
            source_node = self.nodes.node_of(source)
            target_node = self.nodes.node_of(target)
            if source_node != target_node:
                between = ("node up", source_node), ("node down", target_node)
        return ("up", source), *between, ("down", target)

    def capacity(self, link: LinkId) -> float:
        """Returns the bandwidth of a link in bytes/s, or math.inf if it is unlimited."""
        kind, index = link
        if kind == "up":
            return _value_at(self.up_bytes_per_s, index)
        if kind == "down":
            return _value_at(self.down_bytes_per_s, index)
        assert self.nodes is not None, "the network has no nodes"
        if kind == "node up":
            return _value_at(self.nodes.up_bytes_per_s, index)
        return _value_at(self.nodes.down_bytes_per_s, index)

    def message_latency_s(self, source: int, target: int) -> float:
        """Returns the one-way latency between two ranks."""
        if source == target:
            return 0.0
        if self.nodes is not None and self.nodes.node_of(source) == self.nodes.node_of(target):
            return 0.0
        if isinstance(self.latency_s, float):
            return self.latency_s
        return max(_value_at(self.latency_s, source), _value_at(self.latency_s, target))

    def message_s(self, source: int, target: int, n_bytes: float) -> float:
        """Returns the duration of a message between two ranks on an otherwise idle network."""
        bandwidth = min(map(self.capacity, self.path(source, target)), default=math.inf)
        return self.message_latency_s(source, target) + n_bytes / bandwidth

    def all_reduce_s(
        self, n_bytes: float, members: Sequence[int], method: str = "ring", *, fraction: float = 1.0
    ) -> float:
        """Returns the duration of an all-reduce on an idle network, once all members have joined.

        `fraction` is the fraction of all parameters that `n_bytes` holds, and scales `round_s`. On
        unequal links the result may be a few latencies too long, because a real rank need not wait
        until a step has ended everywhere.

        Raises ConfigurationError for an unknown method and for `hierarchical` without nodes, and
        ValueError if the members are not distinct ranks.
        """
        # Every method costs a latency plus a time per byte, so one evaluation serves all sizes.
        if method in _FLAT_METHODS and self._has_equal_links:
            closed_form = _FLAT_METHODS[method][0]
            n = len(members)
            bandwidth = min(self.capacity(("up", 0)), self.capacity(("down", 0)))
            latency_s = closed_form(0, n, _value_at(self.latency_s, 0), bandwidth)
            s_per_byte = closed_form(1, n, 0.0, bandwidth)
        else:
            key = (tuple(members), method)
            if key not in self._costs:
                if len(self._costs) >= _MAX_CACHED_COSTS:
                    self._costs.clear()
                self._costs[key] = self._schedule_cost(sorted(members), method)
            latency_s, s_per_byte = self._costs[key]
        return max(self.round_s * fraction, latency_s + s_per_byte * n_bytes)

    @property
    def _has_equal_links(self) -> bool:
        if self.nodes is not None:
            return False
        values = (self.up_bytes_per_s, self.down_bytes_per_s, self.latency_s)
        return all(isinstance(value, float) for value in values)

    def _schedule_cost(self, members: Sequence[int], method: str) -> tuple[float, float]:
        """Returns the latency and the seconds per byte of an all-reduce, summed over its steps."""
        if method not in METHODS:
            raise unknown_name_error("all-reduce method", method, METHODS)
        if (
            not members
            or len(set(members)) < len(members)
            or not 0 <= members[0] <= members[-1] < self.world_size
        ):
            raise ValueError(
                f"members are {members}; expected distinct ranks among {self.world_size}"
            )
        if method in _FLAT_METHODS:
            steps = _FLAT_METHODS[method][1](members)
        elif self.nodes is not None:
            steps = all_reduce_schedules.hierarchical(
                [list(node) for _, node in groupby(members, self.nodes.node_of)]
            )
        else:
            raise ConfigurationError(
                "all-reduce method 'hierarchical' needs a network with nodes, as in "
                "nodes=8x4,inside=10gbit,between=1gbit. Expected nodes, or one of ring, "
                "halving_doubling, tree."
            )
        latency_s = 0.0
        s_per_byte = 0.0
        for step in steps:
            messages_by_link = Counter(link for pair in step.pairs for link in self.path(*pair))
            # Under max-min fairness, the slowest messages are those on the link with the least
            # capacity per message. They all have the same size and rate, so they keep that rate
            # until the step ends.
            min_rate = min(
                self.capacity(link) / messages for link, messages in messages_by_link.items()
            )
            latency_s += step.repeats * max(self.message_latency_s(*pair) for pair in step.pairs)
            s_per_byte += step.repeats * step.fraction / min_rate
        return latency_s, s_per_byte


def _value_at(values: PerLink | None, index: int) -> float:
    assert values is not None  # __post_init__ has filled in the defaults
    if isinstance(values, int | float):
        return values
    return values[index]


def _validate_nodes(nodes: NodeTopology, world_size: int) -> NodeTopology:
    """Returns `nodes` with validated bandwidths, and the default download bandwidth filled in."""
    check_value("ranks_per_node", nodes.ranks_per_node, nodes.ranks_per_node >= 1, "at least 1")
    count = nodes.node_of(world_size - 1) + 1
    up = _validate("up_bytes_per_s", nodes.up_bytes_per_s, count, "node")
    down = up
    if nodes.down_bytes_per_s is not None:
        down = _validate("down_bytes_per_s", nodes.down_bytes_per_s, count, "node")
    return NodeTopology(nodes.ranks_per_node, up, down)


def _validate(name: str, values: PerLink, count: int, owner: str = "rank") -> PerLink:
    """Converts one value, or one per rank or node, to floats.

    Bytes must be positive, times finite and non-negative.
    """
    if isinstance(values, Sequence):
        check_value(
            f"the length of {name}",
            len(values),
            len(values) == count,
            f"{count}, one for each {owner}",
        )
        return tuple(
            _validate_number(f"{name} of {owner} {index}", value)
            for index, value in enumerate(values)
        )
    return _validate_number(name, values)


def _validate_number(name: str, value: float) -> float:
    if "bytes" in name:
        check_value(name, value, value is not None and value > 0, "more than 0")
    else:
        check_value(name, value, 0 <= value < math.inf, "a finite number of at least 0")
    return float(value)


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
    """Returns the fraction of a link's bandwidth that Ethernet, IP and TCP headers leave."""
    payload_bytes = mtu_bytes(bandwidth_bytes_per_s) - _TCP_IP_HEADER_BYTES
    return payload_bytes / frame_bytes(bandwidth_bytes_per_s)
