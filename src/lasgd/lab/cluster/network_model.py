"""A model of the network: how long messages and all-reduces take between ranks whose links differ.

                      node 0                          backbone                      node 1
    rank 0 ── up, down ──┐                                                     ┌── up, down ── rank 4
    rank 1 ── up, down ──┼── node up, node down ───────────┬─── node up, node down ──┼── up, down ── rank 5
    ...                  ┘                                                     └  ...

Every rank has a link of its own, with a bandwidth in each direction. The ranks of a node also share the node's link to
other nodes, and all messages (between nodes, if there are nodes) share the backbone. A message takes latency_s +
n_bytes/bandwidth, with the bandwidth of the slowest link on its path (Hockney's model). Messages that are on their way
at the same time share the links; flows.py says how.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from lasgd.errors import ConfigurationError, unknown
from lasgd.lab.cluster import all_reduce_schedules as schedules
from lasgd.lab.cluster.all_reduce_schedules import Step
from lasgd.transport.cost import halving_doubling_all_reduce_s, ring_all_reduce_s, tree_all_reduce_s

Resource = tuple[str, int]
"""A link that messages share: ("up", rank), ("down", rank), ("node up", node), ("node down", node), ("backbone", 0)."""

Each = float | Sequence[float]
"""One value for all ranks (or nodes), or a value for each."""

_BACKBONE: Resource = ("backbone", 0)

_METHODS = {
    "ring": (ring_all_reduce_s, schedules.ring),
    "halving_doubling": (halving_doubling_all_reduce_s, schedules.halving_doubling),
    "tree": (tree_all_reduce_s, schedules.tree),
}
"""The closed form of each method on equal links, and its steps."""

METHODS = (*_METHODS, "hierarchical")
"""The methods of all-reduce that are known; `hierarchical` needs nodes."""

_COSTS_KEPT = 1024


class AlphaBeta(NamedTuple):
    """The cost of a message or an all-reduce: latency_s + s_per_byte * n_bytes.

    Source: R. W. Hockney (1994), The communication challenge for MPP, Parallel Computing 20(3).
    """

    latency_s: float
    s_per_byte: float

    def seconds(self, n_bytes: float) -> float:
        """The time that `n_bytes` take."""
        return self.latency_s + self.s_per_byte * n_bytes


@dataclass(frozen=True)
class NodeTopology:
    """Groups of ranks: 0 to ranks_per_node - 1 are in node 0, and so on; the last node may have fewer."""

    ranks_per_node: int
    up_bytes_per_s: Each
    """The bandwidth of each node's link, which is shared by all messages that leave the node."""
    down_bytes_per_s: Each | None = None
    """The same for messages that enter the node. None: as up."""
    inside_latency_s: float = 0.0
    """The latency of a message between two ranks of a node."""

    def of(self, rank: int) -> int:
        """The node that `rank` is in."""
        return rank // self.ranks_per_node


