"""Data augmentation for training batches, and random seeds that are equal on every machine.

    shift        random crop of the zero-padded image             for small images
    crop         random resized crop of 8 to 100 % of the area    for large photographs
    large crop   random resized crop of 35 to 100 % of the area   for photographs in short runs
    none         the same preprocessing as in validation

Every kind except `none` may be followed by a random horizontal flip, which mirrors the image.

All transforms work on uint8, and use torch's global generator, which `seeded_rng` seeds for each
batch.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Literal

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

Transform = Callable[[Sequence[np.ndarray]], Tensor]
MIN_AREAS = {"crop": 0.08, "large crop": 0.35}


@dataclass(frozen=True)
class Augmentation:
    """The random transformations of training images. Its string describes them to the user."""

    kind: Literal["none", "shift", "crop", "large crop"]
    mirrors: bool = False

    def __str__(self) -> str:
        if self.kind == "none":
            return "none"
        text = "random shifts"
        if self.kind in MIN_AREAS:
            text = f"random crops of {MIN_AREAS[self.kind]:.0%} to 100% of the area"
        if self.mirrors:
            return f"{text} and left-right mirroring"
        return f"{text}, no mirroring"


def build_transform(
    augmentation: Augmentation, size: int, interpolation: str = "bilinear"
) -> Transform:
    """Returns a function from uint8 images (H, W, C) to an augmented batch (B, C, size, size)."""
    if augmentation.kind == "none":
        return stack_images
    if augmentation.kind in MIN_AREAS:
        mode = "bicubic" if interpolation in ("bicubic", "lanczos") else "bilinear"
        return lambda images: torch.cat(
            [_random_resized_crop(image, size, augmentation, mode) for image in images]
        )
    return partial(_random_shifts, size=size, mirrors=augmentation.mirrors)


def _random_shifts(images: Sequence[np.ndarray], size: int, mirrors: bool) -> Tensor:
    """Shifts each image by up to an eighth of its side, and flips half of them if `mirrors`."""
    max_shift = max(1, size // 8)
    padded = functional.pad(stack_images(images), (max_shift,) * 4)
    corners = torch.randint(2 * max_shift + 1, (len(images), 2)).tolist()
    windows = []
    for image, (top, left) in zip(padded, corners, strict=True):
        window = image[:, top : top + size, left : left + size]
        windows.append(window.flip(2) if mirrors and torch.rand(()) < 0.5 else window)
    return torch.stack(windows)


def _random_resized_crop(
    image: np.ndarray, size: int, augmentation: Augmentation, mode: str
) -> Tensor:
    """Resizes a random crop of a uint8 image (H, W, C) to (1, C, size, size), and may flip it."""
    min_area = MIN_AREAS[augmentation.kind]
    left, top, width, height = _sample_crop_box(image.shape[1], image.shape[0], min_area)
    crop = torch.from_numpy(image[top : top + height, left : left + width]).permute(2, 0, 1)[None]
    scaled = functional.interpolate(crop, (size, size), mode=mode, antialias=True)
    if augmentation.mirrors and torch.rand(()) < 0.5:
        return scaled.flip(3)
    return scaled


def _sample_crop_box(width: int, height: int, min_area: float) -> tuple[int, int, int, int]:
    """Samples the left, top, width and height of a crop, like torchvision's RandomResizedCrop.

    The crop covers at least the fraction `min_area` of the image and has an aspect ratio between
    3:4 and 4:3. After ten failed attempts it falls back to a center crop. Source: C. Szegedy et al.
    (2014), arXiv 1409.4842.
    """
    areas, ratios, x_offsets, y_offsets = torch.rand(4, 10, dtype=torch.float64).tolist()
    for area, ratio, x, y in zip(areas, ratios, x_offsets, y_offsets, strict=True):
        pixels = width * height * (min_area + (1 - min_area) * area)
        aspect = math.exp((2 * ratio - 1) * math.log(4 / 3))
        crop_width = round(math.sqrt(pixels * aspect))
        crop_height = round(math.sqrt(pixels / aspect))
        if 0 < crop_width <= width and 0 < crop_height <= height:
            left = int(x * (width - crop_width + 1))
            top = int(y * (height - crop_height + 1))
            return left, top, crop_width, crop_height
    crop_width = min(width, round(height * 4 / 3))
    crop_height = min(height, round(width * 4 / 3))
    return (width - crop_width) // 2, (height - crop_height) // 2, crop_width, crop_height


def stack_images(images: Sequence[np.ndarray]) -> Tensor:
    """Copies equally sized uint8 images (H, W, C) into a batch (B, C, H, W)."""
    height, width, channels = images[0].shape
    batch = np.empty((len(images), channels, height, width), np.uint8)
    for slot, image in zip(batch, images, strict=True):
        slot[:] = image.transpose(2, 0, 1)
    return torch.from_numpy(batch)


@contextmanager
def seeded_rng(seed: int) -> Iterator[None]:
    """Seeds torch's global CPU generator within the block, and restores its state afterwards."""
    state = torch.get_rng_state()
    torch.default_generator.manual_seed(seed)
    try:
        yield
    finally:
        torch.set_rng_state(state)


# Seeds and permutations


AUGMENTATION = 2
"""The first integer of a `key` that selects the random stream for data augmentation."""
SPLIT = 3
"""The first integer of a `key` that selects the random stream for the validation split."""


def derive_seed(*key: int) -> int:
    """Returns a 64-bit seed derived from the non-negative integers in `key`."""
    return int(_raw_bits(1, key)[0])


def permutation(n: int, *key: int) -> np.ndarray:
    """Returns an int64 permutation of range(n) that depends only on `n` and `key`.

    It sorts the raw output of PCG64, which NumPy guarantees to be stable across releases. NumPy's
    own `permutation` has no such guarantee.
    """
    return np.argsort(_raw_bits(n, key), kind="stable").astype(np.int64, copy=False)


def _raw_bits(n: int, key: tuple[int, ...]) -> np.ndarray:
    return np.random.PCG64(np.random.SeedSequence(key)).random_raw(n)
