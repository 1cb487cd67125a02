"""Simulates the point-to-point messages of gossip and parameter-server algorithms."""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from itertools import chain

from lasgd.averaging.interface.requests import (
    Answer,
    Receive,
    ReceivedMessage,
    Send,
    StopResponse,
    WaitNextGossip,
)
from lasgd.lab.emulation.cluster.network_model import MESSAGE_HEADER_BYTES, NetworkModel
from lasgd.lab.simulator.bandwidth_sharing import NetworkFlowSimulator
from lasgd.lab.simulator.costs import PLAIN, CpuCost
from lasgd.lab.simulator.rank_state import PENDING, RankCoroutine
from lasgd.lab.simulator.virtual_clock import EventClock, ScheduledCall


class SimulatedConnections:
    """Simulates one TCP connection per ordered pair of ranks, which transmits in FIFO order.

    Concurrent TCP transfers get randomly unequal fractions of a link. That matters: with equal
    rates, ranks that once contacted a server simultaneously would stay in lockstep, and the link
    would be idle in between. Each message therefore has a random weight, drawn with a fixed seed.
    """

    def __init__(self, clock: EventClock, network: NetworkModel):
        self._clock = clock
        self._flows = NetworkFlowSimulator(network)
        self._rng = random.Random(0)
        self._weight_sigma = network.flow_weight_sigma
        # The messages of each connection. The first message is being transmitted.
        self._queues: dict[tuple[int, int], deque[tuple[int, ScheduledCall]]] = {}
        self._connection_of_flow: dict[int, tuple[int, int]] = {}
        self._next_update: ScheduledCall | None = None
        self._next_update_s = math.inf

    def send(self, source: int, target: int, n_bytes: int, on_arrival: ScheduledCall) -> None:
        """Sends `n_bytes` and schedules `on_arrival` for when they arrive.

        A rank's message to itself takes no time.
        """
        if source == target:
            self._clock.at(self._clock.now_s, on_arrival)
            return
        queue = self._queues.setdefault((source, target), deque())
        queue.append((n_bytes, on_arrival))
        if len(queue) == 1:
            self._transmit((source, target))

    def _transmit(self, connection: tuple[int, int]) -> None:
        """Starts transmitting the first message in the queue of `connection`."""
        weight = self._rng.lognormvariate(0.0, self._weight_sigma)
        n_bytes, _ = self._queues[connection][0]
        flow = self._flows.start(self._clock.now_s, *connection, n_bytes, weight)
        self._connection_of_flow[flow] = connection
        # The update runs after the other messages of this instant have started, so the rates are
        # computed once for all of them.
        self._schedule_update(self._clock.now_s)

    def _schedule_update(self, time_s: float) -> None:
        """Schedules a check for finished transfers at `time_s`, unless an earlier check is due."""
        if time_s < self._next_update_s:
            if self._next_update is not None:
                self._next_update.cancel()
            self._next_update = ScheduledCall(self._update)
            self._next_update_s = time_s
            self._clock.at(time_s, self._next_update)

    def _update(self) -> None:
        self._next_update = None
        self._next_update_s = math.inf
        for arrival_s, flow in self._flows.advance(self._clock.now_s):
            connection = self._connection_of_flow.pop(flow)
            _, on_arrival = self._queues[connection].popleft()
            self._clock.at(arrival_s, on_arrival)
            if self._queues[connection]:
                self._transmit(connection)
            else:
                del self._queues[connection]
        event = self._flows.next_event()
        if event is not None:
            event_s, _ = event
            self._schedule_update(event_s)


