"""When a drift counts as divergence: by what the same rank's was, whatever steps and networks do
meanwhile.
"""

import math

import pytest
import torch
from torch import nn

from lasgd.averaging.interface.requests import AllReduceResult
from lasgd.averaging.interface.status import RankCounters
from lasgd.averaging.model.recovery import MAX_DRIFT_GROWTH, DivergenceDetector
from lasgd.averaging.model.replica import Replica


def watched(drifts: list[float], steps: list[int] | None = None) -> list[bool]:
    """What a watch says of one fragment's drifts, of which the first has none before it."""
    watch = DivergenceDetector()
    steps = steps or [10 * cycle for cycle in range(len(drifts))]
    return [watch.has_diverged(0, drift, step) for drift, step in zip(drifts, steps, strict=True)]


def test_a_drift_that_grows_beyond_the_factor_is_divergence_and_one_below_it_is_not():
    assert watched([9.0, 1.0, 0.99 * MAX_DRIFT_GROWTH]) == [False] * 3
    assert watched([9.0, 1.0, 1.01 * MAX_DRIFT_GROWTH]) == [False, False, True]


def test_with_nothing_before_it_nothing_is_divergence():
    assert watched([1.0, 1e9]) == [False, False]
    assert watched([0.0, 0.0, 1.0, 1.0]) == [False] * 4, "a learning rate of 0 to begin with"


@pytest.mark.parametrize("drifts", [[math.inf], [1.0, math.inf], [1.0, 1.0, math.inf]])
def test_a_drift_beyond_all_numbers_is_one_at_any_time(drifts):
    assert watched(drifts)[-1]


def test_a_drift_that_is_not_known_says_nothing_and_is_not_remembered():
    assert watched([math.nan, 1.0, 1.0, math.nan, 2.0]) == [False] * 5


def test_what_was_refused_does_not_become_the_measure():
    assert watched([1.0, 1.0, 100.0, 100.0]) == [False, False, True, True]


def test_a_small_drift_in_between_does_not_make_the_usual_one_divergence():
    assert watched([1.0, 1.0, 0.0, 1.0, 0.0, 0.0, 1.0]) == [False] * 7


@pytest.mark.parametrize("momentum", [0.0, 0.8, 0.95])
@pytest.mark.parametrize("stalled", [20, 1000, 100_000])
def test_a_network_that_stalls_makes_no_divergence_then_nor_afterwards(momentum, stalled):
    watch, velocity, at = DivergenceDetector(), 0.0, 0
    for cycle in range(200):
        steps = stalled if cycle in (5, 50) else 10
        # of the mean: what a correction brings, beside the own steps
        velocity = momentum * velocity + steps
        at += steps
        assert not watch.has_diverged(0, steps + momentum * velocity, at), cycle


@pytest.mark.parametrize("others", [1, 10])
def test_a_rank_that_becomes_slow_or_stops_taking_steps_has_not_diverged(others):
    watch, at = DivergenceDetector(), 0
    for cycle in range(100):
        at += 20 if cycle < 30 else (1 if cycle < 60 else 0)
        own = 20 if cycle < 30 else (1 if cycle < 60 else 0)
        assert not watch.has_diverged(0, own + others * 20, at), cycle


def test_a_rank_that_stalls_has_not_diverged_from_others_who_train_the_faster():
    steps = [*range(1, 11), *[10] * 50, *range(11, 21)]
    assert watched([1.0] * 10 + [20.0] * 60, steps) == [False] * 70
    assert watched([1.0] * 10 + [20.0], list(range(1, 12))) == [False] * 10 + [True]


def test_a_warm_up_from_nothing_is_no_divergence():
    assert watched([0.0, *(float(cycle) for cycle in range(1, 50))]) == [False] * 50


def test_what_was_forgotten_is_no_measure_any_more():
    watch = DivergenceDetector()
    for cycle in range(3):
        watch.has_diverged(0, 1.0, 10 * cycle)
    watch.reset()
    assert not watch.has_diverged(0, 100.0, 30)
    assert not watch.has_diverged(0, 100.0, 40)


def test_a_fragment_that_had_hardly_moved_may_come_to_drift_as_all_usually_do():
    watch = DivergenceDetector()
    for cycle in range(3):
        assert not watch.has_diverged(0, 1.0, 10 * cycle)
        assert not watch.has_diverged(1, 1e-6, 10 * cycle)
    assert watch.has_diverged(1, 1.0, 30)
    assert not watch.has_diverged(1, 0.7, 30)


def test_noise_in_weights_that_have_converged_to_zero_is_no_divergence():
    watch = DivergenceDetector()
    drifts = [0.8**cycle for cycle in range(60)]
    # sudden, and larger than the weights, but far below the drift at the start
    drifts.append(10 * 0.9**60)
    assert not any(
        watch.has_diverged(0, drift, cycle, lambda: 1e-5) for cycle, drift in enumerate(drifts)
    )


@pytest.mark.parametrize("columns", [slice(None), slice(0, 8)], ids=["all", "a few columns"])
def test_the_sampled_drift_of_a_large_fragment_is_close_to_the_exact_one(columns):
    model = nn.Linear(1024, 1024, bias=False)
    replica = Replica(model, RankCounters(1), keeps_mean=True)
    fragment = replica.next_fragment()
    sent = replica.snapshot(fragment)
    replica.correct(fragment, sent, AllReduceResult(sent.values.clone(), None))
    views = replica.store.states[0].views
    moved = views.sent.view(1024, 1024)[:, columns].add_(0.5)
    exact = 0.5 * math.sqrt(moved.numel())
    assert replica.latest_mean.drift(views) == pytest.approx(exact, rel=0.1)


def test_a_few_weights_that_diverge_between_the_samples_of_a_large_fragment_are_found():
    model = nn.Linear(1024, 1024, bias=False)
    counters = RankCounters(1)
    replica = Replica(model, counters, keeps_mean=True)
    weights = model.weight.detach().view(-1)

    def run_round() -> float:
        weights.add_(torch.randn_like(weights), alpha=1e-4)
        counters.count_step(counters.local_steps + 1.0)
        fragment = replica.next_fragment()
        sent = replica.snapshot(fragment)
        replica.correct(fragment, sent, AllReduceResult(sent.values.clone(), None))
        return sent.weight

    assert all(run_round() for _ in range(5))
    weights[100:200] = 1e3
    assert run_round() == 0
