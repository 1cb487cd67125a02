"""Maps sample positions to the batches of a batch sampler.

The sizes and the number of the batches may differ between passes.

Positions count samples, so that budgets, progress and checkpoints mean the same as with any other
loader. The sample schedule may cut through a batch. The whole batch then belongs to the rank that
has its first position.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any


class BatchOrder:
    """The batches of one pass, each with the position at which it starts."""

    def __init__(self, batches: Sequence[Any], positions: int | None = None):
        """Spreads the batches over `positions`, by default one per sample.

        All passes have the same number of positions, although a sampler that drops incomplete
        buckets yields a few samples more in one pass than in another.
        """
        self.batches = [batch for batch in batches if len(batch)]
        *offsets, samples = accumulate(map(len, self.batches), initial=0)
        self.samples = samples
        self.positions = positions or samples
        self._starts = [offset * self.positions // samples for offset in offsets]
        bounds = [*self._starts, self.positions]
        lengths = [end - start for start, end in pairwise(bounds)]
        self.max_positions = max(lengths, default=0)
        """The positions of the largest batch."""

    def __len__(self) -> int:
        return len(self.batches)

    def starting_in(self, begin: int, end: int) -> list[tuple[int, Any]]:
        """Returns the first position and the indices of each batch that starts in [begin, end)."""
        numbers = range(bisect_left(self._starts, begin), bisect_left(self._starts, end))
        return [(self._starts[number], self.batches[number]) for number in numbers]
