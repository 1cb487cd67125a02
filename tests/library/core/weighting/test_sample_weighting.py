"""The weights in the mean count samples."""

from __future__ import annotations

import numpy as np
import pytest

from lasgd.library.core.status.status_header import HEADER_COLUMNS, RankStatusField
from lasgd.library.core.weighting.sample_weighting import MIN_WEIGHT, SampleWeighting


class Ranks:
    def __init__(self, world_size: int):
        self.weighting = SampleWeighting(world_size)
        self.members = range(world_size)
        self.table = np.zeros((world_size, HEADER_COLUMNS))

    def train(self, batch_sizes, speeds, step_s=None, rounds=60):
        """Each rank takes `speeds` steps between two rounds."""
        for _ in range(rounds):
            self.table[:, RankStatusField.LOCAL_STEPS] += speeds
            self.table[:, RankStatusField.SAMPLES] += np.multiply(batch_sizes, speeds)
            self.table[:, RankStatusField.STEP_S] = step_s or np.divide(1, speeds)
            self.weighting.update(self.members, self.table)

    @property
    def weights(self):
        return [self.weighting.weight(rank) for rank in self.members]

    @property
    def scalings(self):
        return [self.weighting.scaling(rank) for rank in self.members]


def test_ranks_that_divide_a_batch_count_by_their_parts_and_keep_their_rate():
    ranks = Ranks(3)
    ranks.train([8, 6, 2], [1, 1, 1])
    assert ranks.weights == pytest.approx([0.5, 0.375, 0.125])
    assert [each.ranks for each in ranks.scalings] == pytest.approx([2, 16 / 6, 8])
    assert [each.lr_scale for each in ranks.scalings] == pytest.approx([1, 1, 1])


def test_with_a_slower_rank_the_mean_still_advances_by_one_step_per_step_of_rank_0():
    ranks = Ranks(2)
    speeds = [1, 1 / 3]
    ranks.train([4, 4], speeds)
    assert ranks.weights == pytest.approx([0.75, 0.25])
    lr_scales = [each.lr_scale for each in ranks.scalings]
    assert np.prod([ranks.weights, speeds, lr_scales], axis=0).sum() == pytest.approx(1)


def test_an_idle_helper_stops_diluting_rank_0_and_resumes_with_its_usual_steps():
    ranks = Ranks(2)
    ranks.train([8, 8], [1, 1])
    ranks.train([16, 8], [1, 0], step_s=[2, 1])
    assert ranks.weights == pytest.approx([1, MIN_WEIGHT], abs=1e-3)
    assert ranks.scalings[0][:2] == pytest.approx((1, 1), abs=0.01)
    assert ranks.scalings[1][:2] == pytest.approx((2, 1), abs=0.01)


def test_before_any_step_only_rank_0_counts():
    ranks = Ranks(2)
    ranks.train([0, 0], [0, 0], step_s=[0, 0], rounds=1)
    assert ranks.weights == [1, MIN_WEIGHT] and ranks.scalings[0].ranks == 1
