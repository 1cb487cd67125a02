"""Divides each batch among the main program and its helpers, in proportion to their speeds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

MAX_PARTS = 8
"""Parts are multiples of about this fraction of a batch. A program therefore meets few shapes, for
each of which `torch.compile` or cuDNN may need time."""

MIN_BATCH_NORM_SAMPLES = 4
"""BatchNorm estimates its statistics too poorly from fewer samples."""


def smallest_part(batch_size: int, has_batch_norm: bool) -> int:
    """Returns the size of which all helpers' parts are multiples, or 0 if there can be none.

    From eight samples on, it is even, because mixup pairs the samples.

    >>> [smallest_part(size, has_batch_norm=False) for size in (1, 2, 7, 8, 24, 64)]
    [0, 1, 1, 2, 2, 8]
    >>> [smallest_part(size, has_batch_norm=True) for size in (7, 8, 64)]
    [0, 4, 8]
    """
    part = 1
    if batch_size >= MAX_PARTS:
        part = 2 * max(1, batch_size // (2 * MAX_PARTS))
    if has_batch_norm:
        part = max(part, MIN_BATCH_NORM_SAMPLES)
    return part if batch_size >= 2 * part else 0


class BatchDivision:
    """Rounds each helper's share of a batch, and carries the rounding error over to the next one.

    Nobody waits for another's step, so the parts need to match the speeds only on average.
    """

    def __init__(self, min_part: int):
        self._min_part = min_part
        self._owed: dict[str, float] = defaultdict(float)  # in multiples of the smallest part

    def divide(self, size: int, own_speed: float, speeds: Mapping[str, float]) -> dict[str, int]:
        """Returns each helper's samples. The main program keeps the rest, which is never empty."""
        units = size / self._min_part
        available = max(0, int(units) - 1)
        helpers_speed = sum(speeds.values())
        shared = min(available, units * helpers_speed / (own_speed + helpers_speed))
        for name, speed in speeds.items():
            self._owed[name] += shared * speed / helpers_speed

        parts = {}
        for name in sorted(speeds, key=self._owed.__getitem__, reverse=True):
            part = min(available, max(0, round(self._owed[name])))
            available -= part
            self._owed[name] -= part
            parts[name] = part * self._min_part
        return parts
