"""The throughput, waits and traffic of simulated runs, and that they can be repeated exactly."""

import dataclasses
import json
import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from idle_ranks import simulate
from lasgd.algorithms import registry
from lasgd.errors import ConfigurationError
from lasgd.lab.emulation.cluster.compute_models import StepTimes
from lasgd.lab.emulation.cluster.network_model import NetworkModel
from lasgd.lab.emulation.cluster.spec import parse_condition
from lasgd.lab.simulator.costs import CpuCost
from lasgd.lab.simulator.driver import STATUS_ROW_BYTES, SimulatedCluster
from lasgd.lab.simulator.simulation import ModelSize, SimulationConfig

VECTOR = ModelSize(10_000)


def plan(
    algorithm="lasgd", ranks=4, compute=None, network=None, steps=60, **changes
) -> SimulationConfig:
    compute = compute or StepTimes(0.1)
    network = network or NetworkModel(ranks, 1e6, latency_s=1e-4)
    # These tests are about the network. test_cpu_cost.py has those about CPU time.
    known = {"samples": ranks * steps, "batch_size": 1, "cpu_cost": CpuCost()}
    return SimulationConfig(
        registry.find(algorithm), ranks, compute, network, VECTOR, **(known | changes)
    )


def steps_of(outcome: SimulatedCluster) -> list[int]:
    return [rank.counters.local_steps for rank in outcome.ranks]


def steps_per_s(outcome: SimulatedCluster) -> float:
    return sum(rank.counters.local_steps / rank.left_s for rank in outcome.ranks)


def wait_fraction(outcome: SimulatedCluster) -> float:
    return max(rank.counters.waited_s / rank.left_s for rank in outcome.ranks)


def fragments_of(outcome: SimulatedCluster) -> int:
    return len(outcome.ranks[0].replica.fragments)


def test_a_quantized_round_sends_as_many_bytes_as_its_codes_have():
    def bytes_per_round(wire):
        outcome = simulate(plan(wire=wire, fragments=1, network=NetworkModel(4, 1e5), steps=200))
        header = 4 * STATUS_ROW_BYTES
        return outcome.ranks[0].bytes_sent / outcome.rounds / 1.5 - header

    # The last average is exact, whatever the format. int8 has four chunks of ten blocks each.
    assert bytes_per_round("fp32") == pytest.approx(40_000, rel=0.1)
    assert bytes_per_round("int8") == pytest.approx(4 * 2560 * 260 / 256, rel=0.1)


@pytest.mark.parametrize("algorithm", registry.names())
def test_every_algorithm_runs_to_its_budget(algorithm):
    # Over links that cost nothing: a server's link lets its own rank take more steps than the
    # others.
    outcome = simulate(plan(algorithm, network=NetworkModel(4, math.inf)))
    assert sum(steps_of(outcome)) >= 4 * 60
    assert min(steps_of(outcome)) >= 60
    assert max(rank.left_s for rank in outcome.ranks) >= 6.0 - 1e-9


def test_an_algorithm_that_would_lose_what_is_rounded_off_takes_no_wire_format():
    with pytest.raises(ConfigurationError, match="wire format int8: sync_sgd"):
        simulate(plan("sync_sgd", wire="int8"))


@pytest.mark.parametrize("bytes_per_s", [math.inf, 1e9])
@pytest.mark.parametrize(("beta", "fragments"), [(0.0, 1), (0.8, 4)])
def test_on_a_fast_network_auto_leaves_the_vector_whole_but_for_outer_momentum(
    beta, fragments, bytes_per_s
):
    text = registry.find("lasgd", {"outer_momentum": beta})
    fast = SimulationConfig(
        text,
        4,
        StepTimes(0.1),
        NetworkModel(4, bytes_per_s),
        VECTOR,
        samples=240,
        batch_size=1,
    )
    assert fragments_of(simulate(fast)) == fragments


def test_lasgd_keeps_the_throughput_of_ranks_that_do_not_communicate():
    compute = StepTimes(0.1, {3: 4.0})
    outcome = simulate(plan("lasgd", compute=compute, network=NetworkModel(4, 1e5), steps=400))
    assert wait_fraction(outcome) == 0.0
    assert steps_per_s(outcome) == pytest.approx(3 / 0.1 + 1 / 0.4, rel=0.01)
    assert outcome.ranks[0].counters.staleness.mean_steps > 1


def test_what_synchronous_sgd_waits_is_what_its_step_is_longer_by():
    network = NetworkModel(4, 1e5)
    outcome = simulate(plan("sync_sgd", network=network))
    round_s = network.all_reduce_s(VECTOR.nbytes + 4 * STATUS_ROW_BYTES)
    assert steps_per_s(outcome) == pytest.approx(4 / (0.1 + round_s)), (
        "40 kB fit one bucket: nothing overlaps"
    )
    assert wait_fraction(outcome) == pytest.approx(round_s / (0.1 + round_s))
    assert outcome.ranks[0].counters.staleness.mean_steps == 0.0


