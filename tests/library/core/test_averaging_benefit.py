"""Averaging stops only if the link is too slow for the whole run and for these ranks."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence

import numpy as np
import pytest
import torch

from lasgd.library.core.algorithm_requests import AllReduceResult
from lasgd.library.core.averaging_benefit import AveragingBenefit, LinkEstimate, expected_speedup
from lasgd.library.core.replica_health import Health
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.core.status_header import HEADER_COLUMNS, RankStatusField

RUN_S = 100


def status(speeds: Sequence[float], elapsed_s: float) -> np.ndarray:
    table = np.zeros((len(speeds), len(RankStatusField)))
    table[:, RankStatusField.LOCAL_STEPS] = np.multiply(speeds, 10 * elapsed_s)
    table[:, RankStatusField.SAMPLES] = table[:, RankStatusField.LOCAL_STEPS]
    table[:, RankStatusField.STEP_S] = np.divide(0.1, speeds)
    return table


def run(
    transfer_s: Callable[[int], float],
    speeds: Sequence[float] = (1, 1, 1, 1),
    run_s: int = RUN_S,
    has_budget: bool = True,
    is_auto: bool = True,
    payload_s: float = 1.0,
) -> AveragingBenefit:
    """Runs one round per second. `transfer_s` maps the time to the speed of the link."""
    benefit = AveragingBenefit(may_keep_replicas=is_auto, may_stop=True)
    for second in range(1, run_s + 1):
        benefit.update_ranks(range(len(speeds)), status(speeds, second))
        progress = second / run_s if has_budget else None
        benefit.update_link(LinkEstimate(1.0, transfer_s(second), payload_s), second, progress)
    return benefit


def test_the_speedup_grows_with_the_transfers_up_to_the_combined_speed():
    speedups = [expected_speedup(4, transfers) for transfers in (0, 0.1, 1, 10, 1e9)]
    assert speedups == sorted(speedups)
    assert speedups[0] < 1e-6 and speedups[-1] == pytest.approx(4)


def test_weak_peers_need_a_faster_link_than_equal_ones():
    assert not run(lambda _: 200).keeps_replicas
    assert run(lambda _: 200, speeds=(1, 0.1, 0.1)).has_stopped


def test_a_longer_run_averages_on_the_same_link():
    assert run(lambda _: 1000).has_stopped
    assert not run(lambda _: 1000, run_s=10 * RUN_S).keeps_replicas


def test_a_temporary_drop_of_the_link_decides_nothing():
    assert not run(lambda second: 5000 if 10 < second < 45 else 40).keeps_replicas


def test_short_payloads_need_many_rounds_to_confirm_a_slow_link():
    assert not run(lambda _: 1e5, payload_s=0.05).keeps_replicas
    assert run(lambda _: 1e5, payload_s=0.05, run_s=3 * RUN_S).has_stopped


@pytest.mark.parametrize("seed", range(6))
def test_jitter_on_a_fast_link_never_stops_averaging(seed):
    generator = np.random.default_rng(seed)
    state = SharedRunState(
        2,
        4000,
        fragments="auto",
        min_fragments=4,
        wire="auto",
        model_size=(10**8, 4),
        weights_by_speed=True,
    )
    elapsed_s = 0.0
    round_s = 0.0
    while state.end is None:
        table = np.zeros((2, HEADER_COLUMNS))
        table[:, : len(RankStatusField)] = status((1, 1), elapsed_s)
        table[:, RankStatusField.WEIGHT] = 1
        table[:, RankStatusField.ELAPSED_S] = elapsed_s
        table[:, RankStatusField.FRAGMENTS] = state.fragments
        table[:, RankStatusField.ROUND_S] = round_s
        load = state.round_format.controller.size_ratio(state.codec) / state.fragments
        round_s = 4.0 * load + generator.exponential(0.1)
        elapsed_s += max(0.1, round_s)
        state.agree(AllReduceResult(None, torch.from_numpy(table)))
    assert not state.keeps_replicas


def test_a_short_run_of_a_small_model_ends_with_an_average():
    assert not run(lambda _: 20, run_s=8, speeds=(1, 0.01)).keeps_replicas


def test_a_fixed_wire_format_always_averages():
    assert not run(lambda _: 1000, is_auto=False).keeps_replicas


def test_a_run_without_a_budget_keeps_its_replicas_only_if_it_ends_early():
    short = run(lambda _: 1000, has_budget=False)
    assert short.keeps_replicas and not short.has_stopped
    assert not run(lambda _: 1000, has_budget=False, run_s=3 * RUN_S).keeps_replicas


def test_the_best_rank_has_the_most_steps_among_the_healthy_ones():
    benefit = AveragingBenefit(may_keep_replicas=True, may_stop=True)
    table = status((0.2, 1, 0.5), 10)
    benefit.update_ranks([3, 4, 7], table)
    assert benefit.best_rank == 4 and benefit.combined_speed == pytest.approx(1.7)
    table[1, RankStatusField.UNHEALTHY] = Health.NOT_FINITE
    benefit.update_ranks([3, 4, 7], table)
    assert benefit.best_rank == 7
    # It has continued from the mean, so only its later steps count.
    benefit.update_ranks([3, 4, 7], status((0.2, 1, 0.5), 15))
    assert benefit.best_rank == 7
    benefit.update_ranks([3, 4, 7], status((0.2, 1, 0.5), 30))
    assert benefit.best_rank == 4


def test_equal_ranks_do_not_take_turns_as_the_best():
    benefit = run(lambda _: 1000, speeds=(0.5, 1, 1))
    for speeds in [(0.5, 1, 1.05), (0.5, 1.05, 1)]:
        benefit.update_ranks(range(3), status(speeds, RUN_S))
        assert benefit.best_rank == 1


def test_an_absurd_step_time_does_not_stop_averaging():
    benefit = AveragingBenefit(may_keep_replicas=True, may_stop=True)
    for second in range(1, RUN_S):
        table = status((1,) * 8, second)
        table[3, RankStatusField.STEP_S] = 1e-4
        benefit.update_ranks(range(8), table, counted_speed=8)
        benefit.update_link(LinkEstimate(1.0, 50, 1.0), second, second / RUN_S)
    assert not benefit.has_stopped


def test_a_joining_rank_learns_that_averaging_has_stopped():
    member = run(lambda _: 1000)
    joining = AveragingBenefit(may_keep_replicas=True, may_stop=True)
    joining.load_state_dict(json.loads(json.dumps(member.state_dict())))
    assert vars(joining) == vars(member)
