"""Opens an image classification dataset and chooses its image size, channels, normalization and augmentation."""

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

from lasgd.errors import DataError, unknown_name_error
from lasgd.recipe.data import archive, augment, sample_order
from lasgd.recipe.data.images import (
    FolderImageFiles,
    ImageDecoder,
    ImageFileDataset,
    ImageFiles,
    Images,
    InMemoryImageDataset,
    find_dataset_root,
    format_names,
    list_classes,
    open_image,
)
from lasgd.recipe.data.webdataset import WebDatasetFiles, find_shards

BUILT_IN_DATASETS = ("digits",)
MAX_NATIVE_SIZE = 96  # equally sized square images up to this side length are not resized
DEFAULT_IMAGE_SIZE = 224
SHORT_RUN_EPOCHS = 30  # shorter runs use larger random crops
NUM_PROBED_FILES = 64  # files whose headers are read to decide size and channels


@dataclass(frozen=True)
class ImageNormalization:
    """Normalizes images with a per-channel mean and standard deviation, both given in raw pixel values."""

    mean: tuple[float, ...]
    std: tuple[float, ...]

    def __call__(self, pixels: Tensor) -> Tensor:
        """Returns (pixels - mean) / std as a new float32 tensor, for uint8 `pixels` of shape (B, C, H, W)."""
        mean, std = _statistics_on_device(self, pixels.device)
        return pixels.to(torch.float32).sub_(mean).div_(std)


@functools.lru_cache
def _statistics_on_device(normalization: ImageNormalization, device: torch.device) -> Tensor:
    """Returns mean and standard deviation as a (2, C, 1, 1) tensor. Cached because copying to a GPU synchronizes."""
    return torch.tensor([normalization.mean, normalization.std], device=device).view(2, -1, 1, 1)


# The standard ImageNet statistics, scaled to pixel values of 0 to 255. Grey is the average over the channels.
RGB = ImageNormalization((0.485 * 255, 0.456 * 255, 0.406 * 255), (0.229 * 255, 0.224 * 255, 0.225 * 255))
GREY = ImageNormalization((0.449 * 255,), (0.226 * 255,))
# Statistics of all 1797 digits, whose pixel values range from 0 to 16.
DIGITS = ImageNormalization((4.884,), (6.017,))


@dataclass(frozen=True)
class ImageSplits:
    """An image classification dataset: its training and validation splits, and their preprocessing."""

    name: str
    classes: tuple[str, ...]
    """The class names; a label is an index into them."""
    channels: int  # 1 or 3
    image_size: int
    """The side length of the model's input images, in pixels."""
    train: Images
    val: Images
    augmentation: augment.Augmentation
    normalization: ImageNormalization
    ignored_files: int = 0
    """The number of files in class folders that have no image extension."""

    def for_run(self, epochs: float) -> ImageSplits:
        """Returns the dataset with augmentation suited to a run of `epochs`: short runs use larger random crops.

        Small crops slow down learning and pay off only in long runs. Source:
        https://openreview.net/forum?id=tWVMmMohE4. Measurements are in docs/results/recipe.md.
        """
        needs_large_crops = self.augmentation == "crop and flip" and epochs < SHORT_RUN_EPOCHS
        return replace(self, augmentation="large crop and flip") if needs_large_crops else self


def open_data(
    name_or_path: str,
    image_size: int | None = None,
    augmentation: Literal["auto", "shift", "crop"] = "auto",
    cache: Path | None = None,
) -> ImageSplits:
    """Opens `digits`, a folder or tar archive with train/<class>/* and val/<class>/*, or a folder of WebDataset shards.

    By default, square images of one size up to 96 pixels keep their size and are augmented with random shifts. Other
    images get random crops resized to 224 pixels. Unpacked archives and shard indexes are stored in `cache`, which
    defaults to ~/.cache/lasgd. Raises DataError if the dataset is missing or has another layout.
    """
    if name_or_path == "digits":
        return _open_digits(image_size, augmentation)
    path = Path(name_or_path).expanduser()
    try:
        if path.is_dir():
            return _open_folder(path, path.resolve().name, image_size, augmentation, cache)
        if path.is_file():
            folder = archive.unpack_cached(path, cache, check=find_dataset_root)
            return _open_folder(folder, archive.archive_stem(path), image_size, augmentation, cache)
        raise _not_found_error(name_or_path, path)
    except OSError as error:
        raise DataError(f"{name_or_path}: cannot be read: {error}") from error


def _not_found_error(name: str, path: Path) -> DataError:
    siblings = os.listdir(path.parent) if path.parent.is_dir() else []
    candidates = {str(path.parent / sibling) for sibling in siblings[:1000] if not sibling.startswith(".")}
    nearest = difflib.get_close_matches(str(path), sorted(candidates), n=1, cutoff=0.5)
    hint = f" The nearest name there is {nearest[0]!r}." if nearest else ""
    parent = path.parent.resolve()
    missing = f"no file or folder {path.name!r} in {parent}" if path.parent.is_dir() else f"no folder {str(parent)!r}"
    return DataError(f"{unknown_name_error('dataset', name, BUILT_IN_DATASETS)} There is {missing} either.{hint}")


