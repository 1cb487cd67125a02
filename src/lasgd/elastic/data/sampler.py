"""Loads a rank's batches from a DataLoader.

`ElasticSampler` replaces DistributedSampler for ranks that differ in speed, or that join and leave.
`RepeatedLoader` repeats the data of one rank: its own loader, or a fixed shard of an
ElasticSampler.
"""

from __future__ import annotations

import functools
import itertools
import logging
import math
import os
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sized
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

from lasgd.elastic.progress.ranges import Ranges, count, split
from lasgd.errors import ConfigurationError, DataError
from lasgd.system.torch_distributed import has_default_group


class ElasticSampler(DistributedSampler):
    """A sampler with which ranks of any speed together see every sample once per epoch.

        loader = DataLoader(dataset, batch_size=32, sampler=lasgd.ElasticSampler(dataset))
        for x, y in averaging.batches(loader):
            ...

    Each epoch is one random permutation, of which faster ranks take a larger part. The samples of a
    lost rank go to the other ranks, and checkpoints record which samples are done, so that any
    number of ranks can resume within an epoch. Every rank must have the same dataset. Batch sizes
    may differ, and `set_epoch` need not be called. No sample is skipped, but a lost rank or an
    unusually late round may cause a few batches to be repeated.

    Use it as the `sampler` of the DataLoader that you pass to `Averaging.batches`. Anywhere else,
    it behaves like a DistributedSampler over the ranks that torchrun has started.

    Args:
        dataset: The map-style dataset.
        seed: The seed of the permutations. It must be equal on all ranks.
    """

    plain_passes = 0
    """How often any instance was iterated like a DistributedSampler, and not through `load`."""

    def __init__(self, dataset: Any, *, seed: int = 0):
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
        super().__init__(dataset, ranks, rank % ranks, seed=seed)  # pyright: ignore[reportArgumentType]
        self.size = len(dataset)
        self._requested: Iterator[int] | None = None  # set while `load` starts the loader

    def __iter__(self) -> Iterator[int]:
        if self._requested is not None:
            return self._requested
        ElasticSampler.plain_passes += 1
        indices = super().__iter__()
        self.epoch += 1  # so that the next pass has another order even without `set_epoch`
        return indices

    def indices(self, ranges: Ranges) -> list[int]:
        """Returns the dataset indices for `ranges` of positions in the sequence of all passes."""
        indices = []
        for begin, end in ranges:
            while begin < end:
                number, offset = divmod(begin, self.size)
                within_pass = _permutation(self.size, self.seed + number)[offset:][: end - begin]
                indices += within_pass.tolist()
                begin += len(within_pass)
        return indices

    def fixed_shard(self, number: int, shard: int, shards: int, batch_size: int) -> range:
        """Returns the first position of each batch of one shard of pass `number`.

        All shards have equally many full batches. The last batches reach into the next pass.
        """
        begin = number * self.size
        offset = shard * batch_size
        return range(begin + offset, begin + offset + self.size, shards * batch_size)

    def load(
        self, loader: DataLoader[Any], draws: Iterable[Ranges], part: int = 0, parts: int = 1
    ) -> Generator[tuple[Any, int]]:
        """Yields the batch of `loader` for each of the `draws`, and the size of that draw.

        A draw is the positions for one step. It is split into `parts` equal parts, and the batch
        holds part number `part`. Only the last draw may be too small to fill a batch. The loader's
        workers take draws ahead of the batches that are yielded.
        """
        pending: deque[int] = deque()

        def requested() -> Iterator[int]:
            for ranges in draws:
                pending.append(count(ranges))
                own = _part_of(ranges, part, parts)
                if count(own) == 1 and batch_size_of(loader) > 1:
                    own += self._neighbour(own)  # BatchNorm cannot train on one sample
                yield from self.indices(own)

        # A DataLoader has asked its sampler for an iterator by the time of its first batch. Any
        # later request is the script's, which must not take positions from this iterator.
        self._requested = requested()
        try:
            batches = iter(loader)
            first = list(itertools.islice(batches, 1))
        finally:
            self._requested = None
        for batch in itertools.chain(first, batches):
            if not pending:
                raise unreachable_sampler_error(loader)
            yield batch, pending.popleft()
        if pending:
            raise unreachable_sampler_error(loader)

    def _neighbour(self, single: Ranges) -> Ranges:
        """Returns a position that is next to the position in `single`, and in the same pass."""
        position, _ = single[0]
        neighbour = position - 1 if position % self.size else position + 1
        return ((neighbour, neighbour + 1),)


def find_sampler(loader: Any) -> ElasticSampler | None:
    """Returns the ElasticSampler of a DataLoader, or None for any other loader.

    Raises ConfigurationError if the loader has an ElasticSampler but is empty or has
    `in_order=False`.
    """
    if not isinstance(loader, DataLoader) or not isinstance(loader.sampler, ElasticSampler):
        return None
    if not getattr(loader, "in_order", True):
        raise unreachable_sampler_error(loader)
    if loader.sampler.size < (batch_size_of(loader) if loader.drop_last else 1):
        raise empty_loader_error(loader)
    return loader.sampler


