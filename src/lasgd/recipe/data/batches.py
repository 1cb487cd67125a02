"""Opens a data set and delivers its batches, which depend on seed, rank and position alone.

`open_data` finds the images and decides their size, channels and augmentation. `training_batches` and
`validation_batches` deliver them. images.py lists and decodes files, archive.py unpacks archives, order.py says which
image comes when, and workers.py runs the worker processes.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from itertools import count
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lasgd.errors import DataError
from lasgd.processes.output import escape_controls
from lasgd.recipe.data import augment
from lasgd.recipe.data import sample_order as order
from lasgd.recipe.data.dataset import ImageData, Scale
from lasgd.recipe.data.images import (
    Images,
    Label,
    Pixels,
    some,
)
from lasgd.recipe.data.workers import InOrder

GIVE_UP_AFTER = 100  # unreadable images in a row
PIPED_BYTES = 2**20  # larger batches travel from the worker in shared memory
PREFETCHED_BYTES = 64 * 2**20  # about the most that one worker prepares ahead


@dataclass(frozen=True)
class Batch:
    """A batch of one rank. The receiver owns the tensors.

    Images travel as bytes, and become floats on the device that trains: there it is quicker, and less is copied.
    """

    pixels: Tensor  # (B, C, H, W) uint8
    labels: Tensor  # (B,) int64
    position: int
    """How many samples the rank had drawn before this batch since the start of the run."""
    skipped: tuple[str, ...]
    """Files that could not be read and were replaced by the next one, each with the reason."""
    scale: Scale

    def on(self, device: torch.device | str) -> tuple[Tensor, Tensor]:
        """Copies the images (B, C, H, W) float32, normalised, and the labels (B,) int64 to `device`."""
        return self.scale(self.pixels.to(device, non_blocking=True)), self.labels.to(device, non_blocking=True)

    def __reduce__(self) -> tuple[Any, ...]:
        """Sends large batches from the worker in shared memory, and small ones through a pipe, which is quicker."""
        rest = (self.position, self.skipped, self.scale)
        if self.pixels.nbytes > PIPED_BYTES:
            return Batch, (self.pixels, self.labels, *rest)
        return _from_arrays, (self.pixels.numpy(), self.labels.numpy(), *rest)


def _from_arrays(pixels: np.ndarray, labels: np.ndarray, *rest: Any) -> Batch:
    return Batch(torch.from_numpy(pixels), torch.from_numpy(labels), *rest)


class ValidationBatches(AbstractContextManager["ValidationBatches"]):
    """An iterator over the validation images in order, made by `validation_batches`."""

    def __init__(self, batches: InOrder[Batch], device: torch.device | str) -> None:
        self.skipped: tuple[str, ...] = ()
        """The files that have been left out so far because they could not be read, each with the reason."""
        self._batches, self._device = batches, device
        self._any_readable = False

    def __iter__(self) -> ValidationBatches:
        return self

    def __next__(self) -> tuple[Tensor, Tensor]:
        for batch in self._batches:
            self.skipped += batch.skipped
            if len(batch.labels):
                self._any_readable = True
                return batch.on(self._device)
        if self.skipped and not self._any_readable:
            raise DataError(f"no validation image can be read: {some(self.skipped, 3)}.")
        raise StopIteration

    def close(self) -> None:
        """Ends the workers; needed only if the iteration stops early. May be called twice."""
        self._batches.close()

    def __exit__(self, *_: object) -> None:
        self.close()


def training_batches(
    data: ImageData,
    *,
    seed: int,
    rank: int,
    batch_size: int,
    position: int,
    workers: int,
    note: Callable[[str], None] = lambda text: None,
) -> InOrder[Batch]:
    """An endless iterator over the batches of `rank`, which has drawn `position` samples so far. Close it after use.

    Order and augmentation depend on seed, rank and position alone, and not on `workers` or on whether a run was
    resumed. An image that cannot be read is replaced by the next readable one and named in `Batch.skipped`. `note` is
    called with a message when a worker has died and been replaced.

    The iterator raises DataError where 100 images in a row cannot be read, or where workers die again and again.
    """
    augment.augmenter(data.augmentation, data.image_size)  # so that kornia is imported once, not in each worker
    source = TrainingBatchDataset(data, seed, rank, batch_size)
    return InOrder(source, count(position, batch_size), workers, ahead=batches_ahead(data, batch_size), note=note)


def validation_batches(
    data: ImageData, batch_size: int, workers: int, device: torch.device | str = "cpu"
) -> ValidationBatches:
    """All validation images once, in order, on `device`: (B, C, H, W) float32, normalised, and their labels (B,) int64.

    Images that cannot be read are left out of their batches and named in `skipped`. The iterator raises DataError where
    none can be read, or where workers die again and again.
    """
    source = _ValidationSource(data, batch_size)
    return ValidationBatches(
        InOrder(source, range(0, len(data.val), batch_size), workers, ahead=batches_ahead(data, batch_size)), device
    )


def batches_ahead(data: ImageData, batch_size: int) -> int:
    """How many batches a worker prepares before they are asked for."""
    batch_bytes = batch_size * data.channels * data.image_size**2
    return max(2, min(8, PREFETCHED_BYTES // batch_bytes))


@dataclass(frozen=True)
class TrainingBatchDataset:
    """Makes the batch of a rank that begins at a given position."""

    data: ImageData
    seed: int
    rank: int
    batch_size: int

    def __getitem__(self, position: int) -> Batch | DataError:
        skipped: list[str] = []
        try:
            drawn = order.indices(len(self.data.train), self.seed, self.rank, begin=position, count=self.batch_size)
            examples = [_readable(self.data.train, index, skipped) for index in drawn]
        except DataError as error:
            return error  # raising it would end the worker
        with augment.drawing_from(order.seed_of(order.AUGMENTATION, self.seed, self.rank, position)):
            images = augment.augmenter(self.data.augmentation, self.data.image_size)([image for image, _ in examples])
        return _batch(self.data, images, [label for _, label in examples], position, skipped)


@dataclass(frozen=True)
class _ValidationSource:
    data: ImageData
    batch_size: int

    def __getitem__(self, begin: int) -> Batch:
        examples: list[tuple[Pixels, Label]] = []
        skipped: list[str] = []
        for index in range(begin, min(begin + self.batch_size, len(self.data.val))):
            try:
                examples.append(self.data.val[index])
            except DataError as error:
                skipped.append(str(error))
        pixels = (
            augment.stack_images([image for image, _ in examples])
            if examples
            else torch.empty(0, self.data.channels, 1, 1, dtype=torch.uint8)
        )
        return _batch(self.data, pixels, [label for _, label in examples], position=begin, skipped=skipped)


def _batch(data: ImageData, pixels: Tensor, labels: list[Label], position: int, skipped: list[str]) -> Batch:
    named = tuple(map(escape_controls, skipped))  # the names of files may be no text
    return Batch(pixels, torch.tensor(labels, dtype=torch.int64), position, named, data.scale)


def _readable(images: Images, index: int, skipped: list[str]) -> tuple[Pixels, Label]:
    """Image `index`, or the next one that can be read; `skipped` gets the reasons of those that cannot."""
    failures: list[str] = []
    for step in range(min(GIVE_UP_AFTER, len(images))):
        try:
            example = images[(index + step) % len(images)]
        except DataError as error:
            failures.append(str(error))
        else:
            skipped += failures
            return example
    raise DataError(f"{len(failures)} training images in a row cannot be read: {some(failures, 3)}.")
