"""Has a run weighted by shard once its ranks may have unlike data, unless the user has chosen.

Weighting by speed would fit the model to the data of the fastest rank. Weighting by shard costs
only some efficiency if the data is alike after all, so a suspicion suffices.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from torch import Tensor

from lasgd.averaging.interface.status import RankRequestFlags, RankStatusField, is_requested
from lasgd.averaging.model.recovery import PersistenceTest
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.tensors.flat_layout import ModelFragment
from lasgd.averaging.tensors.fragment_views import FragmentViews
from lasgd.elastic.progress.shared_state import SharedRunState

TESTED_ELEMENTS = 512
"""The test uses this many parameter elements. They are the model's last ones, because the
output layer differs most between ranks."""
TEST_INTERVAL_STEPS = 8
OBSERVED_STEPS = 20
"""The speed of a rank is judged after this many steps, as early steps mislead."""
MAX_SPEED_RATIO = 1.5
"""Data that cannot be tested may be weighted by speeds that differ by up to this factor."""


class UnlikeDataWatch:
    """Requests BY_SHARD, and says why. It runs on the communicator thread."""

    def __init__(self, replica: Replica, run_state: SharedRunState, warn: Callable[[str], None]):
        self._replica = replica
        self._run_state = run_state
        self._warn = warn
        self._test = PersistenceTest()
        self._next_step = 0

    @property
    def _has_requested(self) -> bool:
        return self._replica.counters.has_requested(RankRequestFlags.BY_SHARD)

    def add_correction(
        self, views: FragmentViews, read_correction: Callable[[int], Tensor]
    ) -> None:
        """Tests whether the corrections of this rank's rounds keep their direction."""
        steps = self._replica.counters.local_steps
        if self._has_requested or steps < self._next_step:
            return
        if views.fragment is not self._tested_fragment():
            return
        self._next_step = steps + TEST_INTERVAL_STEPS
        correction = read_correction(-TESTED_ELEMENTS)
        if self._test.add(correction.sign().cpu().numpy()):
            self._request("this rank's data seems unlike that of the others")

    def add_table(self, table: np.ndarray) -> None:
        """Follows the request of another rank, and judges the speeds if nothing can be tested."""
        if self._has_requested:
            return
        if is_requested(table, RankRequestFlags.BY_SHARD):
            # Ranks that join must find the request also if its first sender has been lost.
            self._replica.counters.request(RankRequestFlags.BY_SHARD)
        elif self._run_state.sample_schedule is None and self._tested_fragment() is None:
            ratio = _speed_ratio(table)
            if ratio > MAX_SPEED_RATIO:
                self._request(
                    f"one rank is {ratio:.1f} times as fast as another, they share no "
                    "lasgd.ElasticSampler, and the rounds cannot show whether their data is alike"
                )

    def _tested_fragment(self) -> ModelFragment | None:
        # What a sparse round leaves out would look like a correction that keeps its direction.
        if self._run_state.round_format.is_sparse:
            return None
        fragments = reversed(self._replica.fragments)
        large = (each for each in fragments if each.size - each.buffer_size >= TESTED_ELEMENTS)
        return next(large, None)

    def _request(self, reason: str) -> None:
        self._replica.counters.request(RankRequestFlags.BY_SHARD)
        self._warn(
            f'{reason}, so the run continues with weighting="shard". If the data is shuffled '
            'across the ranks, weighting="samples" learns more per step'
        )


def _speed_ratio(table: np.ndarray) -> float:
    """Returns the ratio of the highest speed to the lowest, or 1 if that is unknown."""
    measured = table[table[:, RankStatusField.LOCAL_STEPS] >= OBSERVED_STEPS]
    columns = measured[:, [RankStatusField.LOCAL_STEPS, RankStatusField.STEP_S]]
    if not columns.size or not columns.all():
        return 1.0
    # Step times alone fluctuate on a busy machine, and step counts differ after a rank joins.
    return min(columns.max(axis=0) / columns.min(axis=0))