def test_a_straggler_slows_the_ranks_that_wait_for_it_only():
    compute = StepTimes(0.1, {0: 8.0})
    waiting, going_on = (
        simulate(plan(name, compute=compute, steps=400)) for name in ("sync_sgd", "lasgd")
    )
    assert steps_per_s(waiting) < 4 / 0.8
    assert steps_per_s(going_on) > 3 / 0.1


@pytest.mark.parametrize("algorithm", registry.names())
def test_whole_vectors_are_averaged_by_algorithms_that_take_no_fragments(algorithm):
    outcome = simulate(plan(algorithm, fragments=5))
    assert fragments_of(outcome) == (5 if registry.find(algorithm).adapts_steps else 1)


@pytest.mark.slow
@settings(max_examples=20, deadline=None)
@given(
    st.sampled_from(registry.names()),
    st.integers(1, 6),
    st.sampled_from([1e4, 1e6, math.inf]),
    st.sampled_from([1, 3, "auto"]),
    st.floats(0, 1),
    st.integers(0, 9),
)
def test_whatever_the_cluster_time_and_steps_are_accounted_for(
    algorithm, ranks, bytes_per_s, fragments, sigma, seed
):
    compute, network = StepTimes(0.1, sigma=sigma, seed=seed), NetworkModel(ranks, bytes_per_s)
    outcome = simulate(plan(algorithm, ranks, compute, network, steps=20, fragments=fragments))
    assert sum(steps_of(outcome)) >= 20 * ranks
    assert 0 <= wait_fraction(outcome) < 1
    for rank in outcome.ranks:
        assert rank.left_s is not None and rank.compute_s >= 0
        assert rank.compute_s + rank.counters.waited_s == pytest.approx(rank.counters.boundary_s)
        assert rank.counters.boundary_s <= rank.left_s


# Repeating


def serialized_trace(given: SimulationConfig) -> bytes:
    """All that happens in a run, and all that is counted, as text: floats in full."""
    events: list = []
    outcome = simulate(given, lambda *event: events.append(event))
    counts = [
        (dataclasses.asdict(rank.counters), rank.bytes_sent, rank.left_s) for rank in outcome.ranks
    ]
    assert events
    return json.dumps(
        [
            events,
            counts,
            max(rank.left_s for rank in outcome.ranks),
            outcome.rounds,
            fragments_of(outcome),
        ],
        default=list,
    ).encode()


def conditioned(algorithm: str, seed: int) -> SimulationConfig:
    """Stragglers, stalls and a slow link."""
    spec = parse_condition("link=1mbit+step=100ms+straggler=last:3x+stall=1s@5%")
    compute, network = spec.step_times(8, seed), spec.network_model(8)
    return plan(algorithm, 8, compute, network, steps=20)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", registry.names())
def test_the_same_seed_gives_the_same_trace_byte_for_byte_and_another_one_another(algorithm):
    first = serialized_trace(conditioned(algorithm, 3))
    assert serialized_trace(conditioned(algorithm, 3)) == first
    assert serialized_trace(conditioned(algorithm, 4)) != first


def pulls_of_a_servers_workers(**of_the_network) -> list[list[float]]:
    """How long each of three workers waits each time, one after the other, whose message alone
    would take 0.63 s.
    """
    simulation = SimulationConfig(
        registry.find("parameter_server"),
        ranks=4,
        compute=StepTimes(0.1),
        network=NetworkModel(4, 2.5e6 / 100, **of_the_network),
        vector=ModelSize(3_899),
        samples=None,
        seconds=120.0,
        batch_size=1,
    )
    waits: list[list[float]] = [[] for _ in range(4)]

    def note(rank: int, kind: str, begin_s: float, end_s: float) -> None:
        if kind == "wait":
            waits[rank].append(end_s - begin_s)

    simulate(simulation, note)
    return waits[1:]


@pytest.mark.slow
def test_uneven_shares_keep_the_workers_of_a_server_from_marching_in_step():
    # In step the server's link down rests while all pull, and up while all push: half of what it
    # could carry.
    in_step, uneven = (
        sum(map(len, pulls_of_a_servers_workers(flow_weight_sigma=spread))) for spread in (0.0, 0.2)
    )
    assert uneven > 1.2 * in_step


def test_with_windows_the_workers_of_a_server_fall_into_taking_turns():
    settled = [
        waits[-20:-1]
        for waits in pulls_of_a_servers_workers(flow_weight_sigma=0.2, initial_window_bytes=900)
    ]
    # The link is never idle: three messages between one pull of a worker and its next, a step of
    # 0.1 s among them.
    assert [sum(waits) / len(waits) for waits in settled] == pytest.approx(
        [3 * 0.6264 - 0.1] * 3, rel=0.02
    )