class P2PRequestHandler:
    """Answers the `Send`, `Receive` and `WaitNextGossip` requests of simulated ranks."""

    def __init__(
        self,
        clock: EventClock,
        network: NetworkModel,
        channels: Sequence[Sequence[RankCoroutine]],
        resume: Callable[[RankCoroutine, Answer], None],
        cpu_cost: CpuCost,
    ):
        """Creates a handler for the coroutines in `channels`.

        `channels[channel][rank]` is the coroutine that receives a message, and `resume` passes an
        answer to a coroutine.
        """
        self._clock = clock
        self._channels = channels
        self._resume = resume
        self._cpu_cost = cpu_cost
        self._connections = SimulatedConnections(clock, network)

    def send(self, sender: RankCoroutine, request: Send) -> None:
        """Starts transmitting a copy of the request's tensor to the peer.

        The sender does not wait for the arrival.
        """
        values = None
        n_bytes = MESSAGE_HEADER_BYTES
        if request.values is not None:
            # The sender may change its tensor before the message arrives.
            values = request.values.clone()
            n_bytes += values.nbytes
        message = ReceivedMessage(sender.index, values, request.weight, request.tag)
        receiver = self._channels[request.to][request.peer]
        if request.peer != sender.index:
            sender.rank.bytes_sent += n_bytes
            if values is not None:
                # An all-reduce of two ranks both sends and receives this much, so one direction
                # costs half of its CPU time.
                delay_s = self._cpu_cost.seconds(PLAIN, values.numel()) / 2
                sender.rank.delay_s += delay_s
                receiver.rank.delay_s += delay_s
        on_arrival = ScheduledCall(self._deliver, receiver, message)
        self._connections.send(sender.index, request.peer, n_bytes, on_arrival)

    def receive(self, receiver: RankCoroutine, request: Receive) -> Answer:
        """Returns the oldest matching message.

        Without such a message, it returns PENDING, or `StopResponse` if the request waits only
        until the end of the run and the run has ended.
        """
        for index, message in enumerate(receiver.inbox):
            if request.peer in (None, message.source):
                del receiver.inbox[index]
                return message
        if request.until_end and receiver.run_state.end is not None:
            return StopResponse()
        receiver.pending_receive = request
        receiver.wait_start_s = self._clock.now_s
        return PENDING

    def schedule_exchange(self, coroutine: RankCoroutine, request: WaitNextGossip) -> Answer:
        """Schedules a rank's next exchange, `not_before_s` after its previous exchange started.

        The first exchange waits for the rank's first gradient. Returns `StopResponse` after the
        run, else PENDING.
        """
        if coroutine.run_state.end is not None:
            return StopResponse()
        call = ScheduledCall(self._start_exchange, coroutine)
        coroutine.next_exchange = call
        compute = self._channels[0][coroutine.index]
        if coroutine.exchange_start_s is not None:
            due_s = coroutine.exchange_start_s + request.not_before_s
            self._clock.at(max(self._clock.now_s, due_s), call)
        elif coroutine.rank.has_stepped or compute.timer.has_gradient:
            self._clock.at(self._clock.now_s, call)
        else:
            compute.gradient_waiters += ((call, 0.0),)
        return PENDING

    def cancel_waits(self) -> None:
        """Answers `StopResponse` to the coroutines whose wait ends with the run."""
        for coroutine in chain.from_iterable(self._channels):
            if coroutine.next_exchange is not None:
                coroutine.next_exchange.cancel()
                coroutine.next_exchange = None
                self._resume(coroutine, StopResponse())
            elif coroutine.pending_receive is not None and coroutine.pending_receive.until_end:
                coroutine.pending_receive = None
                if coroutine.is_compute:
                    coroutine.end_wait(self._clock.now_s, drops_step=True)
                self._resume(coroutine, StopResponse())

    def _start_exchange(self, coroutine: RankCoroutine) -> None:
        coroutine.next_exchange = None
        coroutine.exchange_start_s = self._clock.now_s
        self._resume(coroutine, None)

    def _deliver(self, receiver: RankCoroutine, message: ReceivedMessage) -> None:
        if receiver.has_ended:
            return
        receive = receiver.pending_receive
        is_awaited = receive is not None and receive.peer in (None, message.source)
        if not is_awaited:
            receiver.inbox.append(message)
            return
        receiver.pending_receive = None
        if receiver.is_compute:
            receiver.end_wait(self._clock.now_s)
        elif (
            receiver.record is not None
            and message.values is not None
            and receiver.wait_start_s is not None
        ):
            receiver.record("exchange", receiver.wait_start_s, self._clock.now_s)
        self._resume(receiver, message)
