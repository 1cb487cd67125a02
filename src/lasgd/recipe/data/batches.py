"""Training and validation batches.

A training batch depends only on the seed, the epoch and its sample indices.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, replace
from itertools import count, product
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from lasgd.library.common import devices
from lasgd.library.common.errors import DataError, escape_controls
from lasgd.library.runtime.data.sampler import ElasticSampler
from lasgd.library.system.files import fits_shared_memory
from lasgd.recipe.data import augment, sample_order
from lasgd.recipe.data.dataset import DIGIT_ARRAYS, ImageSplits
from lasgd.recipe.data.images import Images, InMemoryImageDataset, Label, Pixels, format_names
from lasgd.recipe.data.loader import RestartingDataLoader
from lasgd.recipe.data.preprocessing import Preprocessing

MAX_CONSECUTIVE_UNREADABLE = 100
MAX_PIPED_BYTES = 2**20  # larger batches are sent from the worker in shared memory
MAX_PREFETCH_BYTES = 64 * 2**20  # per worker, approximately
MIN_PREFETCH_BATCHES = 2
MAX_PREFETCH_BATCHES = 8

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
        device = torch.device(device)
        pixels = devices.to_device(self.pixels, device)
        return self.preprocessing.normalize(pixels), devices.to_device(self.labels, device)

    def pin_memory(self) -> Batch:
        """Returns a copy of the batch in pinned memory.

        Called by the DataLoader's pinning thread.
        """
        return replace(self, pixels=self.pixels.pin_memory(), labels=self.labels.pin_memory())

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles a small batch by value, which is faster, and a large one as shared memory."""
        fields = (self.labels.numpy(), self.indices, self.skipped, self.preprocessing)
        if self.pixels.nbytes <= MAX_PIPED_BYTES:
            return _rebuild_batch, (self.pixels.numpy(), None, *fields)
        with suppress(OSError, RuntimeError):  # other workers compete for the space
            if fits_shared_memory(4 * self.pixels.nbytes):
                return _rebuild_batch, (self.pixels.share_memory_(), None, *fields)
        return _rebuild_batch, (self.pixels.numpy(), self.pixels.stride(), *fields)


def _rebuild_batch(
    array: Any, stride: tuple[int, ...] | None, labels: np.ndarray, *fields: Any
) -> Batch:
    pixels = torch.as_tensor(array)
    # Restore the memory format that shared memory would have kept. It selects the convolution
    # kernels, so it must not depend on the free space.
    if stride is not None:
        pixels = pixels.new_empty_strided(pixels.shape, stride).copy_(pixels)
    return Batch(pixels, torch.from_numpy(labels), *fields)


