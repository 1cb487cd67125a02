"""Enlarges the batches of a rank that cannot take more of them, so that epochs cover all data.

Many trainers take exactly `len(loader)` batches. If another rank is slower than estimated or is
lost, each of this rank's steps is matched by fewer samples of the others than planned. This rank
adds the missing samples to its own batches. The joint batch and the number of steps then remain
those for which the learning rate schedule was made.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from lasgd.library.core.rank_counters import RECENT_STEPS
from lasgd.library.core.sample_schedule import SampleSchedule

MIN_GROWTH = 1.1
"""Batches begin to grow only if they must grow by more than this factor."""
MAX_GROWTH = 2.0
MAX_LARGER_SIZES = 8
"""Each new size may cause a compilation, or a benchmark of convolution algorithms."""
MAX_CATCH_UP = 1.25
"""To make up for earlier steps, the joint batch may exceed the planned one by this factor."""
UPDATE_INTERVAL_STEPS = RECENT_STEPS + 1
"""The size is kept for this many steps, after which the step time has been measured with it."""


class BatchGrowth:
    """Chooses this rank's batch size. The training thread updates it, and any thread reads it."""

    def __init__(
        self, rank: int, batch_size: int, share: float, memory_headroom: Callable[[], float]
    ):
        """Starts with the program's `batch_size`, for this rank's planned `share` of an epoch.

        `memory_headroom` returns the factor by which the peak memory of the process may grow.
        """
        self.size = batch_size
        """The number of samples in the next batches."""
        self.speed_before: float | None = None
        """The samples per second with the program's batch size, or None until batches grow."""
        self._rank = rank
        self._planned_size = batch_size
        self._max_growth: float | None = None  # measured before the first larger batch
        self._share = share
        self._memory_headroom = memory_headroom

    def reset(self) -> None:
        """Returns to the program's batch size."""
        self.size = self._planned_size

    def update(self, schedule: SampleSchedule, samples_left: int, batches_left: int) -> None:
        """Chooses the size with which the epoch is covered when this rank's pass ends.

        `samples_left` is the rest of the epoch for all ranks, and `batches_left` the rest of the
        pass.
        """
        speeds = {rank: size / step_s for rank, (size, step_s) in schedule.speeds.items()}
        if self._rank not in speeds:
            return
        fraction = speeds[self._rank] / sum(speeds.values())
        for_joint_batch = self._planned_size * fraction / self._share
        for_epoch = fraction * samples_left / batches_left
        # Either value alone is misleading. Speeds are noisy, and a program may end its passes early
        # on purpose.
        is_needed = min(for_joint_batch, for_epoch) > MIN_GROWTH * self._planned_size
        if self.size == self._planned_size and not is_needed:
            return

        if self._max_growth is None:
            # This assumes that all memory grows with the batch, although the weights do not.
            self._max_growth = min(MAX_GROWTH, self._memory_headroom())
        wanted = min(for_epoch, MAX_CATCH_UP * for_joint_batch)
        sizes = _allowed_sizes(self._planned_size, self._max_growth)
        self.size = min(sizes, key=lambda size: abs(size - wanted))
        if self.speed_before is None and self.size > self._planned_size:
            self.speed_before = speeds[self._rank]


def _allowed_sizes(planned_size: int, max_growth: float) -> range:
    increment = math.ceil(planned_size / MAX_LARGER_SIZES)
    if planned_size % 2 == 0:  # mixup, for example, needs an even size
        increment += increment % 2
    largest = max(planned_size, math.floor(max_growth * planned_size))
    return range(planned_size, largest + 1, increment)
