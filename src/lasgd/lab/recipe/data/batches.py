"""Training and validation batches.

A training batch depends only on the seed, the epoch and its sample indices.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

import lasgd
from lasgd.lab.recipe.data import augment
from lasgd.lab.recipe.data.dataset import ImageSplits
from lasgd.lab.recipe.data.images import Images, format_names
from lasgd.lab.recipe.data.preprocessing import Preprocessing
from lasgd.system import devices
from lasgd.system.host import WORKER_START_METHOD
from lasgd.system.process_trees import isolate_worker

MAX_CONSECUTIVE_UNREADABLE = 100


@dataclass(frozen=True)
class Batch:
    """A batch of uint8 images and labels.

    Conversion to float happens on the training device, to copy fewer bytes.
    """

    pixels: Tensor  # (B, C, H, W) uint8
    labels: Tensor  # (B,) int64
    indices: tuple[int, ...]  # of the requested images in the dataset
    skipped: tuple[str, ...]  # the unreadable files, each with the reason
    preprocessing: Preprocessing

    def on(self, device: torch.device | str) -> tuple[Tensor, Tensor]:
        """Returns the normalized float32 images and the labels on `device`.

        Raises DataError if the batch is empty.
        """
        if not len(self.labels):
            raise lasgd.DataError(f"too many unreadable images: {format_names(self.skipped, 3)}.")
        device = torch.device(device)
        pixels = devices.to_device(self.pixels, device)
        return self.preprocessing.normalize(pixels), devices.to_device(self.labels, device)

    def pin_memory(self) -> Batch:
        """Returns a copy of the batch in pinned memory, for the DataLoader's pinning thread."""
        return replace(self, pixels=self.pixels.pin_memory(), labels=self.labels.pin_memory())


class TrainingImages(Dataset[Batch]):
    """Loads augmented batches. An unreadable image is replaced by the next readable image."""

    def __init__(self, data: ImageSplits, seed: int):
        self._data = data
        self._seed = seed
        self._epoch = torch.zeros((), dtype=torch.int64)

    def __len__(self) -> int:
        return len(self._data.train)

    def __getitems__(self, indices: Sequence[int]) -> Batch:
        return self.batch(int(self._epoch), indices)

    def set_epoch(self, epoch: int) -> None:
        """Sets the epoch that seeds the augmentation. `Averaging.batches` calls it every epoch."""
        self._epoch.fill_(epoch)

    def share_epoch(self) -> None:
        """Moves the epoch to shared memory, so that `set_epoch` reaches workers started later."""
        self._epoch.share_memory_()

    def batch(self, epoch: int, indices: Sequence[int]) -> Batch:
        """Returns the augmented images at `indices`, which are the same on every rank."""
        data = self._data
        seed = augment.derive_seed(augment.AUGMENTATION, self._seed, epoch, indices[0])
        interpolation = data.preprocessing.interpolation
        transform = augment.build_transform(data.augmentation, data.image_size, interpolation)
        with augment.seeded_rng(seed):
            return _load(data, data.train, transform, MAX_CONSECUTIVE_UNREADABLE, indices)


def training_loader(data: ImageSplits, seed: int, batch_size: int, workers: int) -> DataLoader[Any]:
    """Returns a loader of training batches, which `Averaging.batches` divides among the ranks."""
    images = TrainingImages(data, seed)
    if workers:
        images.share_epoch()
    return DataLoader(
        images,
        batch_size,
        sampler=lasgd.ElasticSampler(images, seed=seed),
        collate_fn=_keep_batch,
        persistent_workers=workers > 0,
        pin_memory=devices.can_pin_memory(),
        **_worker_options(workers),
    )


def validation_loader(data: ImageSplits, batch_size: int, workers: int) -> DataLoader[Any]:
    """Returns a loader of validation batches, which omit the unreadable images."""
    indices: Any = range(len(data.val))
    load = functools.partial(_load, data, data.val, augment.stack_images, 1)
    return DataLoader(indices, batch_size, collate_fn=load, **_worker_options(workers))


def _load(
    data: ImageSplits,
    images: Images,
    transform: augment.Transform,
    attempts: int,
    indices: Sequence[int],
) -> Batch:
    """Loads a batch. For each index, it takes the first readable of `attempts` adjacent images."""
    arrays = []
    labels = []
    skipped = []
    for first in indices:
        for index in range(first, first + attempts):
            try:
                array, label = images[index % len(images)]
            except lasgd.DataError as error:
                skipped.append(str(error))
            else:
                arrays.append(array)
                labels.append(label)
                break
    pixels = transform(arrays) if arrays else torch.empty(0)
    return Batch(pixels, torch.tensor(labels), tuple(indices), tuple(skipped), data.normalization)


def _keep_batch(batch: Any) -> Any:
    return batch


def _worker_options(workers: int) -> dict[str, Any]:
    if not workers:
        return {}
    return {
        "num_workers": workers,
        "multiprocessing_context": WORKER_START_METHOD,
        "worker_init_fn": functools.partial(_init_worker, os.getpid()),
    }


def _init_worker(parent: int, worker_id: int) -> None:
    # A rank needs batches until it has stopped, so its workers ignore Ctrl-C. They exit with the
    # rank, because an orphan would keep the rank's sockets open and hide its exit from its peers.
    isolate_worker(parent)
