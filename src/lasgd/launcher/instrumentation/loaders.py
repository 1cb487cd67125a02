"""Describes a DataLoader of the program, and computes the order of batches that all ranks share."""

from __future__ import annotations

import weakref
import zlib
from collections.abc import Iterator, Sequence, Sized
from functools import cached_property
from itertools import chain, islice
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, IterableDataset, Sampler, SequentialSampler

from lasgd.launcher.instrumentation.plan import MAX_SUMMARY_LENGTH, Batching, DataDescription
from lasgd.library.common.errors import DataError
from lasgd.library.core.ranges import Ranges
from lasgd.library.runtime.data.fingerprint import summarize
from lasgd.library.runtime.data.random_state import seeded_random_state, use_random_state
from lasgd.library.runtime.data.sampler_passes import SamplerPasses
from lasgd.library.runtime.data.sampler_tree import copy_for_pass, nested_samplers

SUMMARY_READS = 8
"""The compared samples are read this often, to tell constant parts from random augmentation."""
HASHED_INDICES = 8
ENDLESS_RATIO = 3
MIN_ENDLESS_BATCHES = 100
"""A sampler is endless if it yields this multiple of its length, and this many batches."""
MIN_TRAINING_RATIO = 2
"""A loader is not for training, even if it is shuffled, if an earlier one has this many times its
samples."""


def batch_sampler_of(loader: DataLoader[Any]) -> Any:
    """Returns the object that yields the indices of each batch, or None for a stream."""
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    if isinstance(loader.dataset, IterableDataset) or not isinstance(loader.dataset, Sized):
        return None
    if type(sampler).__module__ == "builtins":  # a list, for example, whose class cannot be patched
        return None
    inner = [nested for nested in nested_samplers(sampler) if isinstance(nested, Sampler)]
    is_finite = isinstance(sampler, Sized) and all(isinstance(nested, Sized) for nested in inner)
    if not is_finite:
        return None
    return sampler


