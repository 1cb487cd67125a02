"""Downscaled images in memory, on which small networks train."""

from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from lasgd.lab.recipe.data.dataset import open_data

SIZE = 16
"""The image size in pixels."""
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
