"""Messages between simulated ranks: their order, their timing, and cancellation at the end of the
run.
"""

import math
from collections.abc import Callable
from itertools import repeat

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from idle_ranks import Idle, idle_replica
from lasgd.algorithms.baselines import subroutines
from lasgd.algorithms.registry import Algorithm
from lasgd.averaging.interface.requests import (
    ComputeGradient,
    MessageChannel,
    Receive,
    Send,
    StepOptimizer,
    StopResponse,
    WaitGossipEnd,
    WaitNextGossip,
)
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.errors import InternalError
from lasgd.lab.emulation.cluster.network_model import MESSAGE_HEADER_BYTES, NetworkModel
from lasgd.lab.simulator.driver import CommunicationModel, SimulatedCluster
from lasgd.lab.simulator.messages import SimulatedConnections
from lasgd.lab.simulator.rank_state import SimulatedRank
from lasgd.lab.simulator.virtual_clock import EventClock, ScheduledCall


def transmit(
    network: NetworkModel, messages: list[tuple[float, int, int, int]]
) -> list[tuple[float, int, int, int]]:
    """Sends (when, from, to, bytes), each with its number for a note; (when, from, to, number) as
    they arrive.
    """
    clock, arrived = EventClock(), []

    connections = SimulatedConnections(clock, network)
    for number, (when, source, target, n_bytes) in enumerate(messages):
        on_arrival = ScheduledCall(
            lambda *message: arrived.append((clock.now_s, *message)), source, target, number
        )
        clock.at(when, ScheduledCall(connections.send, source, target, n_bytes, on_arrival))
    clock.run()
    return arrived


# Connections


def test_a_message_takes_its_latency_and_its_bytes_over_the_slower_end():
    network = NetworkModel(3, [100.0, 50.0, 20.0], latency_s=0.25)
    assert transmit(network, [(1.0, 0, 1, 100)]) == [(1.0 + 0.25 + 100 / 50, 0, 1, 0)]
    assert transmit(network, [(1.0, 2, 0, 100)]) == [(1.0 + 0.25 + 100 / 20, 2, 0, 0)]


def test_two_messages_to_one_rank_share_its_link_and_the_longer_one_has_it_alone_then():
    arrived = transmit(
        NetworkModel(3, math.inf, down_bytes_per_s=100.0), [(0.0, 1, 0, 100), (0.0, 2, 0, 300)]
    )
    assert arrived == [(2.0, 1, 0, 0), (4.0, 2, 0, 1)]


def test_a_later_and_smaller_message_does_not_overtake_on_the_same_connection():
    arrived = transmit(NetworkModel(2, 100.0), [(0.0, 0, 1, 1000), (0.5, 0, 1, 1), (0.5, 1, 0, 1)])
    assert [(source, number) for _, source, _, number in arrived] == [(1, 2), (0, 0), (0, 1)]
    assert [when for when, *_ in arrived] == pytest.approx([0.51, 10.0, 10.01])


def test_a_message_to_oneself_arrives_at_once():
    assert transmit(NetworkModel(2, 1.0, latency_s=9.0), [(3.0, 1, 1, 10**9)]) == [(3.0, 1, 1, 0)]


@settings(max_examples=80, deadline=None)
@given(
    st.lists(
        st.tuples(
            st.sampled_from([0.0, 0.1, 1.0, 1.5]),
            *[st.integers(0, 3)] * 2,
            st.sampled_from([1, 70, 999]),
        )
    ),
    st.sampled_from([10.0, 100.0, math.inf]),
    st.sampled_from([0.0, 0.3]),
    st.sampled_from([0.0, 0.5]),
    st.sampled_from([2.0, math.inf]),
)
def test_every_message_arrives_once_in_the_order_of_its_connection_and_in_time(
    messages, bytes_per_s, latency_s, uneven, window_bytes
):
    network = NetworkModel(
        4,
        bytes_per_s,
        latency_s=latency_s,
        flow_weight_sigma=uneven,
        initial_window_bytes=window_bytes,
    )
    arrived = transmit(network, messages)
    assert sorted(number for *_, number in arrived) == list(range(len(messages)))
    assert arrived == transmit(network, messages)
    for source in range(4):
        for target in range(4):
            sent = sorted(
                (when, n)
                for n, (when, s, t, _) in enumerate(messages)
                if (s, t) == (source, target)
            )
            assert [n for _, s, t, n in arrived if (s, t) == (source, target)] == [
                n for _, n in sent
            ]
    for when, source, target, number in arrived:
        min_s = (source != target) * (latency_s + messages[number][3] / bytes_per_s)
        assert when >= messages[number][0] + min_s - 1e-9


# Coroutines


