"""How much of the all-reduce of gradients the backward pass hides."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from idle_ranks import Idle, idle_replica, simulate
from lasgd.algorithms import registry
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.lab.emulation.cluster.compute_models import StepTimes
from lasgd.lab.emulation.cluster.network_model import NetworkModel
from lasgd.lab.simulator.costs import NO_OVERLAP, DDPOverlapModel
from lasgd.lab.simulator.driver import CommunicationModel, SimulatedCluster
from lasgd.lab.simulator.rank_state import SimulatedRank
from lasgd.lab.simulator.simulation import ModelSize, SimulationConfig

MIB = 2**20


@pytest.mark.parametrize(
    "n_bytes, last",
    [
        (1, 1),
        (MIB, MIB),  # all in the first bucket
        (MIB + 4, 4),
        (26 * MIB, 25 * MIB),  # two full ones
        (26 * MIB + 4, 4),
        (31 * MIB, 5 * MIB),
        # ResNet-50: one of 1 MiB, three of 25 MiB, and the rest
        (102_228_128, 102_228_128 - 76 * MIB),
    ],
)
def test_the_last_bucket_holds_what_is_left(n_bytes, last):
    assert DDPOverlapModel().last_bytes(n_bytes) == last


@given(st.integers(1, 10**11))
def test_the_last_bucket_is_never_empty_nor_larger_than_a_bucket(n_bytes):
    assert 0 < DDPOverlapModel().last_bytes(n_bytes) <= min(n_bytes, 25 * MIB)


def test_the_first_bucket_is_full_when_its_fraction_of_the_backward_pass_is_done():
    buckets = DDPOverlapModel()
    assert buckets.overlap_s(10 * MIB, 3.0) == pytest.approx(2.0 * 0.9)
    assert buckets.overlap_s(10**15, 3.0) == pytest.approx(2.0)


@given(st.integers(1, MIB))
def test_a_vector_of_one_bucket_is_ready_when_the_step_ends(n_bytes):
    assert DDPOverlapModel().overlap_s(n_bytes, 3.0) == 0.0


@given(st.integers(1, 10**11), st.floats(1e-6, 3600))
def test_without_overlap_all_is_sent_when_the_step_ends(n_bytes, step_s):
    assert NO_OVERLAP.overlap_s(n_bytes, step_s) == 0.0
    assert NO_OVERLAP.last_bytes(n_bytes) == n_bytes


def seconds_per_step(
    round_s: float, buckets: DDPOverlapModel, steps=(1.0, 1.0), algorithm="sync_sgd"
) -> float:
    """Of synchronous SGD on a vector of 40 kB, whose all-reduce takes round_s, and of a part its
    share.
    """
    vector, text = ModelSize(10_000), registry.find(algorithm)
    ranks = [
        SimulatedRank(idle_replica(rank, vector.elements), iter([step_s] * 50), Idle())
        for rank, step_s in enumerate(steps)
    ]
    run_state = SharedRunState(len(steps), 20 * len(steps))
    seconds = lambda n_bytes, _: round_s * n_bytes / vector.nbytes  # noqa: E731
    cluster = SimulatedCluster(text, ranks, run_state, CommunicationModel(seconds, buckets=buckets))
    cluster.run()
    assert ranks[0].left_s is not None
    return ranks[0].left_s / ranks[0].counters.local_steps


BUCKETS = DDPOverlapModel(
    first_bytes=4e3, other_bytes=18e3
)  # 4 + 18 + 18 kB: the first one is full 0.6 s before the end


@pytest.mark.parametrize(
    "round_s, step_s",
    [
        (0.0, 1.0),
        (0.2, 1.0 + 0.2 * 0.45),  # the last bucket begins when the step ends
        (1.0, 1.0 + 0.45),  # likewise, though the whole would be through 0.4 s after it
        (2.0, 0.4 + 2.0),  # the whole vector, begun when the first bucket was full
    ],
)
def test_a_step_ends_with_its_last_bucket_or_with_the_whole_vector(round_s, step_s):
    assert seconds_per_step(round_s, BUCKETS) == pytest.approx(step_s)
    assert seconds_per_step(round_s, NO_OVERLAP) == pytest.approx(1.0 + round_s)


def test_the_overlap_begins_with_the_last_rank_not_with_the_first():
    assert seconds_per_step(4.0, BUCKETS, steps=(1.0, 3.0)) == pytest.approx(3.0 * 0.4 + 4.0)


def test_a_stall_comes_before_the_backward_pass_and_hides_none_of_the_network():
    vector = ModelSize(MIB)  # four times the first bucket
    compute = StepTimes(1.0, stall_s=5.0, stall_probability=1.0)
    network = NetworkModel(2, vector.nbytes / 4.0)
    config = SimulationConfig(registry.find("sync_sgd"), 2, compute, network, vector, 4, 1)
    cluster = simulate(config)
    step_s = cluster.ended_s / cluster.ranks[0].counters.local_steps
    # The first bucket is full after a quarter of the backward pass. The headers take 0.2 ms.
    assert step_s == pytest.approx(5.0 + 1 / 3 + 2 / 3 / 4 + 4.0, abs=1e-3)


@settings(max_examples=10, deadline=None)
@given(st.floats(0, 5), st.floats(0.1, 3))
def test_overlap_never_costs_time_and_never_saves_more_than_the_backward_pass(round_s, slow_s):
    with_overlap = seconds_per_step(round_s, BUCKETS, (1.0, slow_s))
    without = seconds_per_step(round_s, NO_OVERLAP, (1.0, slow_s))
    assert (
        without - 2 / 3 * max(1.0, slow_s) <= with_overlap + 1e-9 and with_overlap <= without + 1e-9
    )


@pytest.mark.usefixtures("with_local_sgd")
def test_averages_of_replicas_overlap_with_nothing():
    together = [
        seconds_per_step(2.0, buckets, algorithm="local_sgd") for buckets in (BUCKETS, NO_OVERLAP)
    ]
    assert together[0] == together[1]
