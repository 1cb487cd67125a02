"""Reads the samples at given positions from a stream that is the same on all ranks."""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from itertools import chain, count
from typing import Any

from torch.utils.data import BatchSampler, DataLoader

from lasgd.library.core.ranges import Ranges
from lasgd.library.runtime.data.local_loader import empty_loader_error, replace_in_loader, set_epoch
from lasgd.library.runtime.data.random_state import seeded_random_state, use_random_state

SAMPLES_PER_TRANSFER = 32
"""Worker processes send this many samples at a time. The order of the stream depends on it, not on
the batch size."""

MAX_BUFFER_BYTES = 256 * 2**20
"""The approximate memory for skipped samples that this rank may still be assigned. Older ones are
read again."""

# For the estimate of a sample's memory.
_MIN_SAMPLE_BYTES = 1024
_CONTAINER_BYTES = 64
_UNKNOWN_OBJECT_BYTES = 256 * 2**10  # such as an image


class StreamReader:
    """Gives access by position to the endless repetition of the IterableDataset of a DataLoader.

    Every rank reads the whole stream and keeps its part, as with Accelerate's IterableDatasetShard.
    The stream has its own random state, so that it is shuffled identically on all ranks.
    """

    def __init__(self, loader: DataLoader[Any], seed: int):
        self._loader = loader
        self._seed = seed
        self._skipped: OrderedDict[int, Any] = OrderedDict()  # by position, ascending
        self._capacity = 0  # of `_skipped`, in samples; it is estimated from the first one
        self.reset()

    def reset(self) -> None:
        """Stops the workers and returns to the beginning of the stream."""
        self._samples = self._repeat(self._loader)
        self._position = 0
        self._random = seeded_random_state(self._seed)
        self._skipped.clear()

    @staticmethod
    def _repeat(loader: DataLoader[Any]) -> Iterator[Any]:
        """Yields the samples of one pass after another, without collating them."""
        # The order must be the same on all ranks. So it depends neither on a rank's batch size, nor
        # on its own generator, nor on which worker is faster.
        loader = replace_in_loader(
            loader,
            batch_sampler=BatchSampler(loader.sampler, SAMPLES_PER_TRANSFER, drop_last=False),
            batch_size=SAMPLES_PER_TRANSFER,
            collate_fn=list,
            drop_last=False,
            pin_memory=False,
            generator=None,
            in_order=True,
        )
        for number in count():
            set_epoch(loader.dataset, number)
            is_empty = True
            for sample in chain.from_iterable(loader):
                is_empty = False
                yield sample
            if is_empty:
                raise empty_loader_error(loader)

    def read(self, positions: Ranges, oldest: int) -> list[Any]:
        """Returns the samples at `positions`.

        No later call is expected to ask for a position below `oldest`.
        """
        wanted = []
        for begin, end in positions:
            wanted.extend(range(begin, end))
        if any(self._is_lost(position) for position in wanted):
            self.reset()  # a stream cannot seek, so it is read again from its beginning

        # The samples that are still ahead are None for now. The keys fix the order of the result.
        samples = {position: self._skipped.pop(position, None) for position in wanted}
        with use_random_state(self._random):
            for position in range(self._position, max(wanted) + 1):
                sample = next(self._samples)
                self._position = position + 1
                if position in samples:
                    samples[position] = sample
                else:
                    self._skipped[position] = sample
                if not self._capacity:
                    sample_bytes = max(_MIN_SAMPLE_BYTES, _size_bytes(sample))
                    self._capacity = 1 + MAX_BUFFER_BYTES // sample_bytes
                self._evict(oldest)
        return list(samples.values())

    def _is_lost(self, position: int) -> bool:
        """Returns whether the stream has passed `position`, and its sample is not buffered."""
        return position < self._position and position not in self._skipped

    def _evict(self, oldest: int) -> None:
        """Drops the buffered samples below `oldest`, and the lowest ones that do not fit."""
        while self._skipped:
            lowest = next(iter(self._skipped))
            if lowest >= oldest and len(self._skipped) <= self._capacity:
                return
            del self._skipped[lowest]


def _size_bytes(sample: Any) -> int:
    """Estimates the memory of a nested sample."""
    if isinstance(sample, Mapping):
        sample = list(sample.values())
    if isinstance(sample, list | tuple):
        return _CONTAINER_BYTES + sum(map(_size_bytes, sample))
    if sample is None or isinstance(sample, int | float | str | bytes):
        return sys.getsizeof(sample)
    return sys.getsizeof(sample) + getattr(sample, "nbytes", _UNKNOWN_OBJECT_BYTES)
