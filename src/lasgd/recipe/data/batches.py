"""Training and validation batches. A training batch depends only on the seed, the rank and the sample position."""

from __future__ import annotations

import shutil
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, replace
from itertools import count
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from lasgd.errors import DataError
from lasgd.processes.safe_output import escape_controls
from lasgd.recipe.data import augment, sample_order
from lasgd.recipe.data.dataset import ImageNormalization, ImageSplits
from lasgd.recipe.data.images import Images, Label, Pixels, format_names
from lasgd.recipe.data.loader import RestartingDataLoader

MAX_CONSECUTIVE_UNREADABLE = 100
MAX_PIPED_BYTES = 2**20  # larger batches are sent from the worker in shared memory
MAX_PREFETCH_BYTES = 64 * 2**20  # per worker, approximately


@dataclass(frozen=True)
class Batch:
    """A batch of uint8 images and labels. Conversion to float happens on the training device, to copy fewer bytes."""

    pixels: Tensor  # (B, C, H, W) uint8
    labels: Tensor  # (B,) int64
    position: int  # number of samples that the rank drew before this batch
    skipped: tuple[str, ...]  # names of unreadable files, each with the reason
    normalization: ImageNormalization

    def on(self, device: torch.device | str) -> tuple[Tensor, Tensor]:
        """Returns the normalized float32 images and the labels on `device`."""
        return self.normalization(self.pixels.to(device, non_blocking=True)), self.labels.to(device, non_blocking=True)

    def pin_memory(self) -> Batch:
        """Returns a copy of the batch in pinned memory. Called by the DataLoader's pinning thread."""
        return replace(self, pixels=self.pixels.pin_memory(), labels=self.labels.pin_memory())

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles a small batch by value, which is faster, and a large one as shared memory if /dev/shm has space."""
        fields = (self.labels.numpy(), self.position, self.skipped, self.normalization)
        if self.pixels.nbytes <= MAX_PIPED_BYTES:
            return _rebuild_batch, (self.pixels.numpy(), None, *fields)
        with suppress(OSError, RuntimeError):  # other workers compete for the space
            if sys.platform != "linux" or shutil.disk_usage("/dev/shm").free > 4 * self.pixels.nbytes:
                return _rebuild_batch, (self.pixels.share_memory_(), None, *fields)
        return _rebuild_batch, (self.pixels.numpy(), self.pixels.stride(), *fields)


def _rebuild_batch(array: Any, stride: tuple[int, ...] | None, labels: np.ndarray, *fields: Any) -> Batch:
    pixels = torch.as_tensor(array)
    if stride is not None:  # the memory format selects the convolution kernels, so it must not depend on free space
        pixels = pixels.new_empty_strided(pixels.shape, stride).copy_(pixels)
    return Batch(pixels, torch.from_numpy(labels), *fields)


def training_batches(
    data: ImageSplits,
    *,
    seed: int,
    rank: int,
    batch_size: int,
    position: int,
    workers: int,
    pin_memory: bool = False,
    note: Callable[[str], None] = lambda message: None,
) -> RestartingDataLoader[Batch]:
    """Returns an endless iterator over the batches of `rank`, starting after `position` samples. Close it after use.

    An unreadable image is replaced by the next readable one and listed in `Batch.skipped`. `note` receives a message
    when a worker is restarted. The iterator raises DataError after 100 consecutive unreadable images.
    """
    dataset = TrainingBatchDataset(data, seed, rank, batch_size)
    prefetch = _prefetch_factor(data, batch_size)
    return RestartingDataLoader(dataset, count(position, batch_size), workers, prefetch, pin_memory, note)


@dataclass
class TrainingBatchDataset(Dataset[Batch | DataError]):
    """A map-style dataset of one rank's augmented training batches, indexed by the position of their first sample."""

    data: ImageSplits
    seed: int
    rank: int
    batch_size: int

    def __post_init__(self) -> None:
        augment.build_transform(self.data.augmentation, self.data.image_size)  # imports kornia before workers fork

    def __getitem__(self, index: int) -> Batch | DataError:
        skipped: list[str] = []
        indices = sample_order.sample_indices(len(self.data.train), self.seed, self.rank, index, self.batch_size)
        try:
            examples = [_next_readable(self.data.train, image_index, skipped) for image_index in indices]
        except DataError as error:
            return error
        transform = augment.build_transform(self.data.augmentation, self.data.image_size)
        with augment.seeded_rng(sample_order.derive_seed(sample_order.AUGMENTATION, self.seed, self.rank, index)):
            return _collate(self.data, examples, transform, index, skipped)