@dataclass(frozen=True)
class NetworkModel:
    """The links between `world_size` ranks. A bandwidth of math.inf means that the link never limits anything."""

    world_size: int
    up_bytes_per_s: Each
    """The bandwidth of each rank's own link for everything that it sends."""
    down_bytes_per_s: Each | None = None
    """The same for everything that it receives. None: as up."""
    latency_s: Each = 0.0
    """The latency of a message between two ranks (in different nodes, if there are nodes): the larger of the two."""
    nodes: NodeTopology | None = None
    backbone_bytes_per_s: float = math.inf
    """The bandwidth that all messages together (between nodes, if there are nodes) have at most."""
    round_s: float = 0.0
    """The least time that an all-reduce of the whole vector takes; a part of the vector takes its share of it."""
    share_spread: float = 0.0
    """How unevenly messages share a link: the standard deviation of the logarithm of their weights."""
    first_window_bytes: float = math.inf
    """The bytes of a message that may be under way when it begins; the window then grows, as flows.py describes."""
    full_window_s: float = 0.1
    """The window grows to the bytes that the message's slowest link carries in this time."""
    _costs: dict[tuple[tuple[int, ...], str], AlphaBeta] = field(
        default_factory=dict, init=False, compare=False, repr=False
    )

    def __post_init__(self) -> None:
        spread, full_s = self.share_spread, self.full_window_s
        _check("world_size", self.world_size, self.world_size >= 1, "at least 1")
        _check("round_s", self.round_s, 0 <= self.round_s < math.inf, "a finite number from 0 on")
        _check("first_window_bytes", self.first_window_bytes, self.first_window_bytes > 0, "more than 0")
        _check("full_window_s", full_s, 0 < full_s < math.inf, "a finite number above 0")
        _check("share_spread", spread, 0 <= spread <= 2, "a number from 0 to 2")
        down = self.up_bytes_per_s if self.down_bytes_per_s is None else self.down_bytes_per_s
        ranks = [(f"rank {rank}", "its") for rank in range(self.world_size)]
        set_field = object.__setattr__
        set_field(self, "up_bytes_per_s", _checked_links("up", self.up_bytes_per_s, ranks))
        set_field(self, "down_bytes_per_s", _checked_links("down", down, ranks))
        set_field(self, "latency_s", _checked_latencies(self.latency_s, self.world_size))
        if not self.backbone_bytes_per_s > 0:
            raise ConfigurationError(
                f"network: rank 0 is isolated: the backbone carries {self.backbone_bytes_per_s!r} bytes/s. "
                "Expected more than 0."
            )
        if self.nodes is not None:
            set_field(self, "nodes", _checked_nodes(self.nodes, self.world_size))

    # Messages

    def path(self, source: int, target: int) -> tuple[Resource, ...]:
        """The links that a message crosses on its way; none if a rank sends to itself."""
        if source == target:
            return ()
        between: tuple[Resource, ...] = ()
        if self.nodes is None:
            if self.backbone_bytes_per_s != math.inf:
                between = (_BACKBONE,)
        elif (here := self.nodes.of(source)) != (there := self.nodes.of(target)):
            between = ("node up", here), _BACKBONE, ("node down", there)
        return ("up", source), *between, ("down", target)

    def capacity(self, resource: Resource) -> float:
        """The bandwidth of a link in bytes/s; math.inf where it limits nothing."""
        kind, index = resource
        match kind:
            case "up":
                return _one(self.up_bytes_per_s, index)
            case "down":
                return _one(self.down_bytes_per_s, index)
            case "backbone":
                return self.backbone_bytes_per_s
            case "node up" if self.nodes is not None:
                return _one(self.nodes.up_bytes_per_s, index)
            case "node down" if self.nodes is not None:
                return _one(self.nodes.down_bytes_per_s, index)
        raise ValueError(f"{resource} is not a link of this network")

    def message_latency_s(self, source: int, target: int) -> float:
        """Seconds between the moments at which a message's last byte leaves and arrives."""
        if source == target:
            return 0.0
        if self.nodes is not None and self.nodes.of(source) == self.nodes.of(target):
            return self.nodes.inside_latency_s
        if isinstance(self.latency_s, float):
            return self.latency_s
        return max(_one(self.latency_s, source), _one(self.latency_s, target))

    def message_s(self, source: int, target: int, n_bytes: float) -> float:
        """Seconds that a message takes when nothing else is on its links."""
        slowest = min(map(self.capacity, self.path(source, target)), default=math.inf)
        return self.message_latency_s(source, target) + n_bytes / slowest

    # Collectives

    def all_reduce_s(
        self, n_bytes: float, members: Sequence[int], method: str = "ring", *, share: float = 1.0
    ) -> float:
        """Seconds that an all-reduce of `n_bytes` takes from when the last member joins.

        `share` is the share of the whole vector that these bytes hold: `round_s` is the least time of the whole vector.
        Raises the same errors as `all_reduce_cost`.
        """
        return max(self.round_s * share, self.all_reduce_cost(members, method).seconds(n_bytes))

    def all_reduce_cost(self, members: Sequence[int], method: str = "ring") -> AlphaBeta:
        """The cost of an all-reduce among `members` when nothing else is on the links.

        It is the sum over the method's steps (schedules.py), each of which takes the largest latency and as long as its
        slowest message. On equal links that is the closed form. On unequal links it may be a few latencies too much,
        because a real rank need not wait until a step has ended everywhere.

        Raises ConfigurationError for an unknown method and for `hierarchical` without nodes, and ValueError for members
        that are not distinct ranks.
        """
        if method not in METHODS:
            raise unknown("all-reduce method", method, METHODS)
        if self._is_equal and method in _METHODS:
            return self._cost_on_equal_links(len(members), _METHODS[method][0])
        key = (tuple(members), method)
        if key not in self._costs:
            if len(self._costs) >= _COSTS_KEPT:
                self._costs.clear()
            self._costs[key] = self._cost_of(self._steps(sorted(members), method))
        return self._costs[key]

    @property
    def _is_equal(self) -> bool:
        each = (self.up_bytes_per_s, self.down_bytes_per_s, self.latency_s)
        return self.nodes is None and self.backbone_bytes_per_s == math.inf and all(isinstance(e, float) for e in each)

    def _cost_on_equal_links(self, n: int, cost: Callable[[float, int, float, float], float]) -> AlphaBeta:
        # Ranks send and receive at the same time, so the slower direction decides.
        bandwidth = min(_one(self.up_bytes_per_s, 0), _one(self.down_bytes_per_s, 0))
        return AlphaBeta(cost(0, n, _one(self.latency_s, 0), bandwidth), cost(1, n, 0.0, bandwidth))

    def _steps(self, members: Sequence[int], method: str) -> list[Step]:
        if not members or len(set(members)) < len(members) or not 0 <= members[0] <= members[-1] < self.world_size:
            raise ValueError(f"members are {members}; expected distinct ranks among {self.world_size}")
        if method in _METHODS:
            return _METHODS[method][1](members)
        if self.nodes is None:
            raise ConfigurationError(
                "all-reduce method 'hierarchical' needs a network with nodes, as in "
                "nodes=8x4,inside=10gbit,between=1gbit. Expected nodes, or one of ring, halving_doubling, tree."
            )
        by_node: dict[int, list[int]] = {}
        for rank in members:
            by_node.setdefault(self.nodes.of(rank), []).append(rank)
        return schedules.hierarchical(list(by_node.values()))

    def _cost_of(self, steps: Sequence[Step]) -> AlphaBeta:
        latency_s = s_per_byte = 0.0
        for step in steps:
            crossing = Counter(resource for pair in step.pairs for resource in self.path(*pair))
            # With max-min fair shares, the slowest messages are those on the link that has the least capacity for each
            # of its messages. All messages of that link are equally slow and long, so they keep that rate to the end
            # of the step.
            slowest = min(self.capacity(resource) / messages for resource, messages in crossing.items())
            latency_s += step.times * max(self.message_latency_s(*pair) for pair in step.pairs)
            s_per_byte += step.times * step.share / slowest
        return AlphaBeta(latency_s, s_per_byte)