class LoaderInfo:
    """A DataLoader with a known number of batches. It does not keep the loader's sampler alive."""

    def __init__(self, loader: DataLoader[Any], sampler: Any):
        self.sampler = weakref.ref(sampler)
        self.samples = len(loader.dataset)  # type: ignore[arg-type]
        self.batches = len(sampler)
        self.has_plain_batches = type(sampler) is BatchSampler
        """Whether a batch is any `batch_size` consecutive samples of the order, so that ranks may
        use other sizes."""
        if self.has_plain_batches:
            batch_size = sampler.batch_size
        else:
            mean_size = max(1, round(self.samples / max(1, self.batches)))
            batch_size = loader.batch_size or mean_size
        self.batch_size: int = batch_size
        """The usual number of samples in a batch."""
        # Programs choose `drop_last` if they rely on the size, and 1 if samples cannot be stacked.
        self.accepts_other_sizes = (
            self.has_plain_batches and not sampler.drop_last and batch_size > 1
        )
        """Whether the program must expect a last batch of another size anyway."""
        self.is_shuffled = not any(map(_is_sequential, nested_samplers(sampler)))
        self.reported_length: int | None = None
        """The number of batches in the pass that has just ended, by which the program may divide
        its sums."""
        self._dataset: weakref.ref[Any] | None = None
        self._held_dataset = None
        if hasattr(loader.dataset, "__weakref__"):
            self._dataset = weakref.ref(loader.dataset)
        else:  # a list, for example
            self._held_dataset = loader.dataset
        # A dataset may open files that the workers must not inherit, so it is read by a worker if
        # there are any.
        self._worker_options: dict[str, Any] = {
            "num_workers": min(1, loader.num_workers),
            "worker_init_fn": loader.worker_init_fn,
            "multiprocessing_context": loader.multiprocessing_context,
        }
        self._orders: dict[int, list[Any]] = {}
        self._passes: SamplerPasses | None = None
        self._probe: Iterator[Any] | None = None

    @cached_property
    def is_endless(self) -> bool:
        """Whether the sampler yields batches forever, although it has a length."""
        sampler = self.sampler()
        if all(type(nested).__module__.startswith("torch.") for nested in nested_samplers(sampler)):
            return False
        limit = max(MIN_ENDLESS_BATCHES, ENDLESS_RATIO * self.batches)
        try:
            with use_random_state(seeded_random_state(0)):
                probe = iter(copy_for_pass(sampler, self.dataset, 0, 0))
                is_endless = sum(1 for _ in islice(probe, limit)) == limit
        except Exception:  # the program has not prepared the sampler yet, or will report the error
            return False
        if is_endless:
            # Closing the iterator may close a generator that the original sampler uses too.
            self._probe = probe
        return is_endless

    def report_length(self, batches: int | None) -> None:
        """Makes `len` of the loader return `batches`, or with None its planned length."""
        self.reported_length = batches

    @property
    def dataset(self) -> Any:
        """The loader's dataset."""
        if self._dataset is None:
            return self._held_dataset
        return self._dataset()

    @property
    def key(self) -> tuple[int, int, bool]:
        """Equal for the loaders that a program creates again and again for the same data."""
        return self.samples, self.batches, self.is_shuffled

    @property
    def batching(self) -> Batching:
        """How the loader groups an epoch."""
        return Batching(self.batches, self.batch_size)

    def describe(self) -> DataDescription:
        """Returns the description that other ranks compare with their own."""
        batches = [[0, self.samples // 2, self.samples - 1]] * SUMMARY_READS
        reads = DataLoader(
            self.dataset, batch_sampler=batches, collate_fn=summarize, **self._worker_options
        )
        try:
            with use_random_state(seeded_random_state(0)):
                summaries = [summary[:MAX_SUMMARY_LENGTH] for summary in reads]
        except Exception:
            # The keys are not integers, or the dataset has an error that the program will report.
            summaries = []
        return DataDescription(self.samples, summaries)

    def batch(self, number: int, seed: int) -> Any:
        """Returns the indices of a batch, where `number` counts the batches of all epochs."""
        epoch, offset = divmod(number, self.batches)
        order = self._order(epoch, seed)
        # A sampler that drops incomplete buckets may yield fewer batches than its length.
        return order[offset % len(order)]

    def batch_at(self, positions: Ranges, epoch_size: int, seed: int) -> Any:
        """Returns the indices at `positions` of a schedule whose epochs have `epoch_size`."""
        begin, end = positions[0]
        is_aligned = epoch_size == self.batching.positions and begin % self.batch_size == 0
        is_one_batch = len(positions) == 1 and end - begin == self.batch_size
        if not self.has_plain_batches or (is_aligned and is_one_batch):
            return self.batch(begin // self.batch_size, seed)
        # The positions are not one of this loader's batches, as when ranks differ in batch size.
        indices = []
        for begin, end in positions:
            for position in range(begin, end):
                indices.append(self._index_at(position, epoch_size, seed))
        return indices

    def _index_at(self, position: int, epoch_size: int, seed: int) -> Any:
        epoch, offset = divmod(position, epoch_size)
        order = self._order(epoch, seed)
        samples = (len(order) - 1) * self.batch_size + len(order[-1])
        number, index = divmod(offset % samples, self.batch_size)
        return order[number][index]

    def order_hash(self, seed: int) -> int:
        """Returns a checksum of the first indices, which reveals a sampler's own randomness."""
        if self.is_endless:
            raise DataError(
                "the sampler of the training loader has a length, but never ends. Remove its "
                "__len__ method, so that its batches are divided as a stream"
            )
        order = self._order(0, seed)
        if self.has_plain_batches:  # the checksum must not depend on the batch size
            first = list(islice(chain.from_iterable(order), HASHED_INDICES))
        else:
            first = order[0]
        return zlib.crc32(repr(summarize(first)).encode())

    def _order(self, epoch: int, seed: int) -> list[Any]:
        if epoch not in self._orders:
            if self._passes is None:  # the ranks agree on the seed after the loader is created
                self._passes = SamplerPasses(lambda: (self.sampler(), self.dataset), seed)
            order = self._passes.items(epoch)
            # Only adjacent epochs are kept, because the batches near a boundary may come from both.
            self._orders = {
                other: self._orders[other] for other in self._orders if abs(other - epoch) == 1
            }
            self._orders[epoch] = order
        return self._orders[epoch]


def guess_training_loader(loaders: Sequence[LoaderInfo], latest: LoaderInfo) -> LoaderInfo | None:
    """Returns the likeliest training loader among `loaders`, given in the order of creation."""
    candidates = []
    max_samples = 0
    for loader in loaders:
        if loader.batches and MIN_TRAINING_RATIO * loader.samples > max_samples:
            candidates.append(loader)
        max_samples = max(max_samples, loader.samples)

    def likelihood(loader: LoaderInfo) -> tuple[bool, int, bool]:
        # In a tie `latest` wins, because the others may be left over from attempts with other
        # batch sizes.
        return loader.is_shuffled, loader.samples, loader is latest

    return max(candidates, key=likelihood, default=None)


def _is_sequential(sampler: Any) -> bool:
    return isinstance(sampler, SequentialSampler) or getattr(sampler, "shuffle", True) is False
