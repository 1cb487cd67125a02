"""Weighting by speed makes slow ranks add to a fast one, and leaves equal ranks as they are."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Sequence
from itertools import repeat

import numpy as np
import pytest
import torch

from lasgd.algorithms import registry
from lasgd.averaging.interface.status import Health, RankCounters, RankRequestFlags, RankStatusField
from lasgd.averaging.model.replica import Replica
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.elastic.progress.weighting import MAX_LR_SCALE, SpeedWeighting
from lasgd.lab.emulation.cluster.network_model import NetworkModel
from lasgd.lab.simulator.driver import CommunicationModel, SimulatedCluster
from lasgd.lab.simulator.rank_state import SimulatedRank
from quadratics import Descent
from scripted_driver import Point

# A slow rank's count consists of a few whole steps.
ACCURACY = 0.25


class Ranks:
    """Ranks that report their steps in one round per second."""

    def __init__(self, count: int):
        self.members = list(range(count))
        self.weighting = SpeedWeighting(is_enabled=True)
        self.table = np.zeros((count, len(RankStatusField)))
        self._steps = np.zeros(count)

    def run(self, speeds: Sequence[float], rounds: int = 300) -> Ranks:
        """A rank with speed 0 pauses, and keeps reporting its earlier step time."""
        for _ in range(rounds):
            self._steps += speeds
            self.table[:, RankStatusField.LOCAL_STEPS] = np.floor(self._steps)
            for rank, speed in enumerate(speeds):
                if speed:
                    self.table[rank, RankStatusField.STEP_S] = 1 / speed
            self.weighting.update(self.members, self.table)
        return self

    def each(self, read: Callable[[int], float]) -> list[float]:
        return [read(rank) for rank in self.members]

    @property
    def weights(self) -> list[float]:
        return self.each(self.weighting.weight)

    @property
    def lr_scales(self) -> list[float]:
        return self.each(self.weighting.lr_scale)

    @property
    def step_s(self) -> float:
        return self.weighting.step_s(self.members, self.table)

    def progress(self, speeds: Sequence[float]) -> float:
        """Returns the full steps by which the mean advances in a second."""
        return float(np.average(np.multiply(speeds, self.lr_scales), weights=self.weights))


def test_a_fast_rank_that_is_catching_up_does_not_change_the_others():
    ranks = Ranks(3)
    ranks.table[2, RankStatusField.UNHEALTHY] = Health.JOINING
    ranks.run((1, 1, 10))
    assert ranks.weights == ranks.lr_scales == [1, 1, 1]
    ranks.table[2, RankStatusField.UNHEALTHY] = Health.HEALTHY
    assert ranks.run((1, 1, 10), rounds=1).weights[0] < 0.2


def test_nearly_equal_ranks_are_treated_as_equal_in_every_round():
    ranks = Ranks(4)
    for _ in range(200):
        ranks.run((1, 0.9, 0.85, 1), rounds=1)
        assert ranks.weights == ranks.lr_scales == [1, 1, 1, 1]
    assert ranks.weighting.effective_ranks(ranks.members) == 4


@pytest.mark.parametrize(
    "speeds", [(1, 0.25, 0.25, 0.25), (1, 0.1, 0.1, 0.1), (1, 0.5, 0.25), (1, 1, 1, 0.25)]
)
def test_weights_are_the_speeds_and_the_mean_advances_as_fast_as_the_fastest_rank(speeds):
    ranks = Ranks(len(speeds)).run(speeds)
    assert ranks.weights == pytest.approx(speeds, rel=ACCURACY)
    assert ranks.weighting.effective_ranks(ranks.members) == pytest.approx(sum(speeds), rel=0.1)
    assert ranks.progress(speeds) == pytest.approx(1, rel=0.05)
    slowest = ranks.lr_scales[-1] / ranks.lr_scales[0]
    assert slowest == pytest.approx(1 / math.sqrt(speeds[-1]), rel=ACCURACY)
    assert ranks.step_s == 1


def test_weights_follow_speeds_that_swap():
    ranks = Ranks(2).run((1, 0.25)).run((0.25, 1), rounds=120)
    assert ranks.weights == pytest.approx([0.25, 1], rel=ACCURACY)
    assert ranks.run((1, 1), rounds=40).weights == [1, 1]


def test_a_rank_beside_very_slow_ones_moves_the_mean_as_if_it_were_alone():
    speeds = (1, 0.002, 0.002, 0.002)
    ranks = Ranks(4).run(speeds, rounds=2600)
    assert ranks.progress(speeds) == pytest.approx(1, rel=0.01)
    assert ranks.weighting.effective_ranks(ranks.members) < 1.25


def test_ranks_that_pause_stop_counting_and_resume_with_ordinary_steps():
    ranks = Ranks(4).run((1, 1, 1, 1)).run((1, 0, 0, 0), rounds=1000)
    assert ranks.weighting.weight(1, has_update=False) == 1 / 16
    assert ranks.weighting.effective_ranks(ranks.members) < 1.25
    for _ in range(60):
        ranks.run((1, 1, 1, 1), rounds=1)
        assert ranks.weights == ranks.lr_scales == [1, 1, 1, 1]
    assert ranks.weighting.effective_ranks(ranks.members) == 4


def test_a_rank_that_takes_long_to_leave_keeps_the_weight_of_its_last_steps():
    ranks = Ranks(2).run((1, 1))
    ranks.table[1, RankStatusField.REQUESTS] = RankRequestFlags.LEAVING
    assert ranks.run((1, 0)).weights == [1, 1]


def test_a_long_first_step_does_not_lengthen_the_following_ones():
    ranks = Ranks(2).run((1, 0.01), rounds=150)
    assert ranks.table[1, RankStatusField.LOCAL_STEPS] == 1
    assert ranks.lr_scales == [1, 1]


def test_a_reported_step_time_alone_changes_no_weight_and_no_learning_rate():
    ranks = Ranks(4).run((1, 1, 1, 1))
    ranks.table[0, RankStatusField.STEP_S] = 1e-12
    ranks.weighting.update(ranks.members, ranks.table)
    assert ranks.weights == ranks.lr_scales == [1, 1, 1, 1]
    assert ranks.step_s == 1


def test_the_others_keep_learning_beside_a_rank_whose_steps_take_no_time():
    ranks = Ranks(4).run((1e9, 1, 1, 1))
    assert ranks.progress((0, 1, 1, 1)) > 0.6  # with equal weights, 0.75
    assert max(ranks.lr_scales) <= MAX_LR_SCALE
    assert ranks.step_s >= 1 / 16


def test_a_joining_rank_decides_as_the_members_do():
    speeds = (1, 0.3, 0.45)
    member = Ranks(3).run(speeds)
    joining = Ranks(3).run(speeds)
    joining.weighting = SpeedWeighting(is_enabled=True)
    joining.weighting.load_state_dict(json.loads(json.dumps(member.weighting.state_dict())))
    for _ in range(20):
        assert joining.run(speeds, rounds=1).weights == member.run(speeds, rounds=1).weights
        assert joining.lr_scales == member.lr_scales
        assert joining.weighting.state_dict() == member.weighting.state_dict()


@pytest.mark.parametrize("wire", ["fp32", "int8"])
@pytest.mark.parametrize(("is_enabled", "share"), [(True, 1.0), (False, 1.3 / 4)])
def test_simulated_ranks_descend_a_slope_as_fast_as_the_fastest_one_alone(wire, is_enabled, share):
    fast_steps = 1200
    algorithm = registry.find("lasgd")
    run_state = SharedRunState(4, round(1.3 * fast_steps), wire=wire, weights_by_speed=is_enabled)
    models = [Point([0.0] * 4, torch.float32) for _ in range(4)]
    ranks = []
    for rank, step_s in enumerate((1.0, 10.0, 10.0, 10.0)):
        # The target is so far away that every step has the length 1, times the rank's factor.
        work = Descent(
            models[rank],
            torch.full((4,), 1e9),
            lambda _, rank=rank: 1e-9 * run_state.conditions(RankCounters(1, rank), 1).lr_scale,
        )
        replica = Replica(models[rank], RankCounters(1, rank), keeps_mean=True)
        ranks.append(SimulatedRank(replica, repeat(step_s), work))
    communication = CommunicationModel(lambda *_: 0.1, NetworkModel(4, math.inf))
    SimulatedCluster(algorithm, ranks, run_state, communication).run()
    assert all(torch.equal(model.x, models[0].x) for model in models)
    assert models[0].x.tolist() == pytest.approx([share * fast_steps] * 4, rel=0.05)
