"""The batches of `lasgd train`, for training loops that do not use lasgd."""

from __future__ import annotations

from itertools import count

from lasgd.recipe.data.batches import Batch, ShardBatchDataset, prefetch_factor
from lasgd.recipe.data.dataset import ImageSplits
from lasgd.recipe.data.loader import RestartingDataLoader


def training_batches(
    data: ImageSplits, *, seed: int, batch_size: int, workers: int, rank: int = 0, ranks: int = 1
) -> RestartingDataLoader[Batch]:
    """Returns an endless iterator over the fixed shard of `rank`, for loops without averaging.

    Close it after use.
    """
    dataset = ShardBatchDataset(data, seed, batch_size, ranks)
    indices = ((rank, step) for step in count())
    return RestartingDataLoader(dataset, indices, workers, prefetch_factor(data, batch_size))
