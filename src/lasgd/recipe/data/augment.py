"""Augmentation: the random changes to the images of a training batch, made by the worker processes.

    shift                   a random shift of the zero-padded image                         for digits
    shift and flip          the same, and a random left-right flip                          for small photographs
    crop and flip           a random part of 8 to 100 % of the area, scaled, and a flip     for large photographs
    large crop and flip     the same with 35 to 100 % of the area                           for these in short runs

The first two are kornia's, and work on whole batches (about 1.4 ms for 32 images of 32x32). The third works on single
images, because the files differ in shape: by torch, which scales bytes much faster than kornia scales floats. All draw
from torch's global random generator, which `drawing_from` seeds for each batch.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Literal

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

Augmentation = Literal["shift", "shift and flip", "crop and flip", "large crop and flip"]
MIN_AREAS = {"crop and flip": 0.08, "large crop and flip": 0.35}


@lru_cache
def augmenter(kind: Augmentation, size: int) -> Callable[[Sequence[np.ndarray]], Tensor]:
    """A function from images (H, W, C) uint8 to a batch (B, C, size, size) uint8.

    It imports kornia, which takes long: call it before worker processes are forked, and they need not import it again.
    """
    if kind in MIN_AREAS:
        return lambda images: torch.cat([_part(image, size, MIN_AREAS[kind]) for image in images])
    from kornia import augmentation as kornia

    flip = kornia.RandomHorizontalFlip(p=0.5)
    shift = kornia.RandomCrop((size, size), padding=max(1, size // 8))
    change = shift if kind == "shift" else lambda images: flip(shift(images))
    return lambda images: change(stack_images(images).float()).to(torch.uint8)  # exact: both only move pixels


def _part(image: np.ndarray, size: int, least_area: float) -> Tensor:
    """A random part of `image` (H, W, C) uint8, scaled to (1, C, size, size), and half of them from left to right."""
    left, top, width, height = _place(image.shape[1], image.shape[0], least_area)
    part = torch.from_numpy(image[top : top + height, left : left + width]).permute(2, 0, 1)[None]
    scaled = functional.interpolate(part, (size, size), mode="bilinear", antialias=True)
    return scaled.flip(3) if torch.rand(()) < 0.5 else scaled


def _place(width: int, height: int, least_area: float) -> tuple[int, int, int, int]:
    """Draws left, top, width and height of a part of an image, in pixels.

    The part has a share of the area between `least_area` and 1, and sides between 3:4 and 4:3. If ten tries find none
    within the image, it is the middle, as large as these sides allow. Source of the rule: C. Szegedy et al., "Going
    Deeper with Convolutions" (2014), arXiv 1409.4842, whose least area is 0.08.
    """
    areas, ratios, across, down = torch.rand(4, 10, dtype=torch.float64).tolist()
    for area, ratio, x, y in zip(areas, ratios, across, down, strict=True):
        pixels = width * height * (least_area + (1 - least_area) * area)
        shape = math.exp((2 * ratio - 1) * math.log(4 / 3))
        wide, high = round(math.sqrt(pixels * shape)), round(math.sqrt(pixels / shape))
        if 0 < wide <= width and 0 < high <= height:
            return int(x * (width - wide + 1)), int(y * (height - high + 1)), wide, high
    wide, high = min(width, round(height * 4 / 3)), min(height, round(width * 4 / 3))
    return (width - wide) // 2, (height - high) // 2, wide, high


def stack_images(images: Sequence[np.ndarray]) -> Tensor:
    """Copies images of one shape (H, W, C) uint8 into a batch (B, C, H, W) uint8."""
    height, width, channels = images[0].shape
    batch = np.empty((len(images), channels, height, width), np.uint8)
    for place, image in zip(batch, images, strict=True):
        place[:] = image.transpose(2, 0, 1)
    return torch.from_numpy(batch)


@contextmanager
def drawing_from(seed: int) -> Iterator[None]:
    """Within the block, torch's CPU generator starts at `seed`; afterwards it has its earlier state."""
    before = torch.get_rng_state()
    torch.default_generator.manual_seed(seed)
    try:
        yield
    finally:
        torch.set_rng_state(before)
