"""Opens a data set and delivers its batches, which depend on seed, rank and position alone.

`open_data` finds the images and decides their size, channels and augmentation. `training_batches` and
`validation_batches` deliver them. images.py lists and decodes files, archive.py unpacks archives, order.py says which
image comes when, and workers.py runs the worker processes.
"""

from __future__ import annotations

import difflib
import functools
import importlib.util
import os
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from lasgd.errors import DataError, unknown
from lasgd.recipe.data import archive, augment
from lasgd.recipe.data import sample_order as order
from lasgd.recipe.data.images import (
    ArrayImages,
    FileImages,
    Fit,
    ImageFiles,
    Images,
    Listing,
    find_layout,
    list_classes,
    opened,
    some,
)
from lasgd.recipe.data.shards import Shards, find_shards

KNOWN = ("digits",)
LARGEST_OWN_SIZE = 96  # images that share a size keep it up to this many pixels a side
DEFAULT_IMAGE_SIZE = 224  # pixels a side of other images
SHORT_RUN = 30  # passes over the training images, below which random parts of them are larger
PROBED = 64  # files whose headers are read to decide size and channels


@dataclass(frozen=True)
class Scale:
    """What makes floats of mean 0 and variance 1 of pixels. Both have a number for each channel, in units of pixels."""

    mean: tuple[float, ...]
    std: tuple[float, ...]

    def __call__(self, pixels: Tensor) -> Tensor:
        """(pixels - mean) / std for (B, C, H, W), as new float32."""
        mean, std = _on_device(self, pixels.device)
        return pixels.to(torch.float32).sub_(mean).div_(std)


@functools.lru_cache
def _on_device(scale: Scale, device: torch.device) -> Tensor:
    """Mean and standard deviation (2, C, 1, 1). Kept, because the host waits for a GPU to which it copies them."""
    return torch.tensor([scale.mean, scale.std], device=device).view(2, -1, 1, 1)


# Mean and standard deviation of each colour in ImageNet's training images, which are in common use for all photographs,
# scaled to pixels of 0 to 255. Grey is the average of the colours.
RGB = Scale((0.485 * 255, 0.456 * 255, 0.406 * 255), (0.229 * 255, 0.224 * 255, 0.225 * 255))
GREY = Scale((0.449 * 255,), (0.226 * 255,))
# The same of all 1797 digits, whose pixels run from 0 to 16.
DIGITS = Scale((4.884,), (6.017,))


@dataclass(frozen=True)
class ImageData:
    """A data set whose images have been listed and not yet decoded."""

    name: str
    classes: tuple[str, ...]
    """The class names; a label is an index into them."""
    channels: int  # 1 or 3
    image_size: int
    """Pixels a side of the images that the model sees."""
    train: Images
    val: Images
    augmentation: augment.Augmentation
    scale: Scale
    ignored_files: int = 0
    """How many files in class folders do not have the name of an image."""

    def for_run(self, passes: float) -> ImageData:
        """The same images for a run of so many `passes`. In a short one, random parts of them are larger.

        Small parts make learning slower, and pay in long runs only. Source: 522 runs with parts of different sizes,
        https://openreview.net/forum?id=tWVMmMohE4. What it gains here: docs/results/recipe.md.
        """
        is_hard = self.augmentation == "crop and flip" and passes < SHORT_RUN
        return replace(self, augmentation="large crop and flip") if is_hard else self


def open_data(
    name_or_path: str,
    image_size: int | None = None,
    augmentation: Literal["auto", "shift", "crop"] = "auto",
    cache: Path | None = None,
) -> ImageData:
    """Opens `digits`, a folder with train/<class>/* and val/<class>/*, a tar archive of such a folder, or a folder with
    shards as WebDataset packs them.

    Without `image_size`, images that are all square, of one size and at most 96 pixels a side keep their size; others
    get 224 pixels a side. The first are shifted at random, and of the others a part is taken, unless `augmentation`
    says what to do. An archive is unpacked once into `cache` (default: `archive.default_cache()`), and the index of
    shards is kept there.

    Raises DataError, saying what was expected and what was found.
    """
    if name_or_path == "digits":
        return _open_digits(image_size, augmentation)
    path = Path(name_or_path).expanduser()
    try:
        if path.is_dir():
            found = _in_shards(path, cache or archive.default_cache()) or _in_folders(path)
            return _opened(*found, path.resolve().name, image_size, augmentation)
        if path.is_file():
            folder = archive.unpacked(path, cache, check=find_layout)
            return _opened(*_in_folders(folder), archive.data_name(path), image_size, augmentation)
        raise _not_there(name_or_path, path)
    except OSError as error:
        raise DataError(f"{name_or_path}: cannot be read: {error}") from error


def _not_there(name: str, path: Path) -> DataError:
    siblings = os.listdir(path.parent) if path.parent.is_dir() else []
    beside = {str(path.parent / sibling) for sibling in siblings[:1000] if not sibling.startswith(".")}
    nearest = difflib.get_close_matches(str(path), sorted(beside), n=1, cutoff=0.5)
    hint = f" The nearest name there is {nearest[0]!r}." if nearest else ""
    where = path.parent.resolve()
    there = f"no file or folder {path.name!r} in {where}" if path.parent.is_dir() else f"no folder {str(where)!r}"
    return DataError(f"{unknown('data set', name, KNOWN)} There is {there} either.{hint}")


