"""How messages that are on their way at the same time share the links.

The shares are max-min fair: a message could only get more if another one, which has no more than it, got less. TCP
connections come near to that on shared links, and SimGrid's network models compute it.

A message that has just begun gets a smaller share than one that is well under way. TCP sends a first window and doubles
it with each acknowledged window until the link's queue is full (slow start), and a full queue is shared in proportion
to the windows. With `NetworkModel.first_window_bytes` a message's weight grows in the same way. Source: RFC 5681, Allman,
Paxson, Blanton (2009), TCP Congestion Control, section 3.1.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

from lasgd.errors import ProtocolError
from lasgd.lab.cluster.network_model import NetworkModel, Resource

AnyResource = TypeVar("AnyResource", bound=Hashable)


def max_min_rates(
    flows: Sequence[Sequence[AnyResource]],
    capacities: Mapping[AnyResource, float],
    weights: Sequence[float] | None = None,
) -> list[float]:
    """The max-min fair rate of each flow; a flow is given as the resources that it crosses, each once.

    Progressive filling: all rates rise from 0, in proportion to `weights` (None: equally). When a resource is full, the
    flows that cross it keep their rates, and the others rise further. A flow that crosses no resource of finite
    capacity has the rate math.inf.
    Source: Bertsekas & Gallager (1992), Data Networks, 2nd edition, section 6.5.2.

    With F flows over paths of length p: O(F p log(F p)). Raises ValueError for a capacity that is not positive.
    """
    rates = [math.inf] * len(flows)
    weights = [1.0] * len(flows) if weights is None else weights
    crossing: dict[AnyResource, list[int]] = {}
    for flow, path in enumerate(flows):
        for resource in path:
            if capacities[resource] != math.inf:
                crossing.setdefault(resource, []).append(flow)
    left = {resource: capacities[resource] for resource in crossing}
    rising = {resource: len(crossed_by) for resource, crossed_by in crossing.items()}
    slope = {resource: math.fsum(weights[flow] for flow in crossed_by) for resource, crossed_by in crossing.items()}
    for resource, capacity in left.items():
        if not capacity > 0:
            raise ValueError(f"capacity of {resource} is {capacity}; expected more than 0")
    # (level at which the resource is full, its place, itself). A level is too low once flows have stopped rising
    # because of other resources; it is corrected when it comes to the top.
    heap = [(left[resource] / slope[resource], place, resource) for place, resource in enumerate(crossing)]
    heapq.heapify(heap)
    level = 0.0
    while heap:
        full_at, place, resource = heapq.heappop(heap)
        if not rising[resource]:
            continue
        now_full_at = max(left[resource] / slope[resource], level)  # never falls but by rounding
        if now_full_at > full_at:
            heapq.heappush(heap, (now_full_at, place, resource))
            continue
        level = full_at
        for flow in crossing[resource]:
            if rates[flow] == math.inf:
                rate = rates[flow] = level * weights[flow]
                for crossed in flows[flow]:
                    if crossed in left:
                        left[crossed] -= rate
                        rising[crossed] -= 1
                        slope[crossed] -= weights[flow]
    return rates


class FlowEnd(NamedTuple):
    """A message whose last byte has left its links, and the time at which it arrives, one latency later."""

    at_s: float
    flow: int


@dataclass(slots=True, eq=False)
class _Flow:
    id: int
    path: tuple[Resource, ...]
    latency_s: float
    weight: float
    since_s: float
    left_bytes: float  # still to be sent at `since_s`
    rate: float = 0.0  # bytes/s since then
    turn_s: float = math.inf  # when the window grows next or the last byte leaves
    turn_bytes: float = 0.0  # what is left to be sent at that moment
    window_bytes: float = 1.0
    full_bytes: float = 1.0

    def open_window(self, window_bytes: float, full_bytes: float) -> None:
        """Sets the window, at most `full_bytes`, and the bytes that are left when it grows next."""
        self.window_bytes, self.full_bytes = min(window_bytes, full_bytes), full_bytes
        is_full = self.window_bytes == full_bytes
        self.turn_bytes = 0.0 if is_full else max(self.left_bytes - self.window_bytes, 0.0)


class FlowSimulator:
    """The messages between ranks in virtual time, for a driver that asks when the next one ends.

        flow = flows.start(now_s, source, target, n_bytes)
        turn_s, flow = flows.next_turn()           # valid until another message is started
        for at_s, flow in flows.advance(turn_s):   # arrivals, each returned once

    A message holds its links from its start until its last byte has left them, and arrives one latency later. At equal
    times the message that was started first comes first, so every run is the same.

    When a message starts or ends or its window grows, the rates of all messages are computed anew that are connected to
    it through shared links. Several starts at one time, or several ends, need that once.
    """

    def __init__(self, network: NetworkModel) -> None:
        self._network = network
        self._now_s = -math.inf
        self._flows: dict[int, _Flow] = {}
        self._on: dict[Resource, dict[int, _Flow]] = {}
        self._touched: dict[Resource, None] = {}  # links whose rates are out of date; a dictionary keeps the order
        self._turns: list[tuple[float, int]] = []  # a heap; an entry is valid while it equals its flow's `turn_s`
        self._arrivals: list[FlowEnd] = []
        self._started = 0

    def start(self, now_s: float, source: int, target: int, n_bytes: float, weight: float = 1.0) -> int:
        """Starts a message, whose share of a link is proportional to `weight`; returns its number, counted from 0.

        Raises ValueError if n_bytes is negative.
        """
        if not 0 <= n_bytes < math.inf:
            raise ValueError(f"n_bytes is {n_bytes}; expected a finite number from 0 on")
        if now_s != self._now_s:
            self._move_to(now_s)
        network = self._network
        path = tuple(r for r in network.path(source, target) if network.capacity(r) != math.inf) if n_bytes else ()
        latency_s = network.message_latency_s(source, target)
        flow = _Flow(self._started, path, latency_s, weight, since_s=now_s, left_bytes=float(n_bytes))
        self._started += 1
        self._flows[flow.id] = flow
        if path:
            if network.first_window_bytes != math.inf:
                slowest = min(map(network.capacity, path))
                flow.open_window(network.first_window_bytes, network.full_window_s * slowest)
            for resource in path:
                self._on.setdefault(resource, {})[flow.id] = flow
                self._touched[resource] = None
        else:
            self._set_rate(flow, math.inf)
        return flow.id

    def next_turn(self) -> tuple[float, int] | None:
        """The next time at which a message leaves its links or its window grows, and that message; None without any."""
        self._share_out()
        while self._turns:
            turn_s, id = self._turns[0]
            if (flow := self._flows.get(id)) is not None and flow.turn_s == turn_s:
                return turn_s, id
            heapq.heappop(self._turns)
        return None

    def advance(self, now_s: float) -> list[FlowEnd]:
        """Moves the time on to `now_s`; returns what has left its links since the last call, in the order of time."""
        self._move_to(now_s)
        arrivals, self._arrivals = self._arrivals, []
        return arrivals

    def _move_to(self, now_s: float) -> None:
        if not now_s >= self._now_s:
            raise ProtocolError(f"flows: time runs from {self._now_s} back to {now_s} s")
        while (turn := self.next_turn()) is not None and turn[0] <= now_s:
            self._now_s = turn[0]
            while self._turns and self._turns[0][0] == self._now_s:
                _, id = heapq.heappop(self._turns)
                if (flow := self._flows.get(id)) is not None and flow.turn_s == self._now_s:
                    self._turn(flow)
        self._now_s = now_s

    def _turn(self, flow: _Flow) -> None:
        for resource in flow.path:
            self._touched[resource] = None
        if flow.turn_bytes:
            flow.left_bytes, flow.since_s = flow.turn_bytes, self._now_s
            flow.rate, flow.turn_s = 0.0, math.inf  # until `_share_out` computes them
            flow.open_window(2 * flow.window_bytes, flow.full_bytes)
            return
        del self._flows[flow.id]
        self._arrivals.append(FlowEnd(self._now_s + flow.latency_s, flow.id))
        for resource in flow.path:
            del self._on[resource][flow.id]

    def _share_out(self) -> None:
        """Computes the rates of all messages anew that are connected to a touched link."""
        if not self._touched:
            return
        found: dict[int, _Flow] = {}
        links = list(self._touched)
        for link in links:  # the list grows meanwhile
            for flow in self._on.get(link, {}).values():
                if flow.id not in found:
                    found[flow.id] = flow
                    for resource in flow.path:
                        if resource not in self._touched:
                            self._touched[resource] = None
                            links.append(resource)
        self._touched.clear()
        flows = [found[id] for id in sorted(found)]
        capacities = {link: self._network.capacity(link) for link in links}
        weights = [flow.weight * flow.window_bytes for flow in flows]
        for flow, rate in zip(flows, max_min_rates([flow.path for flow in flows], capacities, weights), strict=True):
            if rate != flow.rate:
                self._set_rate(flow, rate)

    def _set_rate(self, flow: _Flow, rate: float) -> None:
        now_s = self._now_s
        flow.left_bytes = max(flow.left_bytes - flow.rate * (now_s - flow.since_s), flow.turn_bytes)
        flow.rate, flow.since_s = rate, now_s
        flow.turn_s = now_s + (flow.left_bytes - flow.turn_bytes) / rate
        heapq.heappush(self._turns, (flow.turn_s, flow.id))