def run(
    compute: Callable,
    exchange: Callable | None,
    n: int = 2,
    samples: int = 10**6,
    network=None,
    step_s=1.0,
) -> tuple[SimulatedCluster, list[tuple]]:
    trace = []
    ranks = [SimulatedRank(idle_replica(rank, 9), repeat(step_s), Idle()) for rank in range(n)]
    cluster = SimulatedCluster(
        Algorithm("writes", compute, subroutines.header_rounds, exchange, uses_p2p=True),
        ranks,
        SharedRunState(n, samples),
        CommunicationModel(lambda *_: 0.0, network or NetworkModel(n, 100.0)),
        lambda *event: trace.append(event),
    )
    cluster.run()
    return cluster, trace


def test_a_receive_is_answered_by_sender_or_in_arrival_order():
    seen = []

    def compute(replica, run_state):
        rank = replica.counters.rank
        yield ComputeGradient()
        yield StepOptimizer()
        if rank:
            yield Send(0, MessageChannel.COMPUTE, tag=rank)
            yield Send(0, MessageChannel.COMPUTE, tag=rank + 10)
        else:
            for peer in (2, None, None, None):
                seen.append((yield Receive(peer)).tag)
        while run_state.end is None:
            yield ComputeGradient()
            yield StepOptimizer()

    run(
        compute, None, n=3, samples=20, network=NetworkModel(3, math.inf, latency_s=[0.0, 0.1, 0.5])
    )
    assert seen == [2, 1, 11, 12]


def test_values_are_those_of_the_moment_of_sending_and_the_receivers_own():
    own = torch.tensor([1.0, 2.0])

    def compute(replica, run_state):
        yield ComputeGradient()
        yield StepOptimizer()
        if replica.counters.rank == 0:
            yield Send(1, MessageChannel.COMPUTE, own, weight=0.5)
            own.zero_()
        else:
            message = yield Receive(0)
            assert (message.source, message.weight, message.values.tolist()) == (0, 0.5, [1.0, 2.0])
            message.values.fill_(9.0)

    cluster, _ = run(compute, None, samples=2)
    assert own.tolist() == [0.0, 0.0]
    assert (
        cluster.ranks[0].bytes_sent - cluster.ranks[1].bytes_sent
        == own.nbytes + MESSAGE_HEADER_BYTES
    )


def test_the_end_cancels_optional_receives():
    stopped = []

    def compute(replica, run_state):
        yield ComputeGradient()
        yield StepOptimizer()
        if replica.counters.rank:
            stopped.append((yield Receive(0, until_end=True)))
        else:
            while run_state.end is None:
                yield ComputeGradient()
                yield StepOptimizer()

    cluster, trace = run(compute, None, samples=30)
    assert isinstance(stopped[0], StopResponse)
    assert cluster.ended_s == pytest.approx(29.0)
    assert (1, "wait", 1.0, cluster.ended_s) in trace
    assert cluster.ranks[1].counters.waited_s == pytest.approx(28.0)


def test_exchanges_are_due_from_one_due_time_to_the_next_and_end_with_the_run():
    due: list[float] = []
    ends = []

    def compute(replica, run_state):
        while run_state.end is None:
            yield ComputeGradient()
            yield StepOptimizer()
        ends.append((yield WaitGossipEnd()))

    def exchange(replica, run_state):
        while not isinstance((yield WaitNextGossip(2.5)), StopResponse):
            if replica.counters.rank == 0:
                due.append(now())
                yield Send(1, MessageChannel.EXCHANGE, torch.zeros(75))
            else:
                yield Receive(0, until_end=True)

    clocks: list[EventClock] = []
    now = lambda: clocks[0].now_s  # noqa: E731
    original = EventClock.run

    def keeping(self):
        clocks.append(self)
        original(self)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(EventClock, "run", keeping)
        cluster, trace = run(compute, exchange, samples=60)
    assert due[:4] == [1.0, 3.5, 6.0, 8.5]
    # 364 bytes at 100 a second take 3.64 s, longer than 2.5 s: they queue on their way.
    received = [(begin, end) for rank, kind, begin, end in trace if (rank, kind) == (1, "exchange")]
    assert [end for _, end in received[:3]] == pytest.approx([4.64, 8.28, 11.92])
    assert ends == [None, None]
    assert cluster.ended_s is not None


def test_ranks_that_wait_for_messages_that_no_rank_sends_are_named():
    def compute(replica, run_state):
        yield ComputeGradient()
        yield StepOptimizer()
        yield Receive(None if replica.counters.rank else 1)

    with pytest.raises(
        InternalError,
        match=r"rank 0 waits for a message from rank 1\. rank 1 waits .* from any rank",
    ):
        run(compute, None, samples=2)
