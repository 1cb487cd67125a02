"""Loads batches by sample position from a DataLoader that is the same on all ranks."""

from __future__ import annotations

import copy
import functools
import json
import logging
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import count as count_from
from itertools import islice
from typing import Any

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)
from torch.utils.data._utils.pin_memory import pin_memory

from lasgd.core.ranges import Ranges, count, split
from lasgd.errors import DataError
from lasgd.runtime.data.fingerprint import summarize
from lasgd.runtime.data.local_loader import empty_loader_error, replace_in_loader, set_epoch
from lasgd.runtime.data.random_state import seeded_random_state, use_random_state
from lasgd.runtime.data.sampler import ElasticSampler
from lasgd.runtime.data.stream_reader import StreamReader

Draw = Callable[[int], Ranges]
"""Returns the next positions of this rank: as many as requested, or fewer at the end of a pass."""


class SharedLoader:
    """Wraps a DataLoader that is not sharded, so that `Averaging.batches` divides its samples among the ranks.

    The loader's sampler or batch sampler defines the order of each pass. It is evaluated with a random state that
    depends only on `seed` and the number of the pass. A custom batch sampler's batches stay intact, so it must be the
    same on all ranks. Raises DataError for an empty dataset.
    """

    def __init__(self, loader: DataLoader[Any], seed: int = 0):
        self.loader, self.dataset, self._seed = loader, loader.dataset, seed
        self.shard: tuple[int, int] = (0, 1)
        """The index and the number of the fixed shards, for algorithms that cannot rebalance samples."""
        self.part: tuple[int, int] = (0, 1)
        """The index and the number of the ranks of a multi-GPU node, which each load one part of every draw."""
        self.skip = 0
        """How many batches the next `__iter__` omits without loading them."""
        self._pass = 0
        self._order = functools.lru_cache(maxsize=2)(self._compute_order)  # a batch may span two passes
        self._stream = StreamReader(loader, seed) if isinstance(loader.dataset, IterableDataset) else None
        self._sampler: Any = _index_sampler(loader)
        self._item_size = 1  # the samples per item of the order, which is a whole batch with a custom batch sampler
        batch_sampler: Any = loader.batch_sampler
        self._is_batched = batch_sampler is not None and self._sampler is batch_sampler
        self.batch_size: int = getattr(batch_sampler, "batch_size", None) or 1
        self.drop_last = not self._is_batched and getattr(batch_sampler, "drop_last", False)
        self.size = 0
        """The samples per pass, or 0 for a stream. With a custom batch sampler, its batches times their mean size."""
        if self._stream is None:
            if not len(order := self._order(0)) or (self.drop_last and len(order) < self.batch_size):
                raise DataError(str(empty_loader_error(loader)))
            if self._is_batched:
                self._item_size = self.batch_size = max(1, round(sum(map(len, order)) / len(order)))
            self.size = len(order) * self._item_size
            self._indices = _IndexQueue()
            name = "sampler" if batch_sampler is None else "batch_sampler"
            self._copy = replace_in_loader(loader, in_order=True, **{name: self._indices})

    @classmethod
    def find(cls, loader: Any, world_size: int | None) -> SharedLoader | None:
        """Wraps a DataLoader with an ElasticSampler, or a DistributedSampler over `world_size` ranks (None: any)."""
        if isinstance(loader, SharedLoader):
            return loader
        sampler: Any = _index_sampler(loader) if isinstance(loader, DataLoader) else None
        if isinstance(sampler, ElasticSampler) or (
            _is_distributed(sampler) and world_size in (None, sampler.num_replicas)
        ):
            return cls(loader, sampler.seed)
        samplers = (sampler, getattr(sampler, "sampler", None))
        if world_size and any(isinstance(each, DistributedSampler) and each.num_replicas > 1 for each in samplers):
            logging.getLogger("lasgd").warning(
                f"{type(sampler).__name__} gives every rank a fixed shard, so in each epoch fast ranks repeat samples "
                "and slow ranks omit some. Use lasgd.ElasticSampler, or lasgd.SharedLoader around an unsharded loader"
            )
        return None

    @property
    def is_shuffled(self) -> bool:
        """Whether each pass is a uniformly random permutation, so that any part of it is as good as any other."""
        sampler = self._sampler
        if type(sampler) is RandomSampler:
            return not sampler.replacement and len(sampler) == len(sampler.data_source)
        return _is_distributed(sampler) and sampler.shuffle

    @property
    def draw_size(self) -> int:
        """The positions per step, of all ranks of a node together."""
        return self.batch_size * self.part[1]

    @functools.cached_property
    def order_hash(self) -> int:
        """A hash of the beginning of the first pass. It differs between ranks with different seeds or streams."""
        if self._stream is not None:
            head = [self.loader.num_workers, [f"{value:.2g}" for sample in self.summaries(0) for value in sample]]
        else:
            head = [item.tolist() if hasattr(item, "tolist") else item for item in self._order(0)[:64]]
        return zlib.crc32(json.dumps(head, default=str).encode())

    def summaries(self, seed: int) -> list[list[float]]:
        """Reads two samples with the random `seed`, and returns numbers that summarize each."""
        if self._stream is not None:
            return list(map(summarize, StreamReader(self.loader, self._seed + seed).read(((0, 2),), 0)))
        items = [self._order(0)[position] for position in (0, -1)]
        indices = [[_to_index(item[0] if self._is_batched else item)] for item in items]
        # A worker reads them if the loader has workers, because a dataset may open files that must not be inherited.
        options = {"num_workers": min(1, self.loader.num_workers), "worker_init_fn": self.loader.worker_init_fn}
        options |= {"multiprocessing_context": self.loader.multiprocessing_context}
        with use_random_state(seeded_random_state(seed)):
            return list(DataLoader(self.dataset, batch_sampler=indices, collate_fn=summarize, **options))

    def batches(self, draw: Draw, oldest: Callable[[], int] = int) -> Iterator[tuple[Any, int]]:
        """Yields each batch with its number of positions, until `draw` returns none. Workers draw ahead.

        `oldest` returns the lowest position that may still be drawn.
        """
        draws = iter(lambda: draw(self.draw_size), ())
        draws = (ranges for ranges in draws if count(ranges) == self.draw_size or not self.drop_last)
        if self._stream is not None:
            for ranges in draws:
                samples = self._stream.read(self._own_part(ranges), oldest())
                batch = self.loader.collate_fn(samples[0] if self.loader.batch_sampler is None else samples)
                pins = self.loader.pin_memory and torch.cuda.is_available()
                yield pin_memory(batch) if pins else batch, count(ranges)
            return
        sizes: deque[int] = deque()
        self._indices.items = (sizes.append(count(each)) or self._index(self._own_part(each)) for each in draws)
        for batch in self._copy:
            yield batch, sizes.popleft()

    def _own_part(self, ranges: Ranges) -> Ranges:
        """Returns this rank's part of a node's positions. If there are too few, it repeats the first part."""
        index, parts = self.part
        size = -(-count(ranges) // (parts * self._item_size)) * self._item_size
        return split(split(ranges, index * size)[1] or ranges, size)[0]

    def close(self) -> None:
        """Stops the worker processes, which the garbage collector would stop only after a timeout."""
        if self._stream is None:
            self._copy._iterator = None
        else:
            self._stream.reset()

    def set_epoch(self, number: int) -> None:
        """Sets the pass whose fixed shard `__iter__` yields."""
        self._pass = number

    def __iter__(self) -> Iterator[Any]:
        """Yields this rank's fixed shard of one pass, in as many batches as every other rank. A stream never ends."""
        skip, self.skip, steps = self.skip, 0, self._shard_steps(self.shard[1]) or None
        ranges = (self._shard_ranges(self.shard, self._pass, step) for step in islice(count_from(), skip, steps))
        return (batch for batch, _ in self.batches(lambda _: next(ranges, ()), lambda: 2**62))

    def shard_batch(self, shard: tuple[int, int], step: int) -> tuple[int, Any]:
        """Returns the pass and the indices of a fixed shard's batch number `step`, counted over all passes."""
        number, step = divmod(step, self._shard_steps(shard[1]))
        return number, self._index(self._shard_ranges(shard, number, step))

    def _shard_steps(self, shards: int) -> int:
        return -(-self.size // (self.batch_size * shards))

    def _shard_ranges(self, shard: tuple[int, int], number: int, step: int) -> Ranges:
        begin = number * self.size + (step * shard[1] + shard[0]) * self.batch_size
        return ((begin, begin + self.batch_size),)

    def _index(self, ranges: Ranges) -> Any:
        """Returns the index or the list of indices with which the DataLoader loads the positions in `ranges`."""
        if self._is_batched or self.loader.batch_sampler is None:
            return self._item(ranges[0][0])
        positions = [position for begin, end in ranges for position in range(begin, end)]
        if len(positions) == 1 < self.batch_size:  # BatchNorm cannot train on one sample
            positions.append(positions[0] - 1 if positions[0] % self.size else positions[0] + 1)
        return list(map(self._item, positions))

    def _item(self, position: int) -> Any:
        order = self._order(position // self.size)
        return _to_index(order[position % self.size // self._item_size % len(order)])

    def _compute_order(self, number: int) -> Sequence[Any]:
        sampler, seed = self._sampler, self._seed + number
        generator = torch.Generator().manual_seed(seed)
        if self.is_shuffled or type(sampler) is SequentialSampler or _is_distributed(sampler):
            size = len(sampler.dataset if isinstance(sampler, DistributedSampler) else sampler)  # type: ignore
            return torch.randperm(size, generator=generator).numpy() if self.is_shuffled else range(size)  # type: ignore
        sampler = _with_generator(sampler, generator)
        set_epoch(sampler, number)
        with use_random_state(seeded_random_state(seed)):
            return list(sampler)


class _IndexQueue:
    """A sampler whose items are replaced before each pass, so that persistent workers can be kept."""

    items: Iterator[Any] = iter(())

    def __iter__(self) -> Iterator[Any]:
        yield from self.items


def _is_distributed(sampler: Any) -> bool:
    """Returns whether the sampler is a DistributedSampler or an ElasticSampler whose order is unchanged."""
    return getattr(type(sampler), "__iter__", None) in (DistributedSampler.__iter__, ElasticSampler.__iter__)


def _index_sampler(loader: DataLoader[Any]) -> Any:
    """Returns the loader's sampler of single indices, or its batch sampler if that does more than group them."""
    batches: Any = loader.batch_sampler
    if batches is None:
        return loader.sampler
    return batches.sampler if loader.batch_size is not None or type(batches) is BatchSampler else batches


def _with_generator(sampler: Any, generator: torch.Generator) -> Any:
    """Returns a copy of a sampler in which it and the sampler that it wraps use `generator` instead of their own."""
    sampler = copy.copy(sampler)
    if isinstance(getattr(sampler, "generator", None), torch.Generator):
        sampler.generator = generator
    if hasattr(sampler, "sampler"):
        sampler.sampler = _with_generator(sampler.sampler, generator)
    return sampler


def _to_index(item: Any) -> Any:
    return int(item) if type(item).__module__ == "numpy" and item.ndim == 0 else item
