"""Loads batches by sample position from a DataLoader that is the same on all ranks."""

from __future__ import annotations

import functools
import json
import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sized
from itertools import count as count_from
from itertools import islice
from numbers import Integral
from typing import Any, NamedTuple

import torch
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)
from torch.utils.data._utils.pin_memory import pin_memory

from lasgd.library.common.errors import DataError
from lasgd.library.core.ranges import Ranges, count, split
from lasgd.library.runtime.data.batch_order import BatchOrder
from lasgd.library.runtime.data.fingerprint import summarize
from lasgd.library.runtime.data.local_loader import empty_loader_error, replace_in_loader
from lasgd.library.runtime.data.random_state import seeded_random_state, use_random_state
from lasgd.library.runtime.data.sampler import ElasticSampler
from lasgd.library.runtime.data.sampler_passes import SamplerPasses
from lasgd.library.runtime.data.sampler_tree import (
    index_sampler,
    is_plain_distributed,
    sharding_samplers,
)
from lasgd.library.runtime.data.stream_reader import StreamReader

Draw = Callable[[int], Ranges]
"""Returns the next positions of this rank: as many as requested, or fewer at the end of a pass."""


class LoadedBatch(NamedTuple):
    """A batch, and what training on it counts for."""

    batch: Any
    positions: int  # how many of the drawn positions it completes
    # differs from `positions` if the ranges of a rank cut through the batches of a batch sampler
    samples: int


