"""Weights the ranks by their speed or by their data shard, as a part of `SharedRunState`.

`ShardWeighting` gives every rank's data the same weight. `SpeedWeighting`, described below, lets
slow ranks add to the progress of a fast rank instead of diluting it.

A plain mean of n replicas moves by 1 / n of every local step. That suits n equal ranks, but one
fast rank among slow ones then makes only a fraction of the progress that it would make alone. With
v_i for the speed of rank i relative to the fastest rank, the rule is:

    weight of rank i in the mean             w_i = v_i
    effective number of ranks                N   = sum_j v_j
    factor of its learning rate              f_i = c / sqrt(v_i)
    c, such that sum_j v_j f_j w_j = sum_j w_j

The last line makes the mean advance by one full step per step of the fastest rank, as under DDP
with batch sizes in proportion to the speeds. N takes the place of the world size in the scaling
rules of the update rule. Equal ranks have w_i = f_i = 1 and N = n, and a rank whose peers stop
approaches w_i = f_i = N = 1. docs/explanation/theory.md derives the square root.

Outer momentum makes local steps several times shorter than the user's, which leaves room for f_i.
Where there is less room, the update rule limits f_i (averaging/update_rule/hyperparameters.py).

A rank is slower only if both its recent step count and its reported step time say so. The count
alone would discount the steps of a rank that has just paused, and the step time alone would trust
any report. For a rank without new weights, only the step count decides, so a rank that pauses stops
diluting the other ranks' progress.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from lasgd.averaging.interface.status import (
    RankRequestFlags,
    RankStatusField,
    is_requested,
    typical_step_s,
    unhealthy_ranks,
)

MIN_DECAY = 0.75
"""The smallest share of the recent step counts that a round keeps, however long it is, so that the
counts span about a cycle."""


class RecentSteps:
    """Counts each rank's recent local steps from the totals in the status table.

    The counts decay exponentially, and are equal on all ranks. Time is measured in steps, so
    nothing is forgotten while all ranks pause.
    """

    def __init__(self, window_steps: float, initial_steps: float = 0.0):
        """The counts span `window_steps` of the average rank, and start at `initial_steps`."""
        self._window_steps = window_steps
        self._initial_steps = initial_steps
        self.totals: dict[int, float] = {}
        """The steps of each rank in the latest status table."""
        self.counts: dict[int, float] = {}
        """The recent steps of each rank."""

    def update(self, totals: Mapping[int, float]) -> dict[int, float]:
        """Records the ranks' step `totals`, and returns each rank's steps since the last call."""
        new_steps = {}
        for rank, total in totals.items():
            new_steps[rank] = max(0.0, total - self.totals.get(rank, total))
        mean_steps = math.fsum(new_steps.values()) / len(new_steps)
        decay = max(MIN_DECAY, self._window_steps / (self._window_steps + mean_steps))

        # A new member starts with the average of the other members.
        typical = self._initial_steps
        if self.counts:
            typical = math.fsum(self.counts.values()) / len(self.counts)
        self.totals = dict(totals)
        self.counts = {
            rank: decay * self.counts.get(rank, typical) + steps
            for rank, steps in new_steps.items()
        }
        return new_steps

    def state_dict(self) -> list[tuple[int, float, float]]:
        """Returns each rank with its total and its recent steps."""
        # A node's training thread may call this during an `update` that changes the members.
        counts = self.counts
        return [(rank, total, counts.get(rank, 0.0)) for rank, total in self.totals.items()]

    def load_state_dict(self, state: Sequence[Sequence[float]]) -> None:
        """Loads another member's `state_dict`."""
        self.totals = {int(rank): total for rank, total, _ in state}
        self.counts = {int(rank): count for rank, _, count in state}


WINDOW_STEPS = 20.0
"""Speeds are measured over this many steps of the average rank."""
INITIAL_STEPS = 6.0
"""Every rank is credited with this many steps at first, so that the first few decide nothing."""
MIN_TIMED_STEPS = 4
"""The steps that a rank must take before its step time counts. Earlier steps may include a warm-up
or a compilation."""

EQUAL_SPEED = 0.75
"""A rank that reaches this fraction of the highest speed counts as equally fast."""

MIN_TOTAL_WEIGHT = 0.25
"""No weight is below this divided by the world size. That limits how far a rank can dominate the
other ranks with steps that take no time."""
MAX_LR_SCALE = 4.0
"""The limit of a rank's learning rate factor."""


