"""Weights the ranks by their recent samples, so that they imitate the steps of one of them.

Rank 0 is the main program of `lasgd run`, and the other ranks are its helpers. With s_i for the
recent samples of rank i, b_i for its samples per step, and v_i for its steps per step of rank 0:

    weight of rank i in the mean        w_i = s_i / sum_j s_j
    joint batch                         B   = the samples of all ranks per step of rank 0
    effective number of ranks for i     n_i = B / b_i
    factor of its learning rate         f_i = c / sqrt(v_i), with c = 1 / sum_j w_j sqrt(v_j)

If the ranks divide each batch, all v_i and f_i are 1, and the mean of their SGD steps is the step
on the whole batch. n_i takes the place of the world size in the rules of outer_momentum.py, and f_i
is that of speed_weighting.py.

It is a part of `SharedRunState`, in place of `SpeedWeighting`.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from lasgd.library.core.status.status_header import RankStatusField
from lasgd.library.core.weighting.recent_steps import MIN_DECAY
from lasgd.library.core.weighting.speed_weighting import MAX_LR_SCALE, LocalScaling, SpeedWeighting

WINDOW_STEPS = 8.0
"""Samples are counted over this many steps of rank 0."""

MIN_WEIGHT = 0.01
"""An idle rank keeps this weight, because a weight of 0 means that a rank is recovering."""


class SampleWeighting(SpeedWeighting):
    """Derives the weights and the scaling of ranks 0 to `world_size` - 1 from the status table.

    One thread updates it, and any thread may read it.
    """

    def __init__(self, world_size: int):
        super().__init__(is_enabled=True)
        self._totals = np.zeros((2, world_size))  # the samples and the steps of each rank
        self._recent = np.zeros((2, world_size))
        # The list is replaced instead of modified, because other threads read it.
        self._scalings = [LocalScaling(1.0)] + [LocalScaling(world_size)] * (world_size - 1)
        self._weights = dict.fromkeys(range(1, world_size), MIN_WEIGHT)

    @property
    def main_steps(self) -> float:
        """The steps that rank 0 had taken in the latest round."""
        return float(self._totals[1, 0])

    def weight(self, rank: int, has_update: bool = True) -> float:
        """Returns the fraction of the recent samples that `rank` has trained on."""
        return self._weights.get(rank, 1.0)

    def scaling(self, rank: int) -> LocalScaling:
        """Returns n_i and f_i."""
        return self._scalings[rank]

    def step_s(self, members: Sequence[int], table: np.ndarray) -> float:
        """Returns the seconds of a step of rank 0, which sets the pace, or 0 if it has none."""
        return float(table[0, RankStatusField.STEP_S])

    def update(self, members: Sequence[int], table: np.ndarray) -> None:
        """Counts the samples and steps in a round's status `table`."""
        totals = table[:, [RankStatusField.SAMPLES, RankStatusField.LOCAL_STEPS]].T
        new = (totals - self._totals).clip(min=0)
        self._totals = totals
        decay = max(MIN_DECAY, WINDOW_STEPS / (WINDOW_STEPS + new[1, 0]))
        self._recent = decay * self._recent + new
        samples, steps = self._recent
        if not samples[0] or not steps[0]:
            return

        weights = samples / samples.sum()
        roots = np.sqrt(_relative_speeds(steps, table[:, RankStatusField.STEP_S]))
        lr_scales = (1 / (roots * (weights @ roots))).clip(max=MAX_LR_SCALE)
        joint_batch = samples.sum() / steps[0]
        scalings = list(self._scalings)
        for rank in members:
            if weights[rank] >= MIN_WEIGHT:  # an idle rank resumes with its earlier values
                ranks = max(1.0, joint_batch * steps[rank] / samples[rank])
                scalings[rank] = LocalScaling(float(ranks), float(lr_scales[rank]))
        self._scalings = scalings
        self._weights = dict(enumerate(weights.clip(min=MIN_WEIGHT).tolist()))


def _relative_speeds(steps: np.ndarray, step_s: np.ndarray) -> np.ndarray:
    """Returns v_i. A rank is slower only if both its step count and its step time say so.

    The count alone would lengthen the steps of a rank that has just paused.
    """
    by_time = np.divide(step_s[0], step_s, out=np.ones_like(step_s), where=step_s > 0)
    return np.maximum(steps / steps[0], by_time).clip(MAX_LR_SCALE**-2, 1.0)
