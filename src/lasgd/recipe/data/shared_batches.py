"""Batches for the many ranks of a run in virtual time, prepared by a few worker processes that all ranks share.

Each rank gets the same batches as in a real run. The workers cannot know in which order the ranks will ask for their
next batches, so they prepare them in the order in which the ranks asked last.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from lasgd.errors import DataError
from lasgd.recipe.data import augment
from lasgd.recipe.data.batches import Batch, TrainingBatchDataset, batches_ahead
from lasgd.recipe.data.dataset import ImageData
from lasgd.recipe.data.workers import InOrder

_NOTHING = -1  # the key that is sent to a worker when no rank needs a batch


class MultiRankBatchLoader:
    """The training batches of all ranks, for use by one thread."""

    def __init__(
        self,
        data: ImageData,
        *,
        seed: int,
        ranks: int,
        batch_size: int,
        workers: int,
        note: Callable[[str], None] = lambda text: None,
    ):
        augment.augmenter(data.augmentation, data.image_size)
        self._ranks = ranks
        self._taken = [0] * ranks  # how many batches each rank has taken
        # Between two calls of `take`, each rank has one key in one of these: to be drawn (the most urgent first), being
        # drawn (in the order in which the batches will come), or arrived.
        self._next = deque(range(ranks))
        self._being_drawn: deque[int] = deque()
        self._arrived: dict[int, Batch] = {}
        workers = min(workers, ranks)
        ahead = min(batches_ahead(data, batch_size), ranks // max(1, workers))
        source = _Source(data, seed, ranks, batch_size)
        self._results: InOrder[Batch | None] = InOrder(source, self._keys(), workers, ahead, note)

    def take(self, rank: int) -> Batch:
        """The rank's next batch. Raises DataError where no image can be read, or workers die again and again."""
        key = self._taken[rank] * self._ranks + rank
        self._taken[rank] += 1
        self._next.append(key + self._ranks)
        while key not in self._arrived:
            batch, drawn = next(self._results), self._being_drawn.popleft()
            if batch is not None:
                self._arrived[drawn] = batch
        return self._arrived.pop(key)

    def close(self) -> None:
        """Ends the workers; may be called twice."""
        self._results.close()

    def _keys(self) -> Iterator[int]:
        while True:
            self._being_drawn.append(self._next.popleft() if self._next else _NOTHING)
            yield self._being_drawn[-1]


@dataclass(frozen=True)
class _Source:
    """Makes the batches: a key stands for batch number `key // ranks` of rank `key % ranks`."""

    data: ImageData
    seed: int
    ranks: int
    batch_size: int

    def __getitem__(self, key: int) -> Batch | DataError | None:
        if key == _NOTHING:
            return None
        number, rank = divmod(key, self.ranks)
        return TrainingBatchDataset(self.data, self.seed, rank, self.batch_size)[number * self.batch_size]
