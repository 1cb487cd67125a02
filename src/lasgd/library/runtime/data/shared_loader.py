"""Loads batches by sample position from a DataLoader that is the same on all ranks."""

from __future__ import annotations

import functools
import itertools
import json
import math
import warnings
import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sized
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
from torch.utils.data.dataloader import _BaseDataLoaderIter

from lasgd.library.common import devices
from lasgd.library.common.errors import ConfigurationError, DataError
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

HASHED_ITEMS = 64
"""How many of the first indices or batches of a pass enter `SharedLoader.order_hash`."""

MAX_SIZE_DIFFERENCE = 0.25
"""The relative difference between the samples of a batch sampler's passes that gets no warning."""

_BEYOND_ALL_POSITIONS = 2**62


class LoadedBatch(NamedTuple):
    """A batch, and how far training on it advances the run."""

    batch: Any
    positions: int  # how many of the drawn positions it completes
    # This differs from `positions` if a rank's ranges cut through the batches of a batch sampler.
    samples: int


class _BatchRequest(NamedTuple):
    """A `LoadedBatch` before it is loaded."""

    indices: Any  # what the DataLoader expects from its sampler: one index, or a list of them
    positions: int
    samples: int


class SharedLoader:
    """Wraps an unsharded DataLoader, so that `Averaging.batches` divides it among the ranks.

    The loader's sampler or batch sampler defines the order of each pass. It is evaluated with a
    random state that depends only on `seed` and the number of the pass. A custom batch sampler must
    be the same on all ranks. Its batches stay intact, and their sizes and their number may vary.
    Raises DataError for an empty dataset, and ConfigurationError for another kind of loader.
    """

    def __init__(self, loader: DataLoader[Any], seed: int = 0):
        _check_loader(loader)
        self.loader = loader
        self.dataset = loader.dataset
        self._seed = seed
        # Each is an index and a count. See `set_shard` and `set_node_part`.
        self._shard = (0, 1)
        self._part = (0, 1)
        self.size = 0
        """The samples of the first pass, or 0 for a stream."""

        # Where the next `__iter__` starts.
        self._pass = 0
        self._first_batch = 0

        # Two orders are cached, because a batch may span two passes.
        self._order = functools.lru_cache(maxsize=2)(self._compute_order)
        self._sampler: Any = index_sampler(loader)
        self._passes = SamplerPasses(self._sampler_and_dataset, seed)
        batch_sampler: Any = loader.batch_sampler
        self.has_own_batches = batch_sampler is not None and self._sampler is batch_sampler
        """Whether the sampler yields whole batches instead of single indices."""
        self.drop_last = not self.has_own_batches and getattr(batch_sampler, "drop_last", False)
        self._mean_batch_size = 0  # of a custom batch sampler
        self._has_warned_of_size = False

        self._stream: StreamReader | None = None
        if isinstance(self.dataset, IterableDataset):
            self._stream = StreamReader(loader, seed)
        else:
            self._measure_first_pass()
            # Batches come from a copy of the loader, whose sampler yields the requested indices.
            # They must arrive in order, because `_load` pairs them with their requests.
            self._indices = _IndexQueue()
            name = "sampler" if batch_sampler is None else "batch_sampler"
            self._copy = replace_in_loader(loader, in_order=True, **{name: self._indices})

    def _sampler_and_dataset(self) -> tuple[Any, Any]:
        return self._sampler, self.dataset

    def _measure_first_pass(self) -> None:
        """Sets the size of a pass. Raises DataError if it has no batch."""
        order = self._order(0)  # this may find out that the sampler yields batches
        is_dropped = self.drop_last and len(order) < self.batch_size
        if len(order) == 0 or is_dropped:
            raise DataError(str(empty_loader_error(self.loader)))
        if self.has_own_batches:
            self.size = order.positions
            self._mean_batch_size = round(self.size / len(order))
        else:
            self.size = len(order)

    @classmethod
    def find(cls, loader: Any, world_size: int | None) -> SharedLoader | None:
        """Wraps `loader` if its sampler divides one dataset among the ranks, or returns None.

        That is an ElasticSampler, or a DistributedSampler over `world_size` ranks (None: any
        number). It may be inside other samplers, unless these shard the data too.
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
        if not samplers or not all(map(can_replace, samplers)):
            return None
        return cls(loader, samplers[0].seed)

    @property
    def batch_size(self) -> int:
        """The current samples per batch.

        With a custom batch sampler, it is their rounded mean in the first pass.
        """
        if self._mean_batch_size:
            return self._mean_batch_size
        # A loader without automatic batching yields single samples.
        return getattr(self.loader.batch_sampler, "batch_size", None) or 1

    @property
    def is_shuffled(self) -> bool:
        """Whether each pass is a uniformly random permutation, so that all its parts are alike."""
        sampler = self._sampler
        if type(sampler) is RandomSampler:
            return not sampler.replacement and len(sampler) == len(sampler.data_source)
        return is_plain_distributed(sampler) and sampler.shuffle

    @property
    def draw_size(self) -> int:
        """The positions per step, of all ranks of a node together."""
        _, parts = self._part
        return self.batch_size * parts

    @functools.cached_property
    def order_hash(self) -> int:
        """A hash of the beginning of the first pass.

        It differs between ranks with different seeds or streams.
        """
        if self._stream is None:
            head = [_to_list(item) for item in self._items(0)[:HASHED_ITEMS]]
        else:
            # A stream has no indices, so its samples are hashed. They are rounded, because decoders
            # may differ between machines. The number of workers affects the order too.
            rounded = []
            for summary in self.summaries(0):
                rounded += [f"{value:.2g}" for value in summary]
            head = [self.loader.num_workers, rounded]
        return zlib.crc32(json.dumps(head, default=str).encode())

    def summaries(self, seed: int) -> list[list[float]]:
        """Reads two samples with the random `seed`, and returns numbers that summarize each."""
        if self._stream is not None:
            # A reader of its own leaves the position of the training stream unchanged.
            samples = StreamReader(self.loader, self._seed + seed).read(((0, 2),), oldest=0)
            return [summarize(sample) for sample in samples]

        first_pass = self._items(0)
        items = [first_pass[0], first_pass[-1]]
        if self.has_own_batches and self.loader.batch_sampler is not None:
            items = [batch[0] for batch in items]
        # A worker reads them if the loader has workers, because a dataset may open files that must
        # not be inherited.
        reader = DataLoader(
            self.dataset,
            batch_sampler=[[_to_index(item)] for item in items],
            collate_fn=summarize,
            num_workers=min(1, self.loader.num_workers),
            worker_init_fn=self.loader.worker_init_fn,
            multiprocessing_context=self.loader.multiprocessing_context,
        )
        with use_random_state(seeded_random_state(seed)):
            return list(reader)

    # Batches at the positions that the sample schedule assigns to this rank

    def set_node_part(self, local_rank: int, ranks: int) -> None:
        """Makes this rank load one part of every draw, as one of a multi-GPU node's `ranks`."""
        self._part = (local_rank, ranks)

    def prepare(self, position: int) -> int:
        """Evaluates the order of the pass that contains `position`.

        Returns the largest number of positions that one batch may draw. Call it on the training
        thread, because it borrows the global random state.
        """
        order = self._order(position // self.size)
        if not self.has_own_batches:
            return self.draw_size
        # Positions are drawn in multiples of `draw_size`, so a step may draw more than it needs.
        _, parts = self._part
        return order.max_positions * parts + self.draw_size - 1

    def holds_batch(self, ranges: Ranges) -> bool:
        """Returns whether drawing the positions in `ranges` yields at least one batch."""
        if self.has_own_batches:
            return any(self._batches_starting_in(ranges))
        if self.drop_last:
            return count(ranges) >= self.draw_size
        return count(ranges) >= 1

    def batches(
        self, draw: Draw, oldest: Callable[[], int] = lambda: 0
    ) -> Generator[LoadedBatch, None, None]:
        """Yields batches until `draw` returns no position. Workers draw ahead.

        `oldest` returns the lowest position that may still be drawn.
        """
        draws = self._draws(draw)
        if self._stream is not None:
            for ranges in draws:
                samples = self._stream.read(self._own_part(ranges), oldest())
                yield LoadedBatch(self._collate(samples), count(ranges), count(ranges))
        elif self.has_own_batches:
            yield from self._load(self._batch_sampler_requests(draws))
        else:
            yield from self._load(self._sampler_requests(draws))

    def close(self) -> None:
        """Stops the worker processes, which garbage collection would stop only after a timeout."""
        if self._stream is None:
            self._copy._iterator = None  # DataLoader has no public way to stop persistent workers
        else:
            self._stream.reset()

    def _draws(self, draw: Draw) -> Iterator[Ranges]:
        """Yields the positions of one step after another, until there are none left."""
        while ranges := draw(self.draw_size):
            if count(ranges) == self.draw_size or not self.drop_last:
                yield ranges

    def _collate(self, samples: list[Any]) -> Any:
        """Turns samples of a stream into a batch, as the DataLoader would."""
        if self.loader.batch_sampler is None:
            batch = self.loader.collate_fn(samples[0])
        else:
            batch = self.loader.collate_fn(samples)
        if self.loader.pin_memory and devices.can_pin_memory():
            return pin_memory(batch)
        return batch

    def _load(self, requests: Iterable[_BatchRequest]) -> Iterator[LoadedBatch]:
        """Loads the batch of each request with the DataLoader and its workers."""
        pending: deque[_BatchRequest] = deque()  # the workers take requests ahead of the loop

        def indices() -> Iterator[Any]:
            for request in requests:
                pending.append(request)
                yield request.indices

        self._indices.set_items(indices())
        for batch in self._copy:
            request = pending.popleft()
            yield LoadedBatch(batch, request.positions, request.samples)

    def _sampler_requests(self, draws: Iterable[Ranges]) -> Iterator[_BatchRequest]:
        """Yields a request for this rank's part of each draw."""
        for ranges in draws:
            indices = self._index(self._own_part(ranges))
            yield _BatchRequest(indices, positions=count(ranges), samples=count(ranges))

    def _batch_sampler_requests(self, draws: Iterable[Ranges]) -> Iterator[_BatchRequest]:
        """Yields requests for the batches of a custom batch sampler that start in `draws`.

        The ranks of a node each load one of a group of consecutive batches.
        """
        part, parts = self._part
        batches = self._batches_with_positions(draws)
        while group := list(itertools.islice(batches, parts)):
            if part < len(group):
                indices, _ = group[part]
            else:  # all ranks of a node must take the step, so this one repeats a batch
                indices, _ = group[0]
            positions = sum(batch_positions for _, batch_positions in group)
            samples = sum(len(batch) for batch, _ in group)
            yield _BatchRequest(indices, positions, samples)

    def _batches_with_positions(self, draws: Iterable[Ranges]) -> Iterator[tuple[Any, int]]:
        """Yields each batch that starts in `draws`, with the drawn positions that it completes."""
        drawn = 0
        done = 0
        for ranges in draws:
            batches = list(self._batches_starting_in(ranges))
            # Each batch ends where the next one starts, and the last one with the draw. The
            # positions of a draw in which no batch starts are counted with the next batch.
            ends = [drawn + offset for offset, _ in batches[1:]]
            drawn += count(ranges)
            ends.append(drawn)
            for (_, batch), end in zip(batches, ends, strict=False):
                yield batch, end - done
                done = end

    def _batches_starting_in(self, ranges: Ranges) -> Iterator[tuple[int, Any]]:
        """Yields (offset, batch) for each batch that starts in `ranges`.

        The offset is the number of positions in `ranges` that precede the batch.
        """
        preceding = 0
        for begin, end in ranges:
            first_pass = begin // self.size
            last_pass = (end - 1) // self.size
            for number in range(first_pass, last_pass + 1):
                pass_begin = number * self.size
                end_in_pass = min(end - pass_begin, self.size)
                batches = self._order(number).starting_in(begin - pass_begin, end_in_pass)
                for start, batch in batches:
                    yield preceding + pass_begin + start - begin, batch
            preceding += end - begin

    def _own_part(self, ranges: Ranges) -> Ranges:
        """Returns this rank's part of a node's positions."""
        part, parts = self._part
        size = math.ceil(count(ranges) / parts)
        _, rest = split(ranges, part * size)
        if not rest:  # all ranks of a node must take the step, so this one repeats the first part
            rest = ranges
        own, _ = split(rest, size)
        return own

    # Fixed shards, for algorithms whose ranks take equally many steps

    def set_shard(self, index: int, shards: int) -> None:
        """Sets the fixed shard that `__iter__` yields."""
        self._shard = (index, shards)

    def set_epoch(self, number: int) -> None:
        """Sets the pass whose fixed shard `__iter__` yields."""
        self._pass = number

    def resume_at_batch(self, number: int) -> None:
        """Makes the next `__iter__` omit its first `number` batches, without loading them."""
        self._first_batch = number

    def __iter__(self) -> Iterator[Any]:
        """Yields this rank's fixed shard of one pass, in as many batches as every other rank.

        A stream never ends.
        """
        first_step = self._first_batch
        self._first_batch = 0
        if self.has_own_batches:
            loaded_batches = self._load(self._shard_requests(first_step))
        else:
            draws = self._shard_draws(first_step)
            # This rank never returns to a position that it has passed, so a stream buffers none.
            loaded_batches = self.batches(lambda _: next(draws, ()), lambda: _BEYOND_ALL_POSITIONS)
        for loaded in loaded_batches:
            yield loaded.batch

    def shard_batch(self, shard: tuple[int, int], step: int) -> tuple[int, Any]:
        """Returns the pass and the indices of a shard's batch `step`, counted over all passes."""
        _, shards = shard
        number, step = divmod(step, self._shard_steps(shards))
        return number, self._index(self._shard_ranges(shard, number, step))

    def _shard_requests(self, first_step: int) -> list[_BatchRequest]:
        """Returns requests for this rank's shard of the batches of a custom batch sampler."""
        index, shards = self._shard
        batches = [batch for _, batch in self._order(self._pass).starting_in(0, self.size)]
        requests = []
        for step in range(first_step, math.ceil(len(batches) / shards)):
            # The last step wraps around, so that all shards have equally many batches.
            indices = batches[(step * shards + index) % len(batches)]
            requests.append(_BatchRequest(indices, positions=0, samples=0))  # neither is used
        return requests

    def _shard_draws(self, first_step: int) -> Iterator[Ranges]:
        """Yields the positions of each batch of this rank's shard."""
        if self._stream is None:
            _, shards = self._shard
            steps = range(first_step, self._shard_steps(shards))
        else:
            steps = itertools.count(first_step)
        for step in steps:
            yield self._shard_ranges(self._shard, self._pass, step)

    def _shard_steps(self, shards: int) -> int:
        return math.ceil(self.size / (self.batch_size * shards))

    def _shard_ranges(self, shard: tuple[int, int], number: int, step: int) -> Ranges:
        index, shards = shard
        begin = number * self.size + (step * shards + index) * self.batch_size
        return ((begin, begin + self.batch_size),)

    # From positions to the dataset's indices

    def _index(self, ranges: Ranges) -> Any:
        """Returns the index or the list of indices with which the DataLoader loads `ranges`."""
        if self.loader.batch_sampler is None:
            first_position, _ = ranges[0]
            return self._item(first_position)

        positions = []
        for begin, end in ranges:
            positions.extend(range(begin, end))
        if len(positions) == 1 and self.batch_size > 1:
            # BatchNorm cannot train on one sample, so a neighbour from the same pass is added.
            (position,) = positions
            is_first_of_pass = position % self.size == 0
            neighbour = position + 1 if is_first_of_pass else position - 1
            positions.append(neighbour)
        return [self._item(position) for position in positions]

    def _item(self, position: int) -> Any:
        number, offset = divmod(position, self.size)
        return _to_index(self._order(number)[offset])

    def _items(self, number: int) -> Any:
        """Returns what the sampler yields in a pass: indices or batches."""
        if self.has_own_batches:
            return self._order(number).batches
        return self._order(number)

    def _compute_order(self, number: int) -> Any:
        """Returns the indices of a pass, or its `BatchOrder`.

        Raises DataError if that has an unexpected length.
        """
        sampler = self._sampler
        if self.is_shuffled or type(sampler) is SequentialSampler or is_plain_distributed(sampler):
            return self._standard_order(number)

        items = self._passes.items(number)
        if not self.size:  # this is the first evaluation
            self._passes.check_repeatable(items)
        if self.loader.batch_sampler is None and _are_batches(items, self.dataset):
            # This is DataLoader(dataset, batch_size=None, sampler=BatchSampler(...)).
            self.has_own_batches = True
        if self.has_own_batches:
            order = BatchOrder(items, self.size)
            self._warn_of_other_size(order, number)
            return order
        if self.size not in (0, len(items)):  # the size is 0 until the first pass is known
            raise DataError(
                f"{type(sampler).__name__} yields {self.size:,} samples in the first pass and "
                f"{len(items):,} in pass {number + 1}. Ranks can divide only passes of equal "
                "length. Yield the same number in each pass"
            )
        return items

    def _warn_of_other_size(self, order: BatchOrder, number: int) -> None:
        """Warns once if a pass has so many more or fewer samples that the budget is misleading."""
        is_similar = math.isclose(order.samples, order.positions, rel_tol=MAX_SIZE_DIFFERENCE)
        if is_similar or self._has_warned_of_size:
            return
        self._has_warned_of_size = True
        warnings.warn(
            f"{type(self._sampler).__name__} yields {self.size:,} samples in the first pass and "
            f"{order.samples:,} in pass {number + 1}, but every pass counts as {self.size:,} "
            "samples of the budget. For one pass per epoch, pass samples=epochs * loader.size to "
            "lasgd.attach",
            stacklevel=2,
        )

    def _standard_order(self, number: int) -> Any:
        """Returns the indices of a pass of one of PyTorch's own samplers, without running it."""
        source: Any = self._sampler
        if isinstance(source, DistributedSampler):
            source = source.dataset  # the sampler's own length is that of one shard
        length = len(source)
        if not self.is_shuffled:
            return range(length)
        generator = torch.Generator().manual_seed(self._seed + number)
        return torch.randperm(length, generator=generator).numpy()


class _IndexQueue:
    """A sampler whose items are replaced before each pass, so that persistent workers are kept."""

    def __init__(self) -> None:
        self._items: Iterator[Any] = iter(())

    def set_items(self, items: Iterator[Any]) -> None:
        self._items = items

    def __iter__(self) -> Iterator[Any]:
        yield from self._items


def _check_loader(loader: Any) -> None:
    """Raises ConfigurationError unless replacing its sampler decides which batches `loader` has."""
    name = type(loader).__name__
    if not issubclass(type(loader), DataLoader):  # a proxy would pass `isinstance`
        raise ConfigurationError(
            f"SharedLoader takes a DataLoader, got {name}. Put a wrapper around the SharedLoader "
            "instead of inside it"
        )
    for attribute, value in vars(loader).items():
        # DataLoader keeps its persistent workers in `_iterator`, which a copy does not inherit.
        if isinstance(value, _BaseDataLoaderIter) and attribute != "_iterator":
            raise ConfigurationError(
                f"{name} keeps one iterator over all epochs, so the ranks cannot divide the "
                "samples among them. Use a DataLoader with persistent_workers=True instead"
            )


def _are_batches(items: list[Any], dataset: Any) -> bool:
    """Returns whether the items of a sampler are batches of indices rather than single indices."""
    if not items:
        return False
    first = items[0]
    if isinstance(first, tuple):
        # A tuple may also be the key of one sample. Then there are as many items as samples.
        are_indices = all(isinstance(element, Integral) for element in first)
        return are_indices and isinstance(dataset, Sized) and len(items) < len(dataset)
    return isinstance(first, list | range) or getattr(first, "ndim", 0) == 1


def _to_index(item: Any) -> Any:
    """Converts a NumPy scalar to the int that a dataset gets from PyTorch's samplers."""
    if type(item).__module__ == "numpy" and item.ndim == 0:
        return int(item)
    return item


def _to_list(item: Any) -> Any:
    """Converts a tensor or a NumPy value to plain numbers, which JSON can encode."""
    if hasattr(item, "tolist"):
        return item.tolist()
    return item
