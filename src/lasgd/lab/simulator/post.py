"""Carries messages from rank to rank in virtual time."""

from __future__ import annotations

import dataclasses
import random
from collections import deque
from collections.abc import Callable

from lasgd.core.requests import Channel, Message
from lasgd.lab.simulator.clock import Clock
from lasgd.lab.simulator.flows import Flows
from lasgd.lab.simulator.network_models import Each, Network

HEAD_BYTES = 64
"""Bytes that a message sends in addition to its values."""


class Delivery:
    """A message on its way to `target`."""

    __slots__ = ("act", "box", "message", "n_bytes", "target")

    def __init__(self, act: Callable[[Delivery], None], target: int, box: Channel, message: Message, n_bytes: int):
        self.act, self.target, self.box, self.message, self.n_bytes = act, target, box, message, n_bytes


class Post:
    """Carries messages over the network's links; messages that are on their way at the same time share them.

    Each pair of ranks has one connection in each direction: messages cross it one after another and arrive in the order
    in which they were sent. A message from a rank to itself arrives at once.

    TCP gives messages that begin together unequal shares of a link, by chance. That matters: with equal shares, ranks
    that have once asked a server at the same moment would do so for ever, and the link would be idle in between. So
    each message has a random weight, with the network's `share_spread`; every run draws the same weights.
    """

    def __init__(self, clock: Clock, network: Network, deliver: Callable[[Delivery], None]):
        self._clock, self._deliver = clock, deliver
        self._flows, self._spread = Flows(network), network.share_spread
        self._draw = random.Random(0)
        self._crossing: dict[int, Delivery] = {}  # by flow
        self._behind: dict[tuple[int, int], deque[Delivery]] = {}  # by connection, while something crosses it
        self._next: _Look | None = None

    def send(self, target: int, box: Channel, message: Message, n_bytes: int) -> None:
        """Sends `message` now; `deliver` is called when it has arrived."""
        delivery = Delivery(self._deliver, target, box, message, n_bytes)
        if message.source == target:
            self._clock.at(self._clock.now_s, delivery)
            return
        behind = self._behind.get((message.source, target))
        if behind is None:
            self._behind[message.source, target] = deque()
            self._start(delivery)
        else:
            behind.append(delivery)

    def close(self) -> None:
        """Stops delivering, and drops the reference to the receiver."""
        self._deliver = lambda delivery: None

    def _start(self, delivery: Delivery) -> None:
        weight = self._draw.lognormvariate(0.0, self._spread) if self._spread else 1.0
        flow = self._flows.start(self._clock.now_s, delivery.message.source, delivery.target, delivery.n_bytes, weight)
        self._crossing[flow] = delivery
        self._look_at(self._clock.now_s)  # after the other messages that start at this moment

    def _look_at(self, at_s: float) -> None:
        """Schedules a look at the flows for `at_s`, unless an earlier look is due, which will schedule the next one."""
        if self._next is None or at_s < self._next.at_s:
            self._next = _Look(self._look, at_s)
            self._clock.at(at_s, self._next)

    def _look(self, look: _Look) -> None:
        if look is not self._next:
            return
        self._next = None
        for arrives_s, flow in self._flows.advance(look.at_s):
            delivery = self._crossing.pop(flow)
            self._clock.at(arrives_s, delivery)
            connection = delivery.message.source, delivery.target
            if self._behind[connection]:
                self._start(self._behind[connection].popleft())
            else:
                del self._behind[connection]
        if (turn := self._flows.next_turn()) is not None:
            self._look_at(turn[0])


class _Look:
    __slots__ = ("act", "at_s")

    def __init__(self, act: Callable[[_Look], None], at_s: float):
        self.act, self.at_s = act, at_s


def links_for_messages(network: Network, vector_bytes: int) -> Network:
    """`network` for single messages, with links that are as slow as its `round_s` implies.

    In a ring all-reduce that takes `round_s`, each rank sends 2 (n-1)/n of the whole vector in that time.
    """
    n = network.world_size
    if not network.round_s or n == 1:
        return network
    most = 2 * (n - 1) / n * vector_bytes / network.round_s
    down = network.down_bytes_per_s
    return dataclasses.replace(
        network,
        up_bytes_per_s=_at_most(network.up_bytes_per_s, most),
        down_bytes_per_s=None if down is None else _at_most(down, most),
    )


def _at_most(values: Each, most: float) -> Each:
    return min(values, most) if isinstance(values, int | float) else [min(value, most) for value in values]
