"""What the activities of virtual ranks ask for beside local steps and rounds: messages, and when to exchange.

request          answered
Send             at once; the message is under way (post.py)
Receive          when a message is there; Stop when the end is agreed and none is, if it is asked so
NextExchange     not_before_s after the latest one was due, the first one with the rank's first gradient; Stop when
                 the end is agreed
"""

from __future__ import annotations

import dataclasses
import random
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

from lasgd.core.requests import Answer, Channel, Message, NextExchange, Receive, Send, Stop
from lasgd.lab.cluster.network_model import Each, NetworkModel
from lasgd.lab.simulator.bandwidth_sharing import FlowSimulator
from lasgd.lab.simulator.rank_state import Process, ScheduledCall
from lasgd.lab.simulator.virtual_clock import EventClock


class Waiting:
    """In place of an answer: it will come."""


WAITING = Waiting()


class Driver(Protocol):
    """Who runs the activities."""

    def advance(self, process: Process, answer: Answer = None) -> None:
        """Resumes an activity with what it has waited for."""
        ...

    def end_to_wait(self, process: Process, is_stopped: bool = False) -> None:
        """It goes on from here; `is_stopped`: it will not finish its local step."""
        ...


class Mailboxes:
    """What the virtual ranks write to each other, and who waits for it."""

    def __init__(self, clock: EventClock, network: NetworkModel, vector_bytes: int, driver: Driver):
        self._clock, self._driver = clock, driver
        self._post = Post(clock, links_for_messages(network, vector_bytes), self._arrive)
        self._boxes: tuple[Sequence[Process], ...] = ()

    def open(self, compute: Sequence[Process], exchange: Sequence[Process]) -> None:
        """Says whose the boxes are, by rank, in the order of `Channel`."""
        self._boxes = (compute, exchange)

    def ask(self, process: Process, request: object) -> Answer | Waiting:
        """Carries a request out. WAITING where the answer comes later, None of a Send; LookupError for others."""
        if isinstance(request, Send):
            return self._send(process, request)
        if isinstance(request, Receive):
            return self._receive(process, request)
        if isinstance(request, NextExchange):
            return self._wait_due(process, request)
        raise LookupError

    def end(self) -> None:
        """The end is agreed: nobody waits any more but for what must come."""
        for processes in self._boxes:
            for process in processes:
                asked = process.receiving
                if process.due is not None:
                    process.due = None
                    self._driver.advance(process, Stop())
                elif asked is not None and asked.until_end:
                    process.receiving = None
                    if process.is_compute:
                        self._driver.end_to_wait(process, is_stopped=True)
                    self._driver.advance(process, Stop())

    def close(self) -> None:
        """The run is over."""
        self._post.close()

    def waiting(self) -> list[tuple[int, int | None]]:
        """(rank, for whom) of each activity that waits for a message."""
        return [(p.index, p.receiving.peer) for box in self._boxes for p in box if p.receiving is not None]

    # Messages

    def _send(self, process: Process, request: Send) -> None:
        values = None if request.values is None else request.values.clone()
        message = Message(process.index, values, request.weight, request.note)
        n_bytes = HEAD_BYTES + (0 if values is None else values.nbytes)
        if request.peer != process.index:
            process.rank.bytes_sent += n_bytes
        self._post.send(request.peer, request.to, message, n_bytes)

    def _receive(self, process: Process, request: Receive) -> Message | Stop | Waiting:
        message = _taken(process.inbox, request.peer)
        if message is not None:
            return message
        if request.until_end and process.run_state.end is not None:
            return Stop()
        process.receiving, process.waits_since_s = request, self._clock.now_s
        return WAITING

    def _arrive(self, delivery: Delivery) -> None:
        process, message = self._boxes[delivery.box][delivery.target], delivery.message
        if process.has_ended:
            return
        asked = process.receiving
        if asked is None or asked.peer not in (None, message.source):
            if process.inbox is None:
                process.inbox = deque()
            process.inbox.append(message)
            return
        process.receiving = None
        if process.is_compute:
            self._driver.end_to_wait(process)
        elif process.record is not None and message.values is not None and process.waits_since_s is not None:
            process.record("exchange", process.waits_since_s, self._clock.now_s)
        self._driver.advance(process, message)

    # Exchanges

    def _wait_due(self, process: Process, request: NextExchange) -> Stop | Waiting:
        if process.run_state.end is not None:
            return Stop()
        due = process.due = ScheduledCall(self._due_of(process))
        compute = self._boxes[0][process.index]
        if process.due_s is not None:
            self._clock.at(max(self._clock.now_s, process.due_s + request.not_before_s), due)
        elif process.counters.local_steps or compute.stopwatch.has_gradient:
            self._clock.at(self._clock.now_s, due)
        else:
            compute.first_gradient = [*(compute.first_gradient or ()), (due, 0.0)]
        return WAITING

    def _due_of(self, process: Process) -> Callable[[ScheduledCall], None]:
        def is_due(moment: ScheduledCall) -> None:
            if process.due is moment:  # else the end came first
                process.due, process.due_s = None, self._clock.now_s
                self._driver.advance(process)

        return is_due


def _taken(inbox: deque[Message] | None, peer: int | None) -> Message | None:
    """Out of the inbox: the first message from `peer`, from anybody if None."""
    if not inbox:
        return None
    if peer is None:
        return inbox.popleft()
    for place, message in enumerate(inbox):
        if message.source == peer:
            del inbox[place]
            return message
    return None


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

    def __init__(self, clock: EventClock, network: NetworkModel, deliver: Callable[[Delivery], None]):
        self._clock, self._deliver = clock, deliver
        self._flows, self._spread = FlowSimulator(network), network.share_spread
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


def links_for_messages(network: NetworkModel, vector_bytes: int) -> NetworkModel:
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
