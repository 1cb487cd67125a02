"""The data of the census. Each function draws `count` samples with the given generator."""

import functools
import os
from pathlib import Path
from pydoc_data.topics import topics

import torch
from torch import Generator, Tensor
from torch.nn import functional

from shared import small_images

IMAGES_VARIABLE = "CENSUS_IMAGES"
"""Names the folder of `small_images.cache_images`. Workers and ranks inherit the variable."""
ALPHABET = 100
CONTEXT = 24
HELD_OUT_ROWS = 1500


def fixed_randn(*shape: int, seed: int = 0) -> Tensor:
    """Returns normal values that are the same in every run."""
    return torch.randn(shape, generator=Generator().manual_seed(seed))


def use_images(cifar10: Path, cache: Path) -> None:
    """Decodes CIFAR-10 at 16 x 16 pixels into `cache`, unless it is there already."""
    if not (cache / "val_labels.npy").exists():
        cache.mkdir(parents=True, exist_ok=True)
        small_images.cache_images(cifar10, cache)
    os.environ[IMAGES_VARIABLE] = str(cache.resolve())


@functools.cache
def _text_rows(is_held_out: bool) -> Tensor:
    text = "".join(topics[key] for key in sorted(topics))
    _, characters = torch.tensor(list(text.encode("ascii", "ignore"))).unique(return_inverse=True)
    rows = characters.unfold(0, CONTEXT + 1, CONTEXT + 1)
    rows = rows[torch.randperm(len(rows), generator=Generator().manual_seed(0))]
    return rows[:HELD_OUT_ROWS] if is_held_out else rows[HELD_OUT_ROWS:]


def text(generator: Generator, count: int, is_held_out: bool) -> Tensor:
    """Returns characters of Python's help topics, (count, CONTEXT + 1)."""
    rows = _text_rows(is_held_out)
    return rows[torch.randint(len(rows), (count,), generator=generator)]


@functools.cache
def _image_split(is_held_out: bool) -> tuple[Tensor, Tensor]:
    name = "val" if is_held_out else "train"
    return small_images.load_images(name, Path(os.environ[IMAGES_VARIABLE]))


def images(generator: Generator, count: int, is_held_out: bool) -> tuple[Tensor, Tensor]:
    """Returns images of CIFAR-10, (count, 3, 16, 16), and their labels."""
    pixels, labels = _image_split(is_held_out)
    chosen = torch.randint(len(labels), (count,), generator=generator)
    return pixels[chosen] / 64 - 2, labels[chosen]


def thumbnails(generator: Generator, count: int, is_held_out: bool, size: int = 4) -> Tensor:
    """Returns flattened images of CIFAR-10, (count, 3 * size * size)."""
    pixels, _ = images(generator, count, is_held_out)
    return functional.avg_pool2d(pixels, small_images.SIZE // size).flatten(1)


@functools.cache
def _centers(seed: int) -> Tensor:
    return fixed_randn(200, 32, seed=seed)


def clusters(generator: Generator, count: int, seed: int = 0) -> tuple[Tensor, Tensor]:
    """Returns noisy points around 200 centers, (count, 32), and the index of each center."""
    centers = _centers(seed)
    indices = torch.randint(len(centers), (count,), generator=generator)
    return centers[indices] + torch.randn(count, 32, generator=generator), indices