class SharedLoader:
    """Wraps a DataLoader that is not sharded, so that `Averaging.batches` divides its samples among the ranks.

    The loader's sampler or batch sampler defines the order of each pass. It is evaluated with a
    random state that depends only on `seed` and the number of the pass. A custom batch sampler must
    be the same on all ranks. Its batches stay intact, and their sizes and their number may vary.
    Raises DataError for an empty dataset.
    """

    def __init__(self, loader: DataLoader[Any], seed: int = 0):
        self.loader = loader
        self.dataset = loader.dataset
        self._seed = seed
        self.shard: tuple[int, int] = (0, 1)
        """The index and the number of the fixed shards, for algorithms that cannot rebalance
        samples."""
        self.part: tuple[int, int] = (0, 1)
        """The index and the number of the ranks of a multi-GPU node, which each load one part of
        every draw."""
        self.skip = 0
        """How many batches the next `__iter__` omits without loading them."""
        self._pass = 0
        # a batch may span two passes
        self._order = functools.lru_cache(maxsize=2)(self._compute_order)
        self._stream = (
            StreamReader(loader, seed) if isinstance(loader.dataset, IterableDataset) else None
        )
        self._sampler: Any = index_sampler(loader)
        batch_sampler: Any = loader.batch_sampler
        self.has_own_batches = batch_sampler is not None and self._sampler is batch_sampler
        """Whether the sampler yields whole batches instead of single indices."""
        self._passes = SamplerPasses(self._sampler, self.dataset, seed)
        self._mean_batch_size = 0  # of a custom batch sampler
        self.drop_last = not self.has_own_batches and getattr(batch_sampler, "drop_last", False)
        self.size = 0
        """The samples of the first pass, or 0 for a stream."""
        if self._stream is None:
            if not len(order := self._order(0)) or (
                self.drop_last and len(order) < self.batch_size
            ):
                raise DataError(str(empty_loader_error(loader)))
            self.size = order.positions if self.has_own_batches else len(order)
            if self.has_own_batches:
                self._mean_batch_size = round(self.size / len(order))
            self._indices = _IndexQueue()
            name = "sampler" if batch_sampler is None else "batch_sampler"
            self._copy = replace_in_loader(loader, in_order=True, **{name: self._indices})

    @classmethod
    def find(cls, loader: Any, world_size: int | None) -> SharedLoader | None:
        """Wraps a DataLoader with an ElasticSampler, or a DistributedSampler over `world_size` ranks (None: any).

        That sampler may be inside other samplers, unless these shard the data too.
        """
        if isinstance(loader, SharedLoader):
            return loader
        if not isinstance(loader, DataLoader):
            return None

        def can_replace(sampler: Any) -> bool:
            if isinstance(sampler, ElasticSampler):
                return True
            return is_plain_distributed(sampler) and world_size in (None, sampler.num_replicas)

        samplers = sharding_samplers(index_sampler(loader))
        return (
            cls(loader, samplers[0].seed) if samplers and all(map(can_replace, samplers)) else None
        )

    @property
    def batch_size(self) -> int:
        """The current samples per batch.

        With a custom batch sampler, it is their rounded mean in the first pass.
        """
        return self._mean_batch_size or getattr(self.loader.batch_sampler, "batch_size", None) or 1

    @property
    def is_shuffled(self) -> bool:
        """Whether each pass is a uniformly random permutation, so that any part of it is as good as any other."""
        sampler = self._sampler
        if type(sampler) is RandomSampler:
            return not sampler.replacement and len(sampler) == len(sampler.data_source)
        return is_plain_distributed(sampler) and sampler.shuffle

    @property
    def draw_size(self) -> int:
        """The positions per step, of all ranks of a node together."""
        return self.batch_size * self.part[1]

    @functools.cached_property
    def order_hash(self) -> int:
        """A hash of the beginning of the first pass.

        It differs between ranks with different seeds or streams.
        """
        if self._stream is not None:
            head = [
                self.loader.num_workers,
                [f"{value:.2g}" for sample in self.summaries(0) for value in sample],
            ]
        else:
            head = [
                item.tolist() if hasattr(item, "tolist") else item for item in self._items(0)[:64]
            ]
        return zlib.crc32(json.dumps(head, default=str).encode())

    def summaries(self, seed: int) -> list[list[float]]:
        """Reads two samples with the random `seed`, and returns numbers that summarize each."""
        if self._stream is not None:
            return list(
                map(summarize, StreamReader(self.loader, self._seed + seed).read(((0, 2),), 0))
            )
        items = [self._items(0)[position] for position in (0, -1)]
        if self.has_own_batches and self.loader.batch_sampler is not None:
            items = [batch[0] for batch in items]
        indices = [[_to_index(item)] for item in items]
        # A worker reads them if the loader has workers, because a dataset may open files that must
        # not be inherited.
        options = {
            "num_workers": min(1, self.loader.num_workers),
            "worker_init_fn": self.loader.worker_init_fn,
        }
        options |= {"multiprocessing_context": self.loader.multiprocessing_context}
        with use_random_state(seeded_random_state(seed)):
            return list(
                DataLoader(self.dataset, batch_sampler=indices, collate_fn=summarize, **options)
            )

    def prepare(self, position: int) -> int:
        """Evaluates the order of the pass that contains `position`, and returns how many positions a batch may draw.

        Call it on the training thread, because it borrows the global random state.
        """
        order = self._order(position // self.size)
        if not self.has_own_batches:
            return self.draw_size
        # positions are drawn in whole `draw_size`s
        return order.max_positions * self.part[1] + self.draw_size - 1

    def holds_batch(self, ranges: Ranges) -> bool:
        """Returns whether drawing the positions in `ranges` yields at least one batch."""
        if self.has_own_batches:
            return any(self._batches_starting_in(ranges))
        return count(ranges) >= (self.draw_size if self.drop_last else 1)

    def batches(
        self, draw: Draw, oldest: Callable[[], int] = int
    ) -> Generator[LoadedBatch, None, None]:
        """Yields batches until `draw` returns no position. Workers draw ahead.

        `oldest` returns the lowest position that may still be drawn.
        """
        draws = iter(lambda: draw(self.draw_size), ())
        draws = (
            ranges for ranges in draws if count(ranges) == self.draw_size or not self.drop_last
        )
        if self._stream is not None:
            for ranges in draws:
                samples = self._stream.read(self._own_part(ranges), oldest())
                batch = self.loader.collate_fn(
                    samples[0] if self.loader.batch_sampler is None else samples
                )
                pins = self.loader.pin_memory and torch.cuda.is_available()
                yield LoadedBatch(
                    pin_memory(batch) if pins else batch, count(ranges), count(ranges)
                )
        elif self.has_own_batches:
            yield from self._load(self._own_batches(draws))
        else:
            yield from self._load(
                (self._index(self._own_part(each)), count(each), count(each)) for each in draws
            )

    def _load(self, requests: Iterable[tuple[Any, int, int]]) -> Iterator[LoadedBatch]:
        """Loads the batch of each request, which consists of the indices and the counts of a `LoadedBatch`."""
        counts: deque[tuple[int, int]] = deque()

        def indices() -> Iterator[Any]:
            for index, positions, samples in requests:
                counts.append((positions, samples))
                yield index

        self._indices.items = indices()
        for batch in self._copy:
            yield LoadedBatch(batch, *counts.popleft())

    def _own_batches(self, draws: Iterable[Ranges]) -> Iterator[tuple[Any, int, int]]:
        """Yields a request for each batch that starts in `draws`.

        The ranks of a node each take one of a group.
        """
        index, parts = self.part
        batches = self._batches_with_positions(draws)
        while group := list(islice(batches, parts)):
            # all ranks of a node must take the step
            own = group[index if index < len(group) else 0]
            yield (
                own[0],
                sum(positions for _, positions in group),
                sum(len(batch) for batch, _ in group),
            )

    def _batches_with_positions(self, draws: Iterable[Ranges]) -> Iterator[tuple[Any, int]]:
        """Yields each batch that starts in `draws`, and how many more of the drawn positions are done after it."""
        drawn = done = 0
        for ranges in draws:
            batches = list(self._batches_starting_in(ranges))
            # each ends where the next one starts
            ends = [drawn + offset for offset, _ in batches[1:]]
            drawn += count(ranges)
            for (_, batch), end in zip(batches, [*ends, drawn], strict=False):
                yield batch, end - done
                done = end

    def _batches_starting_in(self, ranges: Ranges) -> Iterator[tuple[int, Any]]:
        """Yields each batch that starts in `ranges`, after the number of positions in `ranges` that precede it."""
        preceding = 0
        for begin, end in ranges:
            for number in range(begin // self.size, (end - 1) // self.size + 1):
                first = number * self.size
                for start, batch in self._order(number).starting_in(
                    begin - first, min(end - first, self.size)
                ):
                    yield preceding + first + start - begin, batch
            preceding += end - begin

    def _own_part(self, ranges: Ranges) -> Ranges:
        """Returns this rank's part of a node's positions.

        If there are too few, it repeats the first part.
        """
        index, parts = self.part
        size = -(-count(ranges) // parts)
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
        """Yields this rank's fixed shard of one pass, in as many batches as every other rank.

        A stream never ends.
        """
        skip = self.skip
        self.skip = 0
        if self.has_own_batches:
            index, shards = self.shard
            batches = [batch for _, batch in self._order(self._pass).starting_in(0, self.size)]
            steps = range(skip, -(-len(batches) // shards))
            loaded = self._load(
                (batches[(step * shards + index) % len(batches)], 0, 0) for step in steps
            )
        else:
            steps = islice(count_from(), skip, self._shard_steps(self.shard[1]) or None)
            ranges = (self._shard_ranges(self.shard, self._pass, step) for step in steps)
            loaded = self.batches(lambda _: next(ranges, ()), lambda: 2**62)
        yield from (each.batch for each in loaded)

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
        if self.loader.batch_sampler is None:
            return self._item(ranges[0][0])
        positions = [position for begin, end in ranges for position in range(begin, end)]
        if len(positions) == 1 < self.batch_size:  # BatchNorm cannot train on one sample
            positions.append(positions[0] - 1 if positions[0] % self.size else positions[0] + 1)
        return list(map(self._item, positions))

    def _item(self, position: int) -> Any:
        number, offset = divmod(position, self.size)
        return _to_index(self._order(number)[offset])

    def _items(self, number: int) -> Any:
        """Returns what the sampler yields in a pass: indices or batches."""
        return self._order(number).batches if self.has_own_batches else self._order(number)

    def _compute_order(self, number: int) -> Any:
        """Returns the indices of a pass, or its `BatchOrder`.

        Raises DataError if that has an unexpected length.
        """
        sampler = self._sampler
        seed = self._seed + number
        if self.is_shuffled or type(sampler) is SequentialSampler or is_plain_distributed(sampler):
            source: Any = sampler.dataset if isinstance(sampler, DistributedSampler) else sampler
            if not self.is_shuffled:
                return range(len(source))
            return torch.randperm(
                len(source), generator=torch.Generator().manual_seed(seed)
            ).numpy()
        items = self._passes.items(number)
        if self.loader.batch_sampler is None and _are_batches(items, self.dataset):
            # DataLoader(dataset, batch_size=None, sampler=BatchSampler(...))
            self.has_own_batches = True
        if self.has_own_batches:
            return BatchOrder(items, self.size)
        if self.size not in (0, len(items)):
            raise DataError(
                f"{type(sampler).__name__} yields {self.size:,} samples in the first pass and "
                f"{len(items):,} in pass {number + 1}. Ranks can divide only passes of equal "
                "length. Yield the same number in each pass"
            )
        return items


class _IndexQueue:
    """A sampler whose items are replaced before each pass, so that persistent workers can be kept."""

    items: Iterator[Any] = iter(())

    def __iter__(self) -> Iterator[Any]:
        yield from self.items


def _are_batches(items: list[Any], dataset: Any) -> bool:
    """Returns whether the items of a sampler are batches of indices rather than single indices."""
    first = items[0] if items else None
    if isinstance(first, tuple):  # which may also be the key of one sample
        are_indices = all(isinstance(each, Integral) for each in first)
        return are_indices and isinstance(dataset, Sized) and len(items) < len(dataset)
    return isinstance(first, list | range) or getattr(first, "ndim", 0) == 1


def _to_index(item: Any) -> Any:
    return int(item) if type(item).__module__ == "numpy" and item.ndim == 0 else item