def _open_digits(image_size: int | None, augmentation: str) -> ImageData:
    if augmentation == "crop":
        raise DataError("--augmentation crop: of the digits, which have 8x8 pixels, no part would be left to read.")
    if image_size not in (None, 8):
        raise DataError(f"the digits always have 8x8 pixels, got image size {image_size}. Leave --image-size out.")
    flat, labels = _load_digits()  # (1797, 64) floats 0 to 16, (1797,)
    pixels = flat.astype(np.uint8).reshape(-1, 8, 8, 1)
    held_out = np.zeros(len(labels), bool)
    for label in range(10):  # a fifth of each class, the same for every seed
        members = np.flatnonzero(labels == label)
        held_out[members[order.permutation(len(members), order.SPLIT, label)[: round(len(members) / 5)]]] = True
    return ImageData(
        name="digits",
        classes=tuple(str(label) for label in range(10)),
        channels=1,
        image_size=8,
        train=ArrayImages(pixels[~held_out], labels[~held_out]),
        val=ArrayImages(pixels[held_out], labels[held_out]),
        augmentation="shift",
        scale=DIGITS,
    )


@functools.cache
def _load_digits() -> tuple[np.ndarray, np.ndarray]:
    """The data of `sklearn.datasets.load_digits`, read from its file if possible: importing sklearn takes seconds."""
    package = importlib.util.find_spec("sklearn")
    for place in (package and package.submodule_search_locations) or ():
        file = Path(place) / "datasets" / "data" / "digits.csv.gz"
        if file.is_file():
            table = np.loadtxt(file, delimiter=",")  # (1797, 65), the label last
            return table[:, :-1], table[:, -1].astype(int)
    from sklearn.datasets import load_digits

    digits: Any = load_digits()
    return digits.data, digits.target


def _in_folders(folder: Path) -> tuple[list[str], Listing, Listing]:
    """The classes, and the images of both splits."""
    root = find_layout(folder)
    classes = list_classes(root / "train")
    _check_same_classes(root, classes, list_classes(root / "val"))
    return classes, Listing(root / "train", classes), Listing(root / "val", classes)


def _in_shards(folder: Path, cache: Path) -> tuple[list[str], Shards, Shards] | None:
    """The same for shards, whose classes have numbers for names; None if there are none in the folder."""
    found = find_shards(folder)
    if found is None:
        return None
    train, val = (Shards(split, shards, cache) for split, shards in found.items())
    _check_same_classes(folder, *([str(label) for label in np.unique(files.labels)] for files in (train, val)))
    return [str(label) for label in range(int(train.labels.max()) + 1)], train, val


def _opened(
    classes: list[str], train: ImageFiles, val: ImageFiles, name: str, image_size: int | None, augmentation: str
) -> ImageData:
    own_size, grey = _probe(train)
    _probe(val)  # raises an error now, and not after the training, if no validation image can be read
    mode = "L" if grey else "RGB"
    small = own_size is not None and (own_size <= LARGEST_OWN_SIZE or own_size == image_size)
    size = image_size or (own_size if small and own_size else DEFAULT_IMAGE_SIZE)
    crops = augmentation == "crop" or (augmentation == "auto" and not small)
    return ImageData(
        name=name,
        classes=tuple(classes),
        channels=len(mode),
        image_size=size,
        train=FileImages(train, Fit("whole" if crops else "square", size, mode)),
        val=FileImages(val, Fit("centre" if crops else "square", size, mode)),
        augmentation="crop and flip" if crops else "shift and flip",
        scale=GREY if grey else RGB,
        ignored_files=train.ignored_files + val.ignored_files,
    )


def _check_same_classes(root: Path, train: list[str], val: list[str]) -> None:
    missing = {"val": sorted(set(train) - set(val)), "train": sorted(set(val) - set(train))}
    if listed := "; ".join(f"{split} lacks {some(names)}" for split, names in missing.items() if names):
        raise DataError(f"{root}: train and val need the same classes, but {listed}.")


def _probe(files: ImageFiles) -> tuple[int | None, bool]:
    """Reads some headers. Returns the side that all images share (None: they differ or are not square), and whether all
    are grey."""
    sizes, modes, failures = set(), set(), []
    for index in np.unique(np.linspace(0, len(files) - 1, PROBED).round().astype(int)).tolist():
        try:
            with files.reading(index) as file, opened(file) as image:
                sizes.add(image.size)
                modes.add(image.mode)
        except DataError as error:
            failures.append(str(error))
    if not sizes:
        raise DataError(f"{files.split}: none of the {len(failures)} images tried can be read: {some(failures, 3)}.")
    width, height = min(sizes)
    return (width if len(sizes) == 1 and width == height else None), modes <= {"1", "L", "I", "I;16", "I;16B"}
