"""Turns the loaders that Lightning has sharded for DistributedDataParallel into the data of a lasgd run."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any

from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
from lightning.pytorch.utilities import CombinedLoader
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from lasgd.runtime.data.local_loader import replace_in_loader, set_epoch
from lasgd.runtime.data.sampler import ElasticSampler
from lasgd.runtime.data.shared_loader import SharedLoader


def training_data(combined: CombinedLoader, world_size: int, may_share: bool, seed: int = 0) -> tuple[Any, int | None]:
    """Returns the loader to train on, and the samples per batch if they are known.

    It is a SharedLoader if distributed samplers shard all loaders. One batch of several loaders counts as one sample.
    """
    loaders, first = combined.flattened, combined.flattened[0]
    whole = [unsharded(loader, world_size, seed) for loader in loaders]
    is_shared = may_share and all(a is not b for a, b in zip(loaders, whole, strict=True))
    if combined.iterables is not first:
        batches = _Batches(combined, whole if is_shared else loaders)
        return SharedLoader(DataLoader(batches, None, collate_fn=_identity), seed) if is_shared else batches, 1
    if is_shared:
        shared = SharedLoader(whole[0], seed)
        return shared, shared.batch_size
    size = getattr(first, "batch_size", None) or getattr(getattr(first, "batch_sampler", None), "batch_size", None)
    return first if whole[0] is first else _Batches(combined, loaders), size


def unsharded(loader: Any, world_size: int, seed: int = 0) -> Any:
    """Returns a copy of `loader` with all samples, or `loader` itself unless a distributed sampler shards it."""
    sampler, kinds = copy.copy(_sampler(loader)), (DistributedSampler, DistributedSamplerWrapper)
    if not isinstance(sampler, ElasticSampler) and not (type(sampler) in kinds and sampler.num_replicas == world_size):
        return loader
    sampler.num_replicas, sampler.rank, sampler.seed = 1, 0, seed
    sampler.num_samples = sampler.total_size = len(sampler.dataset)  # pyright: ignore[reportArgumentType]
    if (batch_sampler := copy.copy(loader.batch_sampler)) is not None:
        batch_sampler.sampler = sampler
    return replace_in_loader(loader, sampler=sampler, batch_sampler=batch_sampler)


class _Batches(IterableDataset[Any]):
    """The batches of `loaders`, combined as in `combined`."""

    def __init__(self, combined: CombinedLoader, loaders: list[Any]):
        self._combined = copy.copy(combined)
        self._combined.flattened, self._combined.limits = loaders, None

    @property
    def length(self) -> int:
        return (min if self._combined._mode == "min_size" else max)(map(len, self._combined.flattened))

    def set_epoch(self, number: int) -> None:
        for loader in self._combined.flattened:
            set_epoch(loader, number)

    def __iter__(self) -> Iterator[Any]:
        return (batch for batch, _, _ in copy.copy(self._combined))


def _sampler(loader: Any) -> Any:
    if not isinstance(loader, DataLoader):
        return None
    return loader.sampler if loader.batch_sampler is None else getattr(loader.batch_sampler, "sampler", None)


def _identity(batch: Any) -> Any:
    return batch