class SpeedWeighting:
    """Derives the ranks' weights and learning rate factors from the status table.

    One thread updates it, and any thread may read it.
    """

    def __init__(self, is_enabled: bool):
        """If `is_enabled` is False, all ranks count as equally fast."""
        self._is_enabled = is_enabled
        self._recent = RecentSteps(WINDOW_STEPS, INITIAL_STEPS)
        # A missing rank has the value 1. The dicts are replaced instead of modified, because other
        # threads read them.
        self._counted_speeds: dict[int, float] = {}
        self._weights: dict[int, float] = {}
        self._lr_scales: dict[int, float] = {}

    def disable(self) -> None:
        """Makes all ranks count as equally fast from now on."""
        self._is_enabled = False
        self._weight_equally()

    def _weight_equally(self) -> None:
        self._counted_speeds = {}
        self._weights = {}
        self._lr_scales = {}

    def weight(self, rank: int, has_update: bool = True) -> float:
        """Returns the weight of a rank in the mean, which is 1 for the fastest ranks."""
        if not has_update:
            return self._counted_speeds.get(rank, 1.0)
        return self._weights.get(rank, 1.0)

    def lr_scale(self, rank: int) -> float:
        """Returns the factor of a rank's learning rate."""
        return self._lr_scales.get(rank, 1.0)

    def effective_ranks(self, members: Sequence[int]) -> float:
        """Returns the combined speed of the `members`, in units of the fastest rank's speed."""
        speeds = self._counted_speeds
        if not speeds:
            return len(members)
        # The fastest rank may have left since the latest round.
        return max(1.0, math.fsum(speeds.get(rank, 1.0) for rank in members))

    def step_s(self, members: Sequence[int], table: np.ndarray) -> float:
        """Returns the seconds of a local step of the fastest ranks, or 0 if no rank knows yet."""
        typical_s = typical_step_s(table)
        if not self._counted_speeds:
            return typical_s
        is_fast = [rank not in self._counted_speeds for rank in members]
        # The bound holds if the fastest rank reports an absurd step time.
        return max(typical_step_s(table[is_fast]), typical_s * MIN_TOTAL_WEIGHT / len(members))

    def update(self, members: Sequence[int], table: np.ndarray) -> None:
        """Counts the steps in a round's status `table`."""
        if not self._is_enabled:
            return
        totals = dict(zip(members, table[:, RankStatusField.LOCAL_STEPS].tolist(), strict=True))
        self._recent.update(totals)
        counts = self._recent.counts
        # A rank that is catching up does not contribute yet, so it cannot make others look slow.
        unhealthy = unhealthy_ranks(table, members)
        contributing = [rank for rank in members if rank not in unhealthy] or members
        highest = max(counts[rank] for rank in contributing)
        if min(counts.values()) >= EQUAL_SPEED * highest:
            self._weight_equally()
            return

        min_weight = MIN_TOTAL_WEIGHT / len(members)
        measured = {rank: count / highest for rank, count in counts.items()}
        self._counted_speeds = {
            rank: max(min_weight, speed) for rank, speed in measured.items() if speed < EQUAL_SPEED
        }
        step_s = dict(zip(members, table[:, RankStatusField.STEP_S].tolist(), strict=True))
        fastest_step_s = max(step_s[rank] for rank in members if rank not in self._counted_speeds)
        speeds = dict.fromkeys(members, 1.0)
        for rank in self._counted_speeds:
            is_slower = 0 < fastest_step_s < EQUAL_SPEED * step_s[rank]
            if is_slower and totals[rank] >= MIN_TIMED_STEPS:
                speeds[rank] = max(measured[rank], fastest_step_s / step_s[rank])
        self._update_weights(speeds, min_weight)

    def _update_weights(self, speeds: Mapping[int, float], min_weight: float) -> None:
        weights = {rank: max(min_weight, speed) for rank, speed in speeds.items()}
        scales = {rank: min(MAX_LR_SCALE, 1 / math.sqrt(w)) for rank, w in weights.items()}
        progress = math.fsum(speeds[rank] * scales[rank] * weights[rank] for rank in speeds)
        common = math.fsum(weights.values()) / progress
        self._weights = weights
        self._lr_scales = {
            rank: min(MAX_LR_SCALE, common * scale) for rank, scale in scales.items()
        }

    def state_dict(self) -> dict[str, Any]:
        """Returns this part's entries of a `RunStateDict`."""
        # The weights and the factors are left out, because every status table has them anew.
        return {
            "recent_steps": self._recent.state_dict(),
            "speeds": list(self._counted_speeds.items()),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads this part's entries of a `RunStateDict`."""
        self._recent.load_state_dict(state["recent_steps"])
        self._counted_speeds = dict(state["speeds"])


# Weighting by shard


SHARD_WINDOW_STEPS = 50
"""`ShardWeighting` counts recent steps over this many steps of the average rank."""
MAX_SCALE = 4.0
"""The largest factor of a learning rate. If the slowest rank needs more, all factors are reduced in
proportion."""
STEPS_SMOOTHING = 0.1
"""The weight of the latest round in the moving average `steps_per_round`."""
MAX_SPEED_RATIO = 32.0
"""A slower or stalled rank counts as this many times slower than the fastest, so that the other
ranks keep learning."""


class ShardWeighting:
    """Gives every rank's data the same weight, however many local steps each rank takes.

    It derives each rank's learning rate factor from the step counts in the status table:

        lr_i <- lr_i mean_j(tau_j) / tau_i          tau_i: the recent local steps of rank i

    Source: J. Wang, Q. Liu, H. Liang, G. Joshi, H. V. Poor, "Tackling the Objective Inconsistency
    Problem in Heterogeneous Federated Optimization" (FedNova, 2020), arXiv 2007.07481.

    The paper scales each rank's accumulated update by this factor on the server. Scaling the
    learning rate changes the mean in the same way and needs no change to the averaging. It also
    lets all ranks drift equally far from the mean.

    Only one thread may call `update`.
    """

    def __init__(self, is_enabled: bool = True):
        self.is_enabled = is_enabled
        """Whether the run is weighted by shard. It never stops being so."""
        self.corrects_drift = False
        """Whether all training ranks have requested drift correction in the latest round."""
        self.steps_per_round = 0.0
        """The moving average of a rank's steps per round, times its learning rate factor."""
        self._recent = RecentSteps(SHARD_WINDOW_STEPS)
        self._scales: dict[int, float] = {}

    def scale(self, rank: int) -> float:
        """Returns the factor of a rank's learning rate. Thread-safe."""
        return self._scales.get(rank, 1.0)

    def update(self, members: Sequence[int], table: np.ndarray) -> None:
        """Counts the steps in the status `table` of a round.

        Ranks whose loops have ended are ignored.
        """
        self.is_enabled = self.is_enabled or is_requested(table, RankRequestFlags.BY_SHARD)
        if not self.is_enabled:
            return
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
