"""Weighting by shard gives each rank's data the same weight, whatever the ranks' speeds."""

import math
from itertools import repeat

import numpy as np
import pytest
import torch

from lasgd.algorithms import registry
from lasgd.averaging.interface.status import RankCounters, RankStatusField
from lasgd.averaging.model.replica import Replica
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.elastic.progress.weighting import MAX_SCALE, MAX_SPEED_RATIO, ShardWeighting
from lasgd.lab.emulation.cluster.network_model import NetworkModel
from lasgd.lab.simulator.driver import CommunicationModel, SimulatedCluster
from lasgd.lab.simulator.rank_state import SimulatedRank
from quadratics import Descent
from scripted_driver import Point


def count(
    weighting: ShardWeighting, speeds: dict[int, float], rounds: range, left: tuple[int, ...] = ()
) -> list:
    table = np.zeros((len(speeds), len(RankStatusField)))
    table[:, RankStatusField.LEFT] = [rank in left for rank in speeds]
    for round_ in rounds:
        table[:, RankStatusField.LOCAL_STEPS] = [
            math.floor(speed * round_) for speed in speeds.values()
        ]
        weighting.update(list(speeds), table)
    return [weighting.scale(rank) for rank in speeds]


# Counts are whole steps out of about 20, so factors are accurate to a few percent.


def test_the_factors_are_the_mean_speed_divided_by_each_rank_s_speed():
    assert count(ShardWeighting(), {0: 1, 1: 0.25}, range(200)) == pytest.approx(
        [0.625, 2.5], rel=0.05
    )


def test_a_stalled_rank_gets_a_bounded_factor_and_the_others_keep_learning():
    assert count(ShardWeighting(), {0: 1, 1: 0}, range(500)) == pytest.approx(
        [MAX_SCALE / MAX_SPEED_RATIO, MAX_SCALE], rel=0.05
    )


def test_ranks_that_have_left_or_joined_do_not_distort_the_factors():
    weighting = ShardWeighting()
    count(weighting, {0: 1, 1: 1, 2: 0.25}, range(200))
    assert count(weighting, {0: 1, 1: 1, 2: 0.25}, range(200, 202), left=(2,))[:2] == [1, 1]
    assert count(weighting, {0: 1, 5: 1}, range(202, 204)) == pytest.approx([1, 1], rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize(("wire", "outer_momentum"), [("fp32", 0.0), ("int8", 0.5)])
@pytest.mark.parametrize(("is_active", "optimum"), [(True, 3.0), (False, 0.0)])
def test_simulated_ranks_reach_the_optimum_of_equally_weighted_shards(
    wire, outer_momentum, is_active, optimum
):
    algorithm = registry.find("lasgd", {"outer_momentum": outer_momentum})
    run_state = SharedRunState(2, 600, fragments=1, wire=wire, weights_by_shard=is_active)
    models, ranks = [Point([10.0] * 4, torch.float32) for _ in range(2)], []
    for rank, (model, target, step_s) in enumerate(
        zip(models, (-2.0, 8.0), (1.0, 4.0), strict=True)
    ):
        work = Descent(
            model,
            torch.full((4,), target),
            lambda _, rank=rank: 0.02 * run_state.conditions(RankCounters(1, rank), 1).lr_scale,
        )
        replica = Replica(model, RankCounters(1, rank), keeps_mean=algorithm.keeps_mean)
        ranks.append(SimulatedRank(replica, repeat(step_s), work))
    communication = CommunicationModel(lambda *_: 0.1, NetworkModel(2, math.inf))
    SimulatedCluster(algorithm, ranks, run_state, communication).run()
    assert torch.equal(models[0].x, models[1].x)
    # about one step of the slow rank
    assert models[0].x.tolist() == pytest.approx([optimum] * 4, abs=0.3)
