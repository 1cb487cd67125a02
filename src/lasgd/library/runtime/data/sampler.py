"""`lasgd.ElasticSampler`, the replacement for DistributedSampler on unequal and changing ranks."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sized
from typing import Any

import torch.distributed as dist
from torch.utils.data import DistributedSampler

from lasgd.library.common.errors import DataError
from lasgd.library.common.torch_distributed import has_default_group


class ElasticSampler(DistributedSampler):
    """A sampler with which ranks of any speed together see every sample once per epoch.

        loader = DataLoader(dataset, batch_size=32, sampler=lasgd.ElasticSampler(dataset))
        for x, y in averaging.batches(loader):
            ...

    Each epoch is one permutation, of which faster ranks take a larger part. The samples of a lost
    rank go to the other ranks, and checkpoints record which samples are done, so that any number of
    ranks can resume within an epoch. Every rank must have the same dataset. Batch sizes may differ,
    and `set_epoch` need not be called. No sample is skipped, but a lost rank or an unusually late
    round may cause a few batches to be repeated.

    Outside of `Averaging.batches`, it behaves like a DistributedSampler over the ranks that
    torchrun has started.

    Args:
        dataset: The map-style dataset.
        shuffle: Whether every epoch has a different random order.
        seed: The seed of that order. It must be equal on all ranks.
    """

    def __init__(self, dataset: Any, shuffle: bool = True, seed: int = 0):
        if not isinstance(dataset, Sized):
            raise DataError(
                f"ElasticSampler needs a dataset with a length, got {type(dataset).__name__}. Give "
                "each rank its own part of a stream, and pass its DataLoader to averaging.batches "
                "without a sampler"
            )
        rank = int(os.environ.get("RANK") or 0)
        ranks = int(os.environ.get("WORLD_SIZE") or 1)
        if has_default_group():
            rank = dist.get_rank()
            ranks = dist.get_world_size()
        super().__init__(dataset, ranks, rank % ranks, shuffle, seed)  # pyright: ignore[reportArgumentType]

    def __iter__(self) -> Iterator[int]:
        indices = super().__iter__()
        self.epoch += 1  # so that the next pass has another order even without `set_epoch`
        return indices