class MultiRankBatchLoader:
    """Loads the training batches of all simulated ranks with one shared pool of workers. Not thread-safe.

    Each rank gets the same batches as in a real run. One batch per rank is prefetched, in the order of requests.
    """

    def __init__(
        self,
        data: ImageSplits,
        *,
        seed: int,
        ranks: int,
        batch_size: int,
        workers: int,
        note: Callable[[str], None] = lambda message: None,
    ):
        self._batch_size = batch_size
        self._positions = [0] * ranks
        self._requests = deque((rank, 0) for rank in range(ranks))  # (rank, position), not yet sent to a worker
        self._loaded: dict[tuple[int, int], Batch] = {}
        dataset = _MultiRankDataset([TrainingBatchDataset(data, seed, rank, batch_size) for rank in range(ranks)])
        indices = (self._requests.popleft() if self._requests else None for _ in count())
        workers = min(workers, ranks)
        prefetch = min(_prefetch_factor(data, batch_size), ranks // max(1, workers))
        self._loader = RestartingDataLoader(dataset, indices, workers, prefetch, note=note)

    def take(self, rank: int) -> Batch:
        """Returns the next batch of `rank`. Raises DataError if the images cannot be read."""
        index = rank, self._positions[rank]
        self._positions[rank] += self._batch_size
        self._requests.append((rank, self._positions[rank]))
        while index not in self._loaded:
            self._loaded.update(next(self._loader))
        return self._loaded.pop(index)

    def close(self) -> None:
        """Stops the workers. Safe to call more than once."""
        self._loader.close()


@dataclass
class _MultiRankDataset(Dataset[Any]):
    """Maps an index (rank, position) to {index: batch}. The index None, sent when no batch is needed, maps to {}."""

    datasets: list[TrainingBatchDataset]

    def __getitem__(self, index: tuple[int, int] | None) -> Any:
        if index is None:
            return {}
        batch = self.datasets[index[0]][index[1]]
        return batch if isinstance(batch, DataError) else {index: batch}


class ValidationLoader(AbstractContextManager["ValidationLoader"]):
    """Iterates once over the validation set, in order, yielding normalized images and labels on `device`.

    Unreadable images are omitted and listed in `skipped`. Raises DataError if no image can be read.
    """

    def __init__(self, data: ImageSplits, batch_size: int, workers: int, device: torch.device | str = "cpu") -> None:
        self.skipped: tuple[str, ...] = ()
        self._device, self._num_images = device, len(data.val)
        dataset, indices = _ValidationBatchDataset(data, batch_size), range(0, len(data.val), batch_size)
        self._loader = RestartingDataLoader(dataset, indices, workers, _prefetch_factor(data, batch_size))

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
        examples, skipped = [], []
        for image_index in range(index, min(index + self.batch_size, len(self.data.val))):
            try:
                examples.append(self.data.val[image_index])
            except DataError as error:
                skipped.append(str(error))
        return _collate(self.data, examples, augment.stack_images, index, skipped)


def _prefetch_factor(data: ImageSplits, batch_size: int) -> int:
    batch_bytes = batch_size * data.channels * data.image_size**2
    return max(2, min(8, MAX_PREFETCH_BYTES // batch_bytes))


def _collate(
    data: ImageSplits,
    examples: list[tuple[Pixels, Label]],
    transform: augment.Transform,
    start: int,
    skipped: list[str],
) -> Batch:
    pixels = transform([image for image, _ in examples]) if examples else torch.empty(0, dtype=torch.uint8)
    labels = torch.tensor([label for _, label in examples], dtype=torch.int64)
    return Batch(pixels, labels, start, tuple(map(escape_controls, skipped)), data.normalization)


def _next_readable(images: Images, index: int, skipped: list[str]) -> tuple[Pixels, Label]:
    """Returns the first readable image at or after `index`, and appends the errors of unreadable ones to `skipped`."""
    attempts = min(MAX_CONSECUTIVE_UNREADABLE, len(images))
    for offset in range(attempts):
        try:
            return images[(index + offset) % len(images)]
        except DataError as error:
            skipped.append(str(error))
    raise DataError(f"{attempts} training images in a row cannot be read: {format_names(skipped[-attempts:], 3)}.")
