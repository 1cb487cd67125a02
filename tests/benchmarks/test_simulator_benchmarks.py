"""Tests the measurements and bars of scale.py and clusters.py."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).resolve().parents[2] / "benchmarks"


def stored(name):
    path = BENCHMARKS / "results" / f"{name}.json"
    if not path.exists():
        pytest.skip(f"no stored result of {name}")
    return json.loads(path.read_text(encoding="utf-8"))


# scale


def size(local_steps, cpu_s, **changes):
    known = {"ranks": 10, "steps": 10, "rounds": 5, "wall_s": cpu_s, "peak_bytes": 1e9}
    return known | {"local_steps": local_steps, "cpu_s": cpu_s} | changes


def test_growth_is_one_where_the_time_is_n_log_n():
    from simulator.scale import growth

    sizes = [size(n, 1e-6 * n * math.log2(n)) for n in (10**6, 10**5, 10**7)]
    assert growth(sizes) == pytest.approx(1.0)
    assert growth([size(10**5, 1.0), size(10**7, 1e4)]) == pytest.approx(100 * 5 / 7), "n squared"


def test_growth_is_not_estimated_from_runs_too_short_to_be_timed():
    from simulator.scale import growth

    assert growth([size(10**3, 0.001), size(10**7, 100.0)]) is None
    assert growth([size(10**3, 0.001), size(10**5, 1.0), size(10**6, 12.0)]) == pytest.approx(1.0)


def test_a_small_run_that_was_disturbed_hides_no_growth():
    from simulator.scale import growth

    assert growth([size(10**5, 50.0), size(10**5, 1.0), size(10**6, 24.0)]) == pytest.approx(2.0)


def test_slow_large_or_steep_runs_miss_their_bars():
    from simulator.scale import evaluate

    def missed(of_a, of_b=()):
        sizes = {
            "a": [size(10**5, 0.8), size(10**7, 110.0) | dict(of_a)],
            "b": [size(10**7, 900.0) | dict(of_b)],
        }
        return [bar.what.rpartition(": ")[2] for bar in evaluate(sizes)[0] if bar.holds is False]

    assert missed({"cpu_s": 59.0, "wall_s": 59.0}) == []
    assert missed({"cpu_s": 61.0, "wall_s": 59.0}) == ["CPU time"]
    assert missed({"cpu_s": 59.0, "wall_s": 61.0}) == ["wall time"]
    assert missed({"cpu_s": 59.0, "wall_s": 59.0}, {"peak_bytes": 5e9}) == ["peak memory"]
    assert "growth of seconds / (n log n)" in missed({"cpu_s": 180.0})


def test_conditions_that_are_more_expensive_than_the_promised_one_are_reported_beside_it():
    from simulator.scale import evaluate

    _, [note] = evaluate(
        {"a": [size(10**7, 50.0)], "b": [size(10**7, 70.0)], "c": [size(10**7, 130.0)]}
    )
    assert "70 s of one core" in note and "130 s of one core" in note


@pytest.mark.parametrize("is_quick", [True, False])
def test_sizes_go_from_small_to_large_and_end_with_what_is_promised(is_quick):
    from simulator.scale import FULL, plan

    sizes = [ranks * steps for ranks, steps in plan(is_quick)]
    assert sizes == sorted(sizes)
    assert is_quick or plan(is_quick)[-1] == FULL == (10_000, 1_000)


@pytest.mark.slow
def test_one_size_is_run_and_measured():
    from simulator.scale import CELLS, measure

    found = measure(CELLS["c"], 5, 20, seed=1)
    assert found["local_steps"] >= 100 and found["rounds"] > 20
    assert found["cpu_s"] > 0 and found["peak_bytes"] > 1e6


# clusters


@pytest.mark.slow
def test_fragments_settle_where_auto_does_in_a_run():
    from lasgd.emulation.cluster.compute_models import ConstantStepTime
    from lasgd.emulation.cluster.network_model import NetworkModel
    from lasgd.lab.simulator.simulation import SimulationConfig, simulate
    from lasgd.lab.simulator.size_only_replica import ModelSize
    from lasgd.library.algorithms import registry
    from simulator.clusters import settled_fragments

    for latency_s, bytes_per_s in ((0.0, 1e4), (0.0, 1e3), (0.2, 1e4), (0.0, 1e9)):
        network = NetworkModel(2, bytes_per_s, latency_s=latency_s)

        def delay(parts, network=network):
            return network.all_reduce_s(40_000 / parts + 160, range(2))

        simulation = SimulationConfig(
            registry.find("lasgd"),
            2,
            ConstantStepTime(1.0),
            network,
            ModelSize(10_000),
            samples=2 * 2_000,
            batch_size=1,
        )
        assert simulate(simulation).fragments == settled_fragments(delay, 10_000), (
            latency_s,
            bytes_per_s,
        )


def test_the_method_is_the_one_that_suits_the_message():
    from lasgd.emulation.cluster.network_model import NetworkModel
    from simulator.clusters import best_method

    assert best_method(NetworkModel(12, 1e6, latency_s=1e-6), 1e8) == "ring", (
        "12 is no power of two"
    )
    assert best_method(NetworkModel(16, 1e6, latency_s=1e-6), 1e8) == "halving_doubling"
    assert best_method(NetworkModel(12, 1e6, latency_s=1.0), 8) == "halving_doubling", (
        "22 messages on end in a ring, 8 here"
    )


def test_a_network_that_takes_so_many_steps_takes_them():
    from lasgd.library.core.status_header import RankStatusField
    from simulator.clusters import STEP_S, VECTOR, network_with_delay, round_s

    network = network_with_delay(16, 2.5)
    assert round_s(network) == pytest.approx(2.5 * STEP_S)
    assert network.all_reduce_s(
        VECTOR.nbytes + 8 * len(RankStatusField) * 16, range(16)
    ) == pytest.approx(2.5 * STEP_S)


@pytest.mark.parametrize("ranks", [2, 4])
def test_the_crossover_of_equal_steps_is_the_one_in_closed_form(ranks):
    from simulator.clusters import crossover, crossover_of_equal_steps

    assert crossover(ranks, 0.0, seed=0) == pytest.approx(crossover_of_equal_steps(ranks), abs=2e-3)


def test_where_step_times_alone_cost_more_there_is_no_crossover():
    from simulator.clusters import crossover

    assert crossover(4, 0.5, seed=0) is None


def test_lasgd_that_waits_or_a_crossover_that_is_off_misses_its_bar():
    from simulator.clusters import crossover_of_equal_steps, evaluate

    def missed(retention=1.0, staleness=1.5, off=0.0):
        point = {"line": "lasgd", "retention": retention}
        figures = {
            "ranks": [{"line": "lasgd", "retention": 1.0}, {"line": "sync_sgd", "retention": 0.1}],
            "stragglers": [point],
            "curves": [{"line": "lasgd", "round_steps": 0.5, "staleness_steps": staleness}],
            "crossover": [
                {"ranks": 4, "sigma": 0.0, "round_steps": crossover_of_equal_steps(4) + off}
            ],
        }
        return [bar.what for bar in evaluate(figures) if not bar.holds]

    assert missed() == []
    assert missed(retention=0.96) == ["lasgd: retention, minimum over all clusters"]
    assert missed(retention=1.06) == ["lasgd: retention, maximum over all clusters"]
    assert missed(staleness=2.1) == ["lasgd, rounds shorter than a step: staleness"]
    assert missed(off=0.02) == [
        "sync_sgd, equal steps: crossover, largest error to the closed form"
    ]


def test_the_stored_figures_are_what_the_code_says_today():
    from simulator.clusters import sweep_ranks

    figures = stored("clusters")["figures"]
    seed = stored("clusters")["card"]["seeds"][0]
    few = [found for found in figures["ranks"] if found["ranks"] <= 16]
    for found, again in zip(few, sweep_ranks((4, 16), seed), strict=True):
        assert again == pytest.approx(found), "run python benchmarks/simulator/clusters.py"