def _one(values: Each | None, index: int) -> float:
    if isinstance(values, int | float):
        return values
    assert values is not None  # __post_init__ has filled it in
    return values[index]


def _check(name: str, value: object, is_right: bool, expected: str) -> None:
    if not is_right:
        raise ConfigurationError(f"network: {name} is {value!r}; expected {expected}.")


def _checked_links(way: str, given: Each, ends: Sequence[tuple[str, str]]) -> float | tuple[float, ...]:
    """`given` as floats. For errors, `ends` say who needs each link and whose it is, as in ("rank 3", "its")."""
    is_one = isinstance(given, int | float)
    values = [given] if is_one else list(given)
    if len(values) > len(ends):
        raise ConfigurationError(
            f"network: {len(values)} {way} links are given for {len(ends)}; expected one for each."
        )
    for k, (who, whose) in enumerate(ends[:1] if is_one else ends):
        is_missing = k >= len(values) or values[k] is None
        if is_missing or not values[k] > 0:
            found = f"is missing ({len(values)} for {len(ends)})" if is_missing else f"has {values[k]!r} bytes/s"
            raise ConfigurationError(
                f"network: {who} is isolated: {whose} {way} link {found}. Every rank needs more than 0 bytes/s in each "
                "direction."
            )
    return float(given) if is_one else tuple(map(float, values))


