"""Gives every rank's data the same weight in training, however many local steps each rank takes.

Source: J. Wang, Q. Liu, H. Liang, G. Joshi, H. V. Poor, "Tackling the Objective Inconsistency
Problem in Heterogeneous Federated Optimization" (FedNova, 2020), arXiv 2007.07481.

    lr_i <- lr_i mean_j(tau_j) / tau_i          tau_i: the number of recent local steps of rank i

The paper scales each rank's accumulated update by this factor on the server. Scaling the learning
rate changes the mean in the same way and needs no change to the averaging. It also lets all ranks
drift equally far from the mean.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from lasgd.library.core.status.rank_counters import RankRequestFlags
from lasgd.library.core.status.status_header import RankStatusField
from lasgd.library.core.weighting.recent_steps import RecentSteps

WINDOW_STEPS = 50
"""Steps are counted with exponential forgetting, over this many steps of the average rank."""
MAX_SCALE = 4.0
"""The largest factor of a learning rate. If the slowest rank needs more, all factors are reduced in
proportion."""
STEPS_SMOOTHING = 0.1
"""The weight of the latest round in the moving average `steps_per_round`."""
MAX_SPEED_RATIO = 32.0
"""A slower or stalled rank counts as this many times slower than the fastest, so that the others
keep learning."""


class ShardWeighting:
    """Derives each rank's learning rate factor from the step counts in the status header.

    One thread updates it.
    """

    def __init__(self) -> None:
        self.corrects_drift = False
        """Whether all ranks accumulate their drift in the latest round."""
        self.steps_per_round = 0.0
        """The moving average of a rank's steps per round, each multiplied by its factor."""
        self._recent = RecentSteps(WINDOW_STEPS)
        self._scales: dict[int, float] = {}

    def scale(self, rank: int) -> float:
        """Returns the factor of a rank's learning rate. Thread-safe."""
        return self._scales.get(rank, 1.0)

    def update(self, members: Sequence[int], table: np.ndarray) -> None:
        """Counts the steps in the status `table` of a round.

        Ranks whose loops have ended are ignored.
        """
        requests = table[table[:, RankStatusField.LEFT] == 0, RankStatusField.REQUESTS].astype(int)
        self.corrects_drift = bool((requests & RankRequestFlags.CORRECT_DRIFT).all())

        rows = table[:, [RankStatusField.LOCAL_STEPS, RankStatusField.LEFT]].tolist()
        totals = {}
        for rank, (steps, has_left) in zip(members, rows, strict=True):
            if not has_left:
                totals[rank] = steps
        if not totals:
            return
        new_steps = self._recent.update(totals)
        self._update_scales()

        scaled_steps = sum(self._scales[rank] * steps for rank, steps in new_steps.items())
        mean_steps = scaled_steps / len(new_steps)
        smoothing = STEPS_SMOOTHING if self.steps_per_round else 1.0
        self.steps_per_round += (mean_steps - self.steps_per_round) * smoothing

    def _update_scales(self) -> None:
        # A rank reads its factor just before a step, when its count is half a step below its
        # average.
        floor = max(self._recent.counts.values()) / MAX_SPEED_RATIO
        counts = {rank: max(steps + 0.5, floor) for rank, steps in self._recent.counts.items()}
        target = min(sum(counts.values()) / len(counts), MAX_SCALE * min(counts.values()))
        # The dict is replaced instead of modified, because other threads read it.
        self._scales = {rank: target / steps for rank, steps in counts.items()}
