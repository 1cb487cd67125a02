"""A cluster spec means the same in emulated and simulated runs."""

from __future__ import annotations

import dataclasses
import math
import subprocess
import sys
from itertools import islice

import pytest

from lasgd.emulation.cluster.compute_models import ConstantStepTime
from lasgd.emulation.cluster.network_model import NetworkModel
from lasgd.emulation.cluster.spec import FLOW_WEIGHT_SIGMA, parse_condition
from lasgd.emulation.slow_steps import SlowStepEmulator
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.communication.transport.cost import ring_all_reduce_s
from virtual_clock import VirtualClock


def models(spec, world_size, seed, default_step_s=None, network=None):
    spec = dataclasses.replace(spec, network=network)
    return spec.compute_model(world_size, seed, default_step_s), spec.network_model(world_size)


def padded(text, rank, *, compute_s, seed=5, world_size=4, steps=300):
    """The length of each step of a rank of a real run, forward and backward of which take
    `compute_s`.
    """
    clock = VirtualClock()
    padding = SlowStepEmulator(
        parse_condition(text), rank, world_size, seed, clock=clock, sleep=clock.sleep
    )
    lengths = []
    for _ in range(steps):
        begun_s = clock()
        padding.begin()
        clock.now_s += compute_s
        padding.wait_step_end()
        lengths.append(clock() - begun_s)
    return lengths


@pytest.mark.parametrize("rank", [0, 3])
@pytest.mark.parametrize(
    "text",
    [
        "fast",
        "step=100ms",
        "straggler",
        "straggler=0:2x+straggler=last:4x",
        "jitter",
        "stall=1s@20%+straggler",
    ],
)
def test_steps_last_as_long_as_real_padded_ones(text, rank):
    compute, _ = models(parse_condition(text), 4, seed=5, default_step_s=0.02)
    assert list(islice(compute.durations(rank), 300)) == pytest.approx(
        padded(text, rank, compute_s=0.02)
    )


def test_a_link_makes_rounds_as_long_as_on_the_emulated_one():
    _, network = models(parse_condition("link=20mbit,latency=20ms"), 4, 0, 0.1)
    # full frames of 9014 bytes, each with 8948 bytes of payload
    on_the_wire = 1_570_000 * 9014 / 8948
    assert network.all_reduce_s(1_570_000, range(4)) == pytest.approx(
        ring_all_reduce_s(on_the_wire, 4, 0.02, 2.5e6)
    )


def test_a_round_takes_at_least_what_the_condition_says_and_a_fragment_its_fraction():
    _, network = models(parse_condition("round=1s+link=20mbit"), 4, 0, 0.1)
    assert network.all_reduce_s(1000, range(4)) == 1.0
    assert network.all_reduce_s(100, range(4), fraction=0.1) == pytest.approx(0.1)
    assert network.all_reduce_s(10_000_000, range(4)) == pytest.approx(6.0 * 9014 / 8948)


def test_without_a_link_the_own_network_is_kept_and_costs_nothing_if_there_is_none():
    own = NetworkModel(4, 100.0)
    kept = models(parse_condition("step=100ms"), 4, 0, network=own)[1]
    tcp = {"flow_weight_sigma": FLOW_WEIGHT_SIGMA, "initial_window_bytes": 15_000}
    assert kept == dataclasses.replace(own, **tcp)
    assert models(parse_condition("round=1s"), 4, 0, 0.1, own)[1] == NetworkModel(
        4, 100.0, round_s=1.0, **tcp
    )
    assert models(parse_condition("step=100ms"), 4, 0) == (
        ConstantStepTime(0.1),
        NetworkModel(4, math.inf, **tcp),
    )


def test_a_first_window_is_ten_frames_of_the_link():
    assert models(parse_condition("link=20mbit+step=100ms"), 4, 0)[1].initial_window_bytes == 90_000
    assert models(parse_condition("link=1mbit+step=100ms"), 4, 0)[1].initial_window_bytes == 15_000


def test_a_step_without_a_length_is_refused():
    with pytest.raises(ConfigurationError, match="condition 'fast' has no step time"):
        models(parse_condition("fast"), 4, 0)


def test_a_straggler_that_does_not_exist_is_refused():
    with pytest.raises(ConfigurationError, match="no rank 4 among 4 ranks"):
        models(parse_condition("straggler=4:2x"), 4, 0, 0.1)


def test_a_cluster_can_be_described_without_importing_torch_or_numpy():
    code = (
        "import sys, lasgd.emulation.cluster.spec, lasgd.emulation.cluster.faults; "
        "print(*sys.modules)"
    )
    modules = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60).split()
    assert not {"torch", "numpy"} & set(modules)