def _open_digits(image_size: int | None, augmentation: str) -> ImageSplits:
    if augmentation == "crop":
        raise DataError("--augmentation crop: the digits have 8x8 pixels and are too small to crop.")
    if image_size not in (None, 8):
        raise DataError(f"the digits always have 8x8 pixels, got image size {image_size}. Omit --image-size.")
    flat, labels = _load_digits()  # (1797, 64) floats 0 to 16, (1797,)
    pixels = flat.astype(np.uint8).reshape(-1, 8, 8, 1)
    held_out = np.zeros(len(labels), bool)
    for label in range(10):  # a fifth of each class, the same for every seed
        members = np.flatnonzero(labels == label)
        held_out[
            members[sample_order.permutation(len(members), sample_order.SPLIT, label)[: round(len(members) / 5)]]
        ] = True
    return ImageSplits(
        name="digits",
        classes=tuple(str(label) for label in range(10)),
        channels=1,
        image_size=8,
        train=InMemoryImageDataset(pixels[~held_out], labels[~held_out]),
        val=InMemoryImageDataset(pixels[held_out], labels[held_out]),
        augmentation="shift",
        normalization=DIGITS,
    )


@functools.cache
def _load_digits() -> tuple[np.ndarray, np.ndarray]:
    """Returns scikit-learn's digits dataset. Reads its file directly if possible, as importing sklearn is slow."""
    package = importlib.util.find_spec("sklearn")
    for location in (package and package.submodule_search_locations) or ():
        file = Path(location) / "datasets" / "data" / "digits.csv.gz"
        if file.is_file():
            table = np.loadtxt(file, delimiter=",")  # (1797, 65), the label last
            return table[:, :-1], table[:, -1].astype(int)
    from sklearn.datasets import load_digits

    digits: Any = load_digits()
    return digits.data, digits.target


def _list_files(folder: Path, cache: Path) -> tuple[list[str], ImageFiles, ImageFiles]:
    """Returns the class names, training files and validation files of WebDataset shards or of class folders."""
    if splits := find_shards(folder):
        train, val = (WebDatasetFiles(split, shards, cache) for split, shards in splits.items())
        _check_same_classes(folder, *([str(label) for label in np.unique(files.labels)] for files in (train, val)))
        return [str(label) for label in range(int(train.labels.max()) + 1)], train, val
    root = find_dataset_root(folder)
    classes = list_classes(root / "train")
    _check_same_classes(root, classes, list_classes(root / "val"))
    return classes, FolderImageFiles(root / "train", classes), FolderImageFiles(root / "val", classes)


def _open_folder(folder: Path, name: str, image_size: int | None, augmentation: str, cache: Path | None) -> ImageSplits:
    classes, train, val = _list_files(folder, cache or archive.default_cache())
    native_size, is_grey = _probe(train)
    _probe(val)  # fails before training if no validation image can be read
    mode = "L" if is_grey else "RGB"
    is_small = native_size is not None and (native_size <= MAX_NATIVE_SIZE or native_size == image_size)
    size = image_size or (native_size if is_small and native_size else DEFAULT_IMAGE_SIZE)
    crops = augmentation == "crop" or (augmentation == "auto" and not is_small)
    return ImageSplits(
        name=name,
        classes=tuple(classes),
        channels=len(mode),
        image_size=size,
        train=ImageFileDataset(train, ImageDecoder("whole" if crops else "square", size, mode)),
        val=ImageFileDataset(val, ImageDecoder("centre" if crops else "square", size, mode)),
        augmentation="crop and flip" if crops else "shift and flip",
        normalization=GREY if is_grey else RGB,
        ignored_files=train.ignored_files + val.ignored_files,
    )


def _check_same_classes(root: Path, train: list[str], val: list[str]) -> None:
    missing = {"val": sorted(set(train) - set(val)), "train": sorted(set(val) - set(train))}
    if details := "; ".join(f"{split} lacks {format_names(names)}" for split, names in missing.items() if names):
        raise DataError(f"{root}: train and val need the same classes, but {details}.")


def _probe(files: ImageFiles) -> tuple[int | None, bool]:
    """Samples image headers. Returns the common side length of square images (or None), and whether all are grey."""
    sizes, modes, failures = set(), set(), []
    for index in np.unique(np.linspace(0, len(files) - 1, NUM_PROBED_FILES).round().astype(int)).tolist():
        try:
            with files.open_file(index) as file, open_image(file) as image:
                sizes.add(image.size)
                modes.add(image.mode)
        except DataError as error:
            failures.append(str(error))
    if not sizes:
        raise DataError(
            f"{files.split}: none of the {len(failures)} images tried can be read: {format_names(failures, 3)}."
        )
    width, height = min(sizes)
    return (width if len(sizes) == 1 and width == height else None), modes <= {"1", "L", "I", "I;16", "I;16B"}
