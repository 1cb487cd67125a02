"""The simulator charges the CPU time of communication to every algorithm."""

import math
from dataclasses import replace

import pytest

from idle_ranks import simulate
from lasgd.algorithms import registry
from lasgd.lab.emulation.cluster.compute_models import StepTimes
from lasgd.lab.emulation.cluster.network_model import NetworkModel
from lasgd.lab.simulator.costs import PLAIN, CpuCost
from lasgd.lab.simulator.simulation import ModelSize, SimulationConfig

ELEMENTS = 1000
COST = CpuCost({PLAIN: (0.0, 0.1 / ELEMENTS), "fp32": (0.2, 0.0), "int8": (0.3, 0.0)})
"""In steps of one second."""


def plan(algorithm: str, steps: int = 100, **changes) -> SimulationConfig:
    network = NetworkModel(2, math.inf, latency_s=1e-9)
    vector = ModelSize(ELEMENTS)
    config = SimulationConfig(
        registry.find(algorithm), 2, StepTimes(1.0), network, vector, 2 * steps, 1, 1, 1
    )
    return replace(config, **{"cpu_cost": COST} | changes)


def step_s(config: SimulationConfig) -> float:
    return max(rank.left_s / rank.counters.local_steps for rank in simulate(config).ranks)


@pytest.mark.parametrize(
    ("algorithm", "wire", "cost_s"),
    [
        ("sync_sgd", "fp32", 0.1),
        ("local_sgd", "fp32", 0.1),
        ("d_psgd", "fp32", 0.1),
        ("lasgd", "fp32", 0.2),
        ("lasgd", "int8", 0.3),
    ],
)
@pytest.mark.usefixtures("with_local_sgd")
def test_a_step_is_longer_by_the_cpu_time_of_its_round(algorithm, wire, cost_s):
    assert step_s(plan(algorithm, wire=wire)) == pytest.approx(1 + cost_s, abs=0.02)


def test_by_default_a_simulation_has_the_measured_cost():
    default = SimulationConfig.cpu_cost
    assert step_s(plan("lasgd", cpu_cost=default)) > step_s(plan("lasgd", cpu_cost=CpuCost()))


def test_with_a_gpu_a_round_takes_its_cpu_time_but_hardly_delays_a_step():
    config = plan("lasgd", cpu_cost=replace(COST, max_delay_s=0.01))
    rounds_s = []
    simulate(config, lambda _, kind, begin, end: kind == "round" and rounds_s.append(end - begin))
    assert min(rounds_s) == pytest.approx(0.2)
    assert step_s(config) == pytest.approx(1.01, abs=0.002)


def test_costly_rounds_become_rarer_as_on_real_ranks():
    config = plan("lasgd", steps=1000, steps_per_round="auto")
    free = replace(config, cpu_cost=CpuCost())
    assert simulate(config).rounds < 0.5 * simulate(free).rounds