def _checked_latencies(given: Each, world_size: int) -> float | tuple[float, ...]:
    is_one = isinstance(given, int | float)
    values = [given] if is_one else list(given)
    if not is_one and len(values) != world_size:
        raise ConfigurationError(
            f"network: {len(values)} latencies are given for {world_size} ranks; expected as many."
        )
    for rank, value in enumerate(values):
        _check(f"latency_s of rank {rank}", value, 0 <= value < math.inf, "a finite number from 0 on")
    return float(given) if is_one else tuple(map(float, values))


def _checked_nodes(nodes: NodeTopology, world_size: int) -> NodeTopology:
    size, latency_s = nodes.ranks_per_node, nodes.inside_latency_s
    _check("ranks_per_node", size, size >= 1, "at least 1")
    _check("inside_latency_s", latency_s, 0 <= latency_s < math.inf, "a finite number from 0 on")
    ends = [(f"rank {first}", f"node {first // size}'s") for first in range(0, world_size, size)]
    down = nodes.up_bytes_per_s if nodes.down_bytes_per_s is None else nodes.down_bytes_per_s
    up = _checked_links("up", nodes.up_bytes_per_s, ends)
    return NodeTopology(size, up, _checked_links("down", down, ends), inside_latency_s=float(latency_s))


ORDINARY_BYTES = 1500
MAX_BYTES = 9000
MAX_S = 3.6e-3
"""The longest time that a frame may take; on slow links long frames would take much longer."""

_TCP_BYTES, _ETHERNET_BYTES = 52, 14  # headers: 20 bytes of IP and 32 of TCP with time stamps; 14 around the packet


def mtu_bytes(bandwidth_bytes_per_s: float) -> int:
    """The longest IP packet: 1500 bytes on slow links, up to 9000 bytes from 20 mbit/s on."""
    return round(min(MAX_BYTES, max(ORDINARY_BYTES, MAX_S * bandwidth_bytes_per_s)))


def frame_bytes(bandwidth_bytes_per_s: float) -> int:
    """The longest frame, as the kernel's filter counts it."""
    return mtu_bytes(bandwidth_bytes_per_s) + _ETHERNET_BYTES


def payload_fraction(bandwidth_bytes_per_s: float) -> float:
    """The share of a link's bandwidth that is left for the ranks' data when frames are full."""
    mtu = mtu_bytes(bandwidth_bytes_per_s)
    return (mtu - _TCP_BYTES) / (mtu + _ETHERNET_BYTES)


def bucket_bytes(bandwidth_bytes_per_s: float) -> tuple[int, int]:
    """Burst and queue limit of the token bucket; at 20 mbit/s, 25 kB and 200 ms of waiting.

    After a pause, a burst passes at once. So it must be small beside a fragment of 150 kB, and beside the pauses
    between rounds, in which the bucket fills again: at most 128 KiB and 10 ms. But it must hold two full frames, or
    nothing passes, and 1 ms, or the kernel wakes up too rarely to reach the rate. The queue holds 200 ms and at least
    64 KiB, because TCP sends that much at once.
    """
    two_frames = 2 * frame_bytes(bandwidth_bytes_per_s)
    ten_ms, one_ms = 1e-2 * bandwidth_bytes_per_s, 1e-3 * bandwidth_bytes_per_s
    burst = round(max(two_frames, min(128 * 1024, ten_ms), one_ms))
    return burst, burst + round(max(64 * 1024, 0.2 * bandwidth_bytes_per_s))
