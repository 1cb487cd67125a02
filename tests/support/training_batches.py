"""The batches of `lasgd train`, for training loops that do not use lasgd."""

from collections.abc import Generator

import torch
from torch.utils.data import DataLoader, IterableDataset

from lasgd.lab.recipe.data.batches import Batch
from lasgd.lab.recipe.data.dataset import ImageSplits
from lasgd.lab.simulator.recipe_run import ShardBatches


class _Shard(IterableDataset):
    def __init__(self, batches: ShardBatches, rank: int):
        self._batches = batches
        self._rank = rank

    def __iter__(self) -> Generator[Batch]:
        while True:
            yield self._batches.take(self._rank)


def training_batches(
    data: ImageSplits, *, seed: int, batch_size: int, workers: int, rank: int = 0, ranks: int = 1
) -> Generator[Batch]:
    """Yields the fixed shard of `rank` endlessly. At most one worker process loads it."""
    shard = _Shard(ShardBatches(data, seed, batch_size, ranks), rank)
    yield from DataLoader(
        shard, batch_size=None, num_workers=min(1, workers), generator=torch.Generator()
    )