class TrainingLoader(DataLoader[Any]):
    """A DataLoader of training batches with an ElasticSampler, for `Averaging.batches`.

    Its workers persist between epochs, and `note` receives a message when one is restarted. An
    unreadable image is replaced by the next readable one and listed in `Batch.skipped`. Raises
    DataError after 100 in a row. Close it after use.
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
        # The base class only provides the batch sampler. The pool loads the batches.
        images = _TrainingImages(data.train)
        self._images = images
        super().__init__(images, batch_size, sampler=ElasticSampler(images, seed=seed))
        prefetch = prefetch_factor(data, batch_size)
        dataset = TrainingBatchDataset(data, seed)
        self.pool = _WorkerPool(dataset, workers, prefetch, pin_memory, note)

    def __iter__(self) -> Any:
        keys = ((self._images.epoch, indices) for indices in self.batch_sampler or ())
        return self.pool.load(keys)

    def wait_ready(self) -> None:
        """Loads and discards a batch, so that starting the workers is not counted as training."""
        list(self.pool.load(iter([(0, [0])])))

    def close(self) -> None:
        """Stops the workers. Safe to call more than once."""
        self.pool.loader.close()


@dataclass
class _TrainingImages(Dataset[tuple[Pixels, Label]]):
    """The number of images, and the pass that `Averaging.batches` has announced."""

    images: Images
    epoch: int = 0

    def __len__(self) -> int:
        return len(self.images)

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
        epoch, indices = index
        skipped: list[str] = []
        examples = []
        try:
            for image_index in indices:
                examples.append(_next_readable(self.data.train, image_index, skipped))
        except DataError as error:
            return error  # RestartingDataLoader raises it, without the worker's traceback
        # The seed comes from the key, so it does not matter which worker or rank loads the batch.
        seed = sample_order.derive_seed(sample_order.AUGMENTATION, self.seed, epoch, indices[0])
        with augment.seeded_rng(seed):
            return _collate(self.data, examples, self._transform(), indices, skipped)


class _WorkerPool:
    """Loads the batches of one sequence of keys after another with the same worker processes."""

    def __init__(
        self,
        dataset: TrainingBatchDataset,
        workers: int,
        prefetch: int,
        pin_memory: bool,
        note: Callable[[str], None],
    ):
        self._keys: Iterator[BatchKey] = iter(())
        self._has_keys = False
        # One entry for each key that the loader has taken and not answered yet, oldest first.
        self._is_wanted: deque[bool] = deque()
        # An exhausted sampler would stop the workers, so this one yields None between sequences.
        endless_keys = (self._next_key() for _ in count())
        self.loader = RestartingDataLoader(
            dataset, endless_keys, workers, prefetch, pin_memory, note
        )

    def load(self, keys: Iterator[BatchKey]) -> Iterator[Batch]:
        """Yields the batches of `keys`, and discards those prefetched for an earlier call."""
        self._keys = keys
        self._has_keys = True
        self._is_wanted = deque([False] * len(self._is_wanted))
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
    """Maps (shard, step) to the batch that `Averaging.batches` yields for that fixed shard."""

    def __init__(self, data: ImageSplits, seed: int, batch_size: int, shards: int):
        self._batch_size = batch_size
        self._shards = shards
        self._batches = TrainingBatchDataset(data, seed)
        self._sampler = ElasticSampler(data.train, seed=seed)

    def __getitem__(self, index: tuple[int, int] | None) -> Any:
        if index is None:
            return None
        shard, step = index
        size = self._batch_size
        steps_per_pass = len(self._sampler.fixed_shard(0, shard, self._shards, size))
        number, step = divmod(step, steps_per_pass)
        begin = self._sampler.fixed_shard(number, shard, self._shards, size)[step]
        return self._batches[number, self._sampler.indices(((begin, begin + size),))]


class MultiRankBatchLoader:
    """Loads the training batches of all simulated ranks with one shared pool of workers.

    With `fixed_shards`, each rank gets the same batches as in a real run. Otherwise whichever rank
    asks gets the next batch of the epoch's permutation, which real ranks divide by speed. One batch
    per rank is prefetched. Not thread-safe.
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
        # A (shard, step) moves from `_requests` to `_sent` when the loader takes it, and then to
        # `_loaded`, where its batch stays until a rank asks for it.
        self._requests = deque(product(range(shards), range(self._ahead)))
        self._sent: deque[tuple[int, int] | None] = deque()
        self._loaded: dict[tuple[int, int] | None, Batch] = {}
        workers = min(workers, ranks)
        prefetch = min(prefetch_factor(data, batch_size), ranks // max(1, workers))
        dataset = ShardBatchDataset(data, seed, batch_size, shards)
        self._loader = RestartingDataLoader(
            dataset, (self._send() for _ in count()), workers, prefetch, note=note
        )

    def take(self, rank: int) -> Batch:
        """Returns the next batch of `rank`. Raises DataError if the images cannot be read."""
        shard = rank % len(self._steps)
        step = self._steps[shard]
        self._steps[shard] += 1
        self._requests.append((shard, step + self._ahead))
        index = (shard, step)
        while index not in self._loaded:
            batch = next(self._loader)
            self._loaded[self._sent.popleft()] = batch
        return self._loaded.pop(index)

    def close(self) -> None:
        """Stops the workers. Safe to call more than once."""
        self._loader.close()

    def _send(self) -> tuple[int, int] | None:
        # An exhausted sampler would stop the workers, so they get None if nothing is requested.
        index = self._requests.popleft() if self._requests else None
        self._sent.append(index)
        return index


class ValidationLoader(AbstractContextManager["ValidationLoader"]):
    """Yields the normalized images and the labels of the validation set on `device`, in order.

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
            dataset, indices, workers, prefetch_factor(data, batch_size)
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
        indices = range(index, min(index + self.batch_size, len(self.data.val)))
        for image_index in indices:
            try:
                examples.append(self.data.val[image_index])
            except DataError as error:
                skipped.append(str(error))
        return _collate(self.data, examples, augment.stack_images, indices, skipped)


def prefetch_factor(data: ImageSplits, batch_size: int) -> int:
    """Returns how many batches a loader prefetches, which is fewer if they are large."""
    batch_bytes = batch_size * data.channels * data.image_size**2
    return max(MIN_PREFETCH_BATCHES, min(MAX_PREFETCH_BATCHES, MAX_PREFETCH_BYTES // batch_bytes))


def _collate(
    data: ImageSplits,
    examples: list[tuple[Pixels, Label]],
    transform: augment.Transform,
    indices: Sequence[int],
    skipped: list[str],
) -> Batch:
    if examples:
        pixels = transform([image for image, _ in examples])
    else:  # no image of a validation batch could be read
        pixels = torch.empty(0, dtype=torch.uint8)
    labels = torch.tensor([label for _, label in examples], dtype=torch.int64)
    preprocessing = data.preprocessing
    if isinstance(data.val, InMemoryImageDataset):
        preprocessing = DIGIT_ARRAYS  # their range differs from that of an image file
    # File names may contain control characters, and are printed later.
    escaped = tuple(map(escape_controls, skipped))
    return Batch(pixels, labels, tuple(indices), escaped, preprocessing)


def _next_readable(images: Images, index: int, skipped: list[str]) -> tuple[Pixels, Label]:
    """Returns the first readable image from `index` on, and appends any errors to `skipped`."""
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
