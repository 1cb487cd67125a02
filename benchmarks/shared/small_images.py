"""Downscaled images in memory, on which small networks train."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from lasgd.recipe.data.dataset import open_data

SIZE = 16
BATCH = 16
"""The image size in pixels, and the batch size of each rank."""
LabeledImages = tuple[Tensor, Tensor]
"""Images (N, 3, SIZE, SIZE) as uint8, and labels (N,)."""


def cache_images(data: Path, folder: Path, size: int = SIZE) -> None:
    """Decodes all images once and saves them as NumPy arrays for the worker processes."""
    dataset = open_data(str(data), image_size=size)
    for name, split in (("train", dataset.train), ("val", dataset.val)):
        pairs = [split[index] for index in range(len(split))]
        np.save(
            folder / f"{name}.npy", np.stack([pixels for pixels, _ in pairs]).transpose(0, 3, 1, 2)
        )
        np.save(folder / f"{name}_labels.npy", np.array([int(label) for _, label in pairs]))


def load_images(split: str, folder: Path) -> LabeledImages:
    pixels, labels = (
        torch.from_numpy(np.load(folder / f"{split}{rest}.npy")) for rest in ("", "_labels")
    )
    return pixels, labels


def normalize(pixels: Tensor) -> Tensor:
    return pixels.float().div_(255).sub_(0.47).div_(0.25)


def next_batch(
    train: LabeledImages, generator: torch.Generator, count: int = BATCH
) -> tuple[Tensor, Tensor]:
    """Returns `count` random images, randomly shifted by up to an eighth and flipped, and their
    labels.
    """
    indices = torch.randint(len(train[0]), (count,), generator=generator)
    size = train[0].shape[-1]
    max_shift = size // 8
    padded = functional.pad(train[0][indices], (max_shift,) * 4)
    shifts = torch.randint(2 * max_shift + 1, (2, count, 1), generator=generator)
    flipped = torch.rand(count, 1, generator=generator)
    positions = torch.arange(size).expand(count, -1)
    rows = shifts[0] + positions
    columns = shifts[1] + torch.where(flipped < 0.5, positions.flip(1), positions)
    pixels = padded[
        torch.arange(count)[:, None, None], :, rows[:, :, None], columns[:, None, :]
    ].permute(0, 3, 1, 2)
    return normalize(pixels), train[1][indices]
