"""Training and validation batches.

A training batch depends only on the seed, the epoch and its sample indices.
"""

from __future__ import annotations

import shutil
import sys
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, replace
from itertools import count
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from lasgd.library.common.errors import DataError, escape_controls
from lasgd.library.runtime.data.sampler import ElasticSampler
from lasgd.library.runtime.data.shared_loader import SharedLoader
from lasgd.recipe.data import augment, sample_order
from lasgd.recipe.data.dataset import DIGIT_ARRAYS, ImageSplits
from lasgd.recipe.data.images import Images, InMemoryImageDataset, Label, Pixels, format_names
from lasgd.recipe.data.loader import RestartingDataLoader
from lasgd.recipe.data.preprocessing import Preprocessing

MAX_CONSECUTIVE_UNREADABLE = 100
MAX_PIPED_BYTES = 2**20  # larger batches are sent from the worker in shared memory
MAX_PREFETCH_BYTES = 64 * 2**20  # per worker, approximately

BatchKey = tuple[int, Sequence[int]]
"""The epoch and the image indices of a training batch."""


@dataclass(frozen=True)
class Batch:
    """A batch of uint8 images and labels.

    Conversion to float happens on the training device, to copy fewer bytes.
    """

    pixels: Tensor  # (B, C, H, W) uint8
    labels: Tensor  # (B,) int64
    indices: tuple[int, ...]  # of the requested images in the dataset
    skipped: tuple[str, ...]  # names of unreadable files, each with the reason
    preprocessing: Preprocessing

    def on(self, device: torch.device | str) -> tuple[Tensor, Tensor]:
        """Returns the normalized float32 images and the labels on `device`."""
        pixels = self.pixels.to(device, non_blocking=True)
        return self.preprocessing.normalize(pixels), self.labels.to(device, non_blocking=True)

    def pin_memory(self) -> Batch:
        """Returns a copy of the batch in pinned memory.

        Called by the DataLoader's pinning thread.
        """
        return replace(self, pixels=self.pixels.pin_memory(), labels=self.labels.pin_memory())

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles a small batch by value, which is faster, and a large one as shared memory if /dev/shm has space."""
        fields = (self.labels.numpy(), self.indices, self.skipped, self.preprocessing)
        if self.pixels.nbytes <= MAX_PIPED_BYTES:
            return _rebuild_batch, (self.pixels.numpy(), None, *fields)
        with suppress(OSError, RuntimeError):  # other workers compete for the space
            if (
                sys.platform != "linux"
                or shutil.disk_usage("/dev/shm").free > 4 * self.pixels.nbytes
            ):
                return _rebuild_batch, (self.pixels.share_memory_(), None, *fields)
        return _rebuild_batch, (self.pixels.numpy(), self.pixels.stride(), *fields)


def _rebuild_batch(
    array: Any, stride: tuple[int, ...] | None, labels: np.ndarray, *fields: Any
) -> Batch:
    pixels = torch.as_tensor(array)
    # the memory format selects the convolution kernels, so it must not depend on free space
    if stride is not None:
        pixels = pixels.new_empty_strided(pixels.shape, stride).copy_(pixels)
    return Batch(pixels, torch.from_numpy(labels), *fields)


class TrainingLoader(DataLoader[Any]):
    """A DataLoader of training batches with an ElasticSampler, for `Averaging.batches`.

    Close it after use.

    Its workers persist between epochs, and `note` receives a message when one is restarted. An
    unreadable image is replaced by the next readable one and listed in `Batch.skipped`. Raises
    DataError after 100 in a row.
    """

    def __init__(
        self,
        data: ImageSplits,
        seed: int,
        batch_size: int,
        workers: int = 0,
        pin_memory: bool = False,
        note: Callable[[str], None] = lambda message: None,
    ):
        self._images = images = _TrainingImages(data.train)
        super().__init__(images, batch_size, sampler=ElasticSampler(images, seed=seed))
        prefetch = _prefetch_factor(data, batch_size)
        self.pool = _WorkerPool(
            TrainingBatchDataset(data, seed), workers, prefetch, pin_memory, note
        )

    def __iter__(self) -> Any:
        return self.pool.load((self._images.epoch, indices) for indices in self.batch_sampler or ())

    def wait_ready(self) -> None:
        """Loads a batch and discards it, so that starting the workers does not count as training time."""
        list(self.pool.load(iter([(0, [0])])))

    def close(self) -> None:
        """Stops the workers. Safe to call more than once."""
        self.pool.loader.close()


@dataclass
class _TrainingImages(Dataset[tuple[Pixels, Label]]):
    """The images without augmentation, by which a checkpoint recognizes its dataset."""

    images: Images
    epoch: int = 0

    def __len__(self) -> int:
        return len(self.images)

    def __getitem__(self, index: int) -> tuple[Pixels, Label]:
        return _next_readable(self.images, index, [])

    def set_epoch(self, number: int) -> None:
        self.epoch = number


@dataclass
class TrainingBatchDataset(Dataset[Any]):
    """Maps a BatchKey to its augmented batch, or to a DataError.

    The key None, for idle workers, maps to None.
    """

    data: ImageSplits
    seed: int

    def __post_init__(self) -> None:
        self._transform()  # imports kornia before workers fork

    def _transform(self) -> augment.Transform:
        return augment.build_transform(
            self.data.augmentation, self.data.image_size, self.data.preprocessing.interpolation
        )

    def __getitem__(self, index: BatchKey | None) -> Batch | DataError | None:
        if index is None:
            return None
        (epoch, indices), skipped = index, []
        try:
            examples = [
                _next_readable(self.data.train, image_index, skipped) for image_index in indices
            ]
        except DataError as error:
            return error
        with augment.seeded_rng(
            sample_order.derive_seed(sample_order.AUGMENTATION, self.seed, epoch, indices[0])
        ):
            return _collate(self.data, examples, self._transform(), indices, skipped)


class _WorkerPool:
    """Loads the batches of one sequence of keys after another with the same worker processes."""

    def __init__(self, dataset: TrainingBatchDataset, *options: Any):
        self._keys: Iterator[BatchKey] = iter(())
        # for each key that the loader has taken and not answered
        self._is_wanted: deque[bool] = deque()
        self._has_keys = False
        self.loader = RestartingDataLoader(dataset, (self._next_key() for _ in count()), *options)

    def load(self, keys: Iterator[BatchKey]) -> Iterator[Batch]:
        """Yields the batches of `keys`, and discards those that were prefetched for an earlier call."""
        self._keys, self._has_keys, self._is_wanted = (
            keys,
            True,
            deque([False] * len(self._is_wanted)),
        )
        while self._has_keys or any(self._is_wanted):
            batch = next(self.loader)
            if self._is_wanted.popleft():
                yield batch

    def _next_key(self) -> BatchKey | None:
        key = next(self._keys, None)
        self._has_keys = key is not None
        self._is_wanted.append(self._has_keys)
        return key


class ShardBatchDataset(Dataset[Any]):
    """Maps (shard, step) to the batch that `Averaging.batches` gives to a rank with a fixed shard."""

    def __init__(self, data: ImageSplits, seed: int, batch_size: int, shards: int):
        self._order = SharedLoader(TrainingLoader(data, seed, batch_size), seed)
        self._shards = shards
        self._batches = TrainingBatchDataset(data, seed)

    def __getitem__(self, index: tuple[int, int] | None) -> Any:
        return (
            None
            if index is None
            else self._batches[self._order.shard_batch((index[0], self._shards), index[1])]
        )


def training_batches(
    data: ImageSplits, *, seed: int, batch_size: int, workers: int, rank: int = 0, ranks: int = 1
) -> RestartingDataLoader[Batch]:
    """Returns an endless iterator over the fixed shard of `rank`, for loops without averaging.

    Close it after use.
    """
    dataset = ShardBatchDataset(data, seed, batch_size, ranks)
    indices = ((rank, step) for step in count())
    return RestartingDataLoader(dataset, indices, workers, _prefetch_factor(data, batch_size))


class MultiRankBatchLoader:
    """Loads the training batches of all simulated ranks with one shared pool of workers.

    Not thread-safe.

    With `fixed_shards`, each rank gets the same batches as in a real run. Otherwise whichever rank
    asks gets the next batch of the epoch's permutation, which real ranks divide by speed. One batch
    per rank is prefetched.
    """

    def __init__(
        self,
        data: ImageSplits,
        *,
        seed: int,
        ranks: int,
        batch_size: int,
        workers: int,
        fixed_shards: bool,
        note: Callable[[str], None] = lambda message: None,
    ):
        shards = ranks if fixed_shards else 1
        self._steps = [0] * shards
        self._ahead = ranks // shards
        self._requests = deque(
            (shard, step) for shard in range(shards) for step in range(self._ahead)
        )
        self._sent: deque[tuple[int, int] | None] = deque()
        self._loaded: dict[tuple[int, int] | None, Batch] = {}
        workers = min(workers, ranks)
        prefetch = min(_prefetch_factor(data, batch_size), ranks // max(1, workers))
        dataset = ShardBatchDataset(data, seed, batch_size, shards)
        self._loader = RestartingDataLoader(
            dataset, (self._send() for _ in count()), workers, prefetch, note=note
        )

    def take(self, rank: int) -> Batch:
        """Returns the next batch of `rank`. Raises DataError if the images cannot be read."""
        shard = rank % len(self._steps)
        index = shard, self._steps[shard]
        self._steps[shard] += 1
        self._requests.append((shard, index[1] + self._ahead))
        while index not in self._loaded:
            batch = next(self._loader)
            self._loaded[self._sent.popleft()] = batch
        return self._loaded.pop(index)

    def close(self) -> None:
        """Stops the workers. Safe to call more than once."""
        self._loader.close()

    def _send(self) -> tuple[int, int] | None:
        self._sent.append(self._requests.popleft() if self._requests else None)
        return self._sent[-1]


class ValidationLoader(AbstractContextManager["ValidationLoader"]):
    """Iterates once over the validation set, in order, yielding normalized images and labels on `device`.

    Unreadable images are omitted and listed in `skipped`. Raises DataError if no image can be read.
    """

    def __init__(
        self, data: ImageSplits, batch_size: int, workers: int, device: torch.device | str = "cpu"
    ) -> None:
        self.skipped: tuple[str, ...] = ()
        self._device = device
        self._num_images = len(data.val)
        dataset = _ValidationBatchDataset(data, batch_size)
        indices = range(0, len(data.val), batch_size)
        self._loader = RestartingDataLoader(
            dataset, indices, workers, _prefetch_factor(data, batch_size)
        )

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        for batch in self._loader:
            self.skipped += batch.skipped
            if len(batch.labels):
                yield batch.on(self._device)
        if len(self.skipped) == self._num_images > 0:
            raise DataError(f"no validation image can be read: {format_names(self.skipped, 3)}.")

    def __exit__(self, *_: object) -> None:
        self._loader.close()


@dataclass
class _ValidationBatchDataset(Dataset[Batch]):
    data: ImageSplits
    batch_size: int

    def __getitem__(self, index: int) -> Batch:
        examples = []
        skipped = []
        for image_index in (
            indices := range(index, min(index + self.batch_size, len(self.data.val)))
        ):
            try:
                examples.append(self.data.val[image_index])
            except DataError as error:
                skipped.append(str(error))
        return _collate(self.data, examples, augment.stack_images, indices, skipped)


def _prefetch_factor(data: ImageSplits, batch_size: int) -> int:
    batch_bytes = batch_size * data.channels * data.image_size**2
    return max(2, min(8, MAX_PREFETCH_BYTES // batch_bytes))


def _collate(
    data: ImageSplits,
    examples: list[tuple[Pixels, Label]],
    transform: augment.Transform,
    indices: Sequence[int],
    skipped: list[str],
) -> Batch:
    pixels = (
        transform([image for image, _ in examples])
        if examples
        else torch.empty(0, dtype=torch.uint8)
    )
    labels = torch.tensor([label for _, label in examples], dtype=torch.int64)
    preprocessing = (
        DIGIT_ARRAYS if isinstance(data.val, InMemoryImageDataset) else data.preprocessing
    )
    return Batch(
        pixels, labels, tuple(indices), tuple(map(escape_controls, skipped)), preprocessing
    )


def _next_readable(images: Images, index: int, skipped: list[str]) -> tuple[Pixels, Label]:
    """Returns the first readable image at or after `index`, and appends the errors of unreadable ones to `skipped`."""
    attempts = min(MAX_CONSECUTIVE_UNREADABLE, len(images))
    for offset in range(attempts):
        try:
            return images[(index + offset) % len(images)]
        except DataError as error:
            skipped.append(str(error))
    raise DataError(
        f"{attempts} training images in a row cannot be read: "
        f"{format_names(skipped[-attempts:], 3)}."
    )
