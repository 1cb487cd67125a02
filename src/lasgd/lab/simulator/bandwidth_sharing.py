"""A flow-level model of how concurrent messages share the bandwidth of network links.

Rates are max-min fair: no message could be faster without slowing down an equally fast or slower
message. TCP approximates these rates on shared links, and SimGrid's network models compute them.

A new message gets less bandwidth than an old message. TCP doubles its congestion window with each
acknowledged window until the link's queue is full (slow start), and a full queue is shared in
proportion to the windows. A message's weight grows in the same way. Source: RFC 5681, Allman,
Paxson, Blanton (2009), TCP Congestion Control, section 3.1.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from lasgd.errors import InternalError
from lasgd.lab.emulation.cluster.network_model import LinkId, NetworkModel


def max_min_rates[Link: Hashable](
    flows: Sequence[Sequence[Link]],
    capacities: Mapping[Link, float],
    weights: Sequence[float] | None = None,
) -> list[float]:
    """Returns the max-min fair rate of each flow.

    A flow is given as the distinct links that it crosses.

    Progressive filling: all rates rise from 0, in proportion to `weights` (None: equally). When a
    link is full, the flows that cross it keep their rates, and the other rates rise further. A flow
    that crosses no link of finite capacity has the rate math.inf.
    Source: Bertsekas & Gallager (1992), Data Networks, 2nd edition, section 6.5.2.

    F flows over paths of length p take O(F p log(F p)) time. Raises ValueError for a capacity that
    is not positive.
    """
    rates = [math.inf] * len(flows)
    if weights is None:
        weights = [1.0] * len(flows)
    crossing: dict[Link, list[int]] = {}
    for flow, path in enumerate(flows):
        for link in path:
            if capacities[link] != math.inf:
                crossing.setdefault(link, []).append(flow)
    # For each link: its unused capacity, the number of its flows whose rates still rise, and the
    # sum of their weights. A rising flow has the rate `level * weight`.
    remaining = {link: capacities[link] for link in crossing}
    rising = {link: len(crossed_by) for link, crossed_by in crossing.items()}
    slope = {}
    for link, crossed_by in crossing.items():
        slope[link] = math.fsum(weights[flow] for flow in crossed_by)
    for link, capacity in remaining.items():
        if not capacity > 0:
            raise ValueError(f"capacity of {link} is {capacity}; expected more than 0")
    # (level at which the link is full, tie breaker, link). A level is too low once flows have
    # stopped rising because of other links; it is corrected when it comes to the top.
    heap = [(remaining[link] / slope[link], order, link) for order, link in enumerate(crossing)]
    heapq.heapify(heap)
    level = 0.0
    while heap:
        full_at, order, link = heapq.heappop(heap)
        if not rising[link]:
            continue
        now_full_at = max(remaining[link] / slope[link], level)  # only rounding could lower it
        if now_full_at > full_at:
            heapq.heappush(heap, (now_full_at, order, link))
            continue
        level = full_at
        for flow in crossing[link]:
            if rates[flow] != math.inf:
                continue  # another link has already limited this flow
            rates[flow] = level * weights[flow]
            for crossed in flows[flow]:
                if crossed in remaining:
                    remaining[crossed] -= rates[flow]
                    rising[crossed] -= 1
                    slope[crossed] -= weights[flow]
    return rates


class MessageArrival(NamedTuple):
    """A fully transmitted message, and the time at which it arrives, one latency later."""

    at_s: float
    flow: int


@dataclass(slots=True, eq=False)
class _NetworkFlow:
    id: int
    path: tuple[LinkId, ...]
    latency_s: float
    weight: float
    since_s: float
    remaining_bytes: float  # still to be sent at `since_s`
    rate: float = 0.0  # bytes/s since then
    event_s: float = math.inf  # when the window grows next or the last byte leaves
    event_bytes: float = 0.0  # still to be sent at `event_s`
    window_bytes: float = 1.0
    full_bytes: float = 1.0

    def set_window(self, window_bytes: float, full_bytes: float) -> None:
        """Sets the congestion window, up to `full_bytes`, and the point at which it doubles."""
        self.window_bytes = min(window_bytes, full_bytes)
        self.full_bytes = full_bytes
        if self.window_bytes == full_bytes:
            self.event_bytes = 0.0  # the next event is the end of the transfer
        else:
            self.event_bytes = max(self.remaining_bytes - self.window_bytes, 0.0)


class NetworkFlowSimulator:
    """Computes the arrival times of concurrent messages that share network links.

        flow = flows.start(now_s, source, target, n_bytes)
        event_s, flow = flows.next_event()          # valid until another message is started
        for at_s, flow in flows.advance(event_s):   # arrivals, each returned once

    A message occupies its links until its last byte is sent, and arrives one latency later. Ties
    are broken by start order. When messages start, end or grow their windows, the rates of all
    messages that are connected to them through shared links are recomputed, once per instant.
    """

    def __init__(self, network: NetworkModel) -> None:
        self._network = network
        self._now_s = -math.inf
        self._flows: dict[int, _NetworkFlow] = {}
        self._flows_by_link: dict[LinkId, dict[int, _NetworkFlow]] = {}
        # The links whose rates are out of date. Unlike a set, a dictionary has a fixed order.
        self._dirty_links: dict[LinkId, None] = {}
        # A heap of (time, flow id). Outdated entries are not removed: an entry is valid only
        # while its time equals the flow's `event_s`.
        self._events: list[tuple[float, int]] = []
        self._arrivals: list[MessageArrival] = []
        self._started = 0

    def start(
        self, now_s: float, source: int, target: int, n_bytes: float, weight: float = 1.0
    ) -> int:
        """Starts a message and returns its flow id.

        The message's rate on a shared link is proportional to `weight`.

        Raises ValueError if `n_bytes` is negative.
        """
        if not 0 <= n_bytes < math.inf:
            raise ValueError(f"n_bytes is {n_bytes}; expected a finite number from 0 on")
        if now_s != self._now_s:
            self._move_to(now_s)
        network = self._network
        path: tuple[LinkId, ...] = ()
        if n_bytes:
            links = network.path(source, target)
            path = tuple(link for link in links if network.capacity(link) != math.inf)
        latency_s = network.message_latency_s(source, target)
        flow = _NetworkFlow(
            self._started, path, latency_s, weight, since_s=now_s, remaining_bytes=float(n_bytes)
        )
        self._started += 1
        self._flows[flow.id] = flow
        if path:
            if network.initial_window_bytes != math.inf:
                slowest = min(map(network.capacity, path))
                flow.set_window(network.initial_window_bytes, network.full_window_s * slowest)
            for link in path:
                self._flows_by_link.setdefault(link, {})[flow.id] = flow
                self._dirty_links[link] = None
        else:
            self._set_rate(flow, math.inf)
        return flow.id

    def next_event(self) -> tuple[float, int] | None:
        """Returns the time and flow id of the next event, or None if the network is idle.

        An event is the end of a transfer or the growth of a TCP window.
        """
        self._update_rates()
        while self._events:
            event_s, flow_id = self._events[0]
            flow = self._flows.get(flow_id)
            if flow is not None and flow.event_s == event_s:
                return event_s, flow_id
            heapq.heappop(self._events)
        return None

    def advance(self, now_s: float) -> list[MessageArrival]:
        """Advances to `now_s`, and returns the messages transmitted since the last call."""
        self._move_to(now_s)
        arrivals = self._arrivals
        self._arrivals = []
        return arrivals

    def _move_to(self, now_s: float) -> None:
        if not now_s >= self._now_s:
            raise InternalError(f"flows: time runs from {self._now_s} back to {now_s} s")
        while True:
            event = self.next_event()
            if event is None or event[0] > now_s:
                break
            self._now_s = event[0]
            # All events of one instant are processed before the rates are recomputed.
            while self._events and self._events[0][0] == self._now_s:
                _, flow_id = heapq.heappop(self._events)
                flow = self._flows.get(flow_id)
                if flow is not None and flow.event_s == self._now_s:
                    self._process_event(flow)
        self._now_s = now_s

    def _process_event(self, flow: _NetworkFlow) -> None:
        """Doubles the flow's congestion window, or ends the flow if it has no bytes left."""
        for link in flow.path:
            self._dirty_links[link] = None
        if flow.event_bytes:
            flow.remaining_bytes = flow.event_bytes
            flow.since_s = self._now_s
            # `_update_rates` recomputes these two attributes.
            flow.rate = 0.0
            flow.event_s = math.inf
            flow.set_window(2 * flow.window_bytes, flow.full_bytes)
            return
        del self._flows[flow.id]
        self._arrivals.append(MessageArrival(self._now_s + flow.latency_s, flow.id))
        for link in flow.path:
            del self._flows_by_link[link][flow.id]

    def _update_rates(self) -> None:
        """Recomputes the rates of all messages connected to a link whose traffic has changed."""
        if not self._dirty_links:
            return
        affected: dict[int, _NetworkFlow] = {}
        links = list(self._dirty_links)
        for dirty_link in links:  # the list grows during the loop
            for flow in self._flows_by_link.get(dirty_link, {}).values():
                if flow.id not in affected:
                    affected[flow.id] = flow
                    for link in flow.path:
                        if link not in self._dirty_links:
                            self._dirty_links[link] = None
                            links.append(link)
        self._dirty_links.clear()
        flows = [affected[flow_id] for flow_id in sorted(affected)]
        capacities = {link: self._network.capacity(link) for link in links}
        weights = [flow.weight * flow.window_bytes for flow in flows]
        rates = max_min_rates([flow.path for flow in flows], capacities, weights)
        for flow, rate in zip(flows, rates, strict=True):
            if rate != flow.rate:
                self._set_rate(flow, rate)

    def _set_rate(self, flow: _NetworkFlow, rate: float) -> None:
        now_s = self._now_s
        sent_bytes = flow.rate * (now_s - flow.since_s)
        flow.remaining_bytes = max(flow.remaining_bytes - sent_bytes, flow.event_bytes)
        flow.rate = rate
        flow.since_s = now_s
        flow.event_s = now_s + (flow.remaining_bytes - flow.event_bytes) / rate
        heapq.heappush(self._events, (flow.event_s, flow.id))
