"""The training batches of simulated ranks, in the order in which real ranks would get them."""

from __future__ import annotations

from lasgd.library.runtime.data.sampler import ElasticSampler
from lasgd.recipe.data.batches import Batch, TrainingImages
from lasgd.recipe.data.dataset import ImageSplits


class ShardBatches:
    """Loads the batches of `shards` fixed shards. Not thread-safe.

    With a single shard, whichever rank asks gets the next batch of the epoch's permutation, which
    real ranks divide by speed.
    """

    def __init__(self, data: ImageSplits, seed: int, batch_size: int, shards: int):
        self._images = TrainingImages(data, seed)
        self._sampler = ElasticSampler(data.train, seed=seed)
        self._batch_size = batch_size
        self._steps = [0] * shards

    def take(self, rank: int) -> Batch:
        """Returns the next batch of `rank`."""
        shards = len(self._steps)
        shard = rank % shards
        size = self._batch_size
        steps_per_epoch = len(self._sampler.fixed_shard(0, shard, shards, size))
        epoch, step = divmod(self._steps[shard], steps_per_epoch)
        self._steps[shard] += 1
        begin = self._sampler.fixed_shard(epoch, shard, shards, size)[step]
        return self._images.batch(epoch, self._sampler.indices(((begin, begin + size),)))
