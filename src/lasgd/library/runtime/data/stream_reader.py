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


class StreamReader:
    """Gives access by position to the endless repetition of the IterableDataset of a DataLoader.

    Every rank reads the whole stream and keeps its part, as with Accelerate's IterableDatasetShard.
    The stream has its own random state, so that it is shuffled identically on all ranks.
    """

    def __init__(self, loader: DataLoader[Any], seed: int):
        self._loader = loader
        self._seed = seed
        self._skipped: OrderedDict[int, Any] = OrderedDict()  # by position, ascending
        self._capacity = 0
        self.reset()

    def reset(self) -> None:
        """Stops the workers and returns to the beginning of the stream."""
        self._samples = self._repeat(self._loader)
        self._position = 0
        self._random = seeded_random_state(self._seed)
        self._skipped.clear()

    @staticmethod
    def _repeat(loader: DataLoader[Any]) -> Iterator[Any]:
        batches = BatchSampler(loader.sampler, SAMPLES_PER_TRANSFER, drop_last=False)
        options = {
            "collate_fn": list,
            "drop_last": False,
            "pin_memory": False,
            "generator": None,
            "in_order": True,
        }
        loader = replace_in_loader(
            loader, batch_sampler=batches, batch_size=SAMPLES_PER_TRANSFER, **options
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
        wanted = [position for begin, end in positions for position in range(begin, end)]
        if any(position < self._position and position not in self._skipped for position in wanted):
            self.reset()
        samples = {position: self._skipped.pop(position, None) for position in wanted}
        with use_random_state(self._random):
            for position in range(self._position, max(wanted) + 1):
                (samples if position in samples else self._skipped)[position] = sample = next(
                    self._samples
                )
                self._position = position + 1
                self._capacity = self._capacity or 1 + MAX_BUFFER_BYTES // max(
                    1024, _size_bytes(sample)
                )
                while self._skipped and (
                    len(self._skipped) > self._capacity or next(iter(self._skipped)) < oldest
                ):
                    self._skipped.popitem(last=False)
        return list(samples.values())


def _size_bytes(sample: Any) -> int:
    """Estimates the memory of a nested sample.

    An object of unknown size, such as an image, counts as 256 KiB.
    """
    if isinstance(sample, Mapping | list | tuple):
        return 64 + sum(
            map(_size_bytes, sample.values() if isinstance(sample, Mapping) else sample)
        )
    is_plain = sample is None or isinstance(sample, int | float | str | bytes)
    return sys.getsizeof(sample) + (0 if is_plain else getattr(sample, "nbytes", 2**18))