def batch_size_of(loader: DataLoader[Any]) -> int:
    """Returns the indices per batch, which is 1 if the dataset's items are whole batches."""
    return getattr(loader.batch_sampler, "batch_size", 1)


def unreachable_sampler_error(loader: Any) -> ConfigurationError:
    """Returns the error for a loader whose batches cannot be matched with sample positions."""
    return ConfigurationError(
        f"averaging.batches cannot tell which samples of the ElasticSampler are in each batch of "
        f"this {type(loader).__name__}. Pass DataLoader(dataset, batch_size, sampler=sampler) "
        "itself, without a batch_sampler or in_order=False, and put wrappers outside, as in "
        "tqdm(averaging.batches(loader)). For batches of varying size, see "
        "docs/how-to/data-loading.md"
    )


def empty_loader_error(loader: Any) -> ConfigurationError:
    """Returns the error for a loader that yields no batch."""
    kind = type(loader).__name__
    if isinstance(loader, Iterator):
        return ConfigurationError(
            f"the data has ended, and a {kind} cannot be restarted. Give averaging.batches "
            "something that can be iterated repeatedly, such as a DataLoader or a list"
        )
    return ConfigurationError(
        f"the {kind} holds no batch. With drop_last=True it needs at least as many samples as a "
        "batch, on every rank"
    )


def _part_of(ranges: Ranges, part: int, parts: int) -> Ranges:
    size = math.ceil(count(ranges) / parts)
    _, rest = split(ranges, part * size)
    # All ranks of a node must take the step, so a rank without samples repeats the first part.
    own, _ = split(rest or ranges, size)
    return own


@functools.lru_cache(maxsize=2)  # a batch may span two passes
def _permutation(size: int, seed: int) -> np.ndarray:
    """Returns the order of a DistributedSampler whose seed and epoch add up to `seed`."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randperm(size, generator=generator, device="cpu").numpy()


_END = object()


class RepeatedLoader:
    """An endless sequence of passes over a loader. Checkpoints do not record its position."""

    def __init__(self, shard: Callable[[], tuple[int, int]]):
        """`shard` returns the index of this rank among all ranks, and the number of ranks."""
        self._shard = shard
        self._loader: Any = None
        self._batches: Iterator[Any] = iter(())  # the rest of the current pass
        self._next_pass = 0
        self._skipped_batches = 0  # of the next pass

    def resume(self, loader: Any, samples: int, epoch: int) -> None:
        """Continues in `epoch` of a run whose ranks have together trained on `samples`."""
        sampler = find_sampler(loader)
        if sampler is None:
            self._next_pass = epoch
            logging.getLogger("lasgd").warning(
                "the run has resumed, but a loader without a lasgd.ElasticSampler begins a new "
                "pass, so some samples of the interrupted pass are repeated and others omitted"
            )
            return
        # This is exact if all ranks have taken equally many steps.
        shard, shards = self._shard()
        batch_size = batch_size_of(loader)
        steps = samples // (shards * batch_size)
        steps_per_pass = len(sampler.fixed_shard(0, shard, shards, batch_size))
        self._next_pass, self._skipped_batches = divmod(steps, steps_per_pass)

    def next_batch(self, loader: Any) -> Any:
        """Returns the next batch of `loader`. Raises ConfigurationError if the loader is empty."""
        if loader is not self._loader:
            self.close()
            self._loader = loader
        batch = next(self._batches, _END)
        if batch is not _END:
            return batch

        plain_passes = ElasticSampler.plain_passes
        self._batches = self._begin_pass(loader)
        batch = next(self._batches, _END)
        # A wrapper or a batch sampler hides an ElasticSampler, which then gives fixed shards.
        if ElasticSampler.plain_passes != plain_passes:
            self.close()
            raise unreachable_sampler_error(loader)
        if batch is _END:
            raise empty_loader_error(loader)
        return batch

    def close(self) -> None:
        """Abandons the current pass, which stops its worker processes."""
        self._batches = iter(())

    def _begin_pass(self, loader: Any) -> Iterator[Any]:
        number = self._next_pass
        self._next_pass += 1
        set_epoch(loader, number)
        sampler = find_sampler(loader)
        if sampler is None:
            return iter(loader)
        size = batch_size_of(loader)
        begins = sampler.fixed_shard(number, *self._shard(), size)[self._skipped_batches :]
        draws = (((begin, begin + size),) for begin in begins)
        self._skipped_batches = 0
        return (batch for batch, _ in sampler.load(loader, draws))


def set_epoch(loader: Any, number: int) -> None:
    """Calls `set_epoch` on the loader, its samplers and its dataset, to reshuffle each pass."""
    batch_sampler = getattr(loader, "batch_sampler", None)
    sampler = getattr(batch_sampler, "sampler", getattr(loader, "sampler", None))
    for component in (loader, batch_sampler, sampler, getattr(loader, "dataset", None)):
        method = getattr(component, "set_epoch", None)
        if callable(method):
            method(number)
