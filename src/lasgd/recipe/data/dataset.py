"""Opens an image classification dataset and chooses its image size, channels, normalization and augmentation."""

from __future__ import annotations

import difflib
import functools
import importlib.util
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np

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
from lasgd.recipe.data.preprocessing import Preprocessing
from lasgd.recipe.data.webdataset import WebDatasetFiles, find_shards

BUILT_IN_DATASETS = ("digits",)
MAX_NATIVE_SIZE = 96  # equally sized square images up to this side length are not resized
DEFAULT_IMAGE_SIZE = 224
SHORT_RUN_EPOCHS = 30  # shorter runs use larger random crops
NUM_PROBED_FILES = 64  # files whose headers are read to decide size and channels

# The standard ImageNet statistics. Grey is the average over the channels.
RGB: dict[str, Any] = {"mean": (0.485, 0.456, 0.406), "std": (0.229, 0.224, 0.225)}
GREY: dict[str, Any] = {"mean": (0.449,), "std": (0.226,)}
# The statistics of all 1797 digits. White is 255 in a picture of a digit, and 16 in the dataset's arrays.
DIGITS, DIGIT_ARRAYS = (Preprocessing(size=8, resize=8, mean=(4.884 / n,), std=(6.017 / n,)) for n in (16, 255))


@dataclass(frozen=True)
class ImageSplits:
    """An image classification dataset: its training and validation splits, and their preprocessing."""

    name: str
    classes: tuple[str, ...]
    """The class names; a label is an index into them."""
    train: Images
    val: Images
    augmentation: augment.Augmentation
    preprocessing: Preprocessing

    @property
    def channels(self) -> int:
        """The number of channels of the model's input images, 1 or 3."""
        return len(self.preprocessing.mean)

    @property
    def image_size(self) -> int:
        """The side length of the model's input images, in pixels."""
        return self.preprocessing.size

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
    *,
    needs_rgb: bool = False,
    rounds_crop_down: bool = False,
    pretrained: Preprocessing | None = None,
) -> ImageSplits:
    """Opens `digits`, a folder or tar archive with train/<class>/* and val/<class>/*, or a folder of WebDataset shards.

    By default, square images of one size up to 96 pixels keep their size and are augmented with random shifts. Other
    images get random crops resized to 224 pixels. A `pretrained` model gets random crops and its own preprocessing.
    Unpacked archives and shard indexes are stored in `cache`, which defaults to ~/.cache/lasgd. Raises DataError if the
    dataset is missing or has another layout.
    """
    if name_or_path == "digits":
        if needs_rgb:
            raise DataError(
                "the digits have 8x8 gray pixels, and this model needs pictures. Give them with --data DIR."
            )
        return _open_digits(image_size, augmentation)
    with _dataset_folder(name_or_path, cache, find_dataset_root) as (folder, name):
        classes, train, val = _list_files(folder, cache or archive.default_cache())
    native_size, is_grey = _probe(train)
    _probe(val)  # fails before training if no validation image can be read
    is_small = native_size is not None and (native_size <= MAX_NATIVE_SIZE or native_size == image_size)
    crops = augmentation == "crop" or (augmentation == "auto" and (pretrained is not None or not is_small))
    if pretrained is not None:
        preprocessing = pretrained.scaled(image_size or pretrained.size)
    else:
        size = image_size or (native_size if is_small and native_size else DEFAULT_IMAGE_SIZE)
        options: dict[str, Any] = (GREY if is_grey and not needs_rgb else RGB) | {"rounds_crop_down": rounds_crop_down}
        preprocessing = Preprocessing(size=size, resize=round(size * 256 / 224) if crops else size, **options)
    return ImageSplits(
        name=name,
        classes=_printable(classes),
        train=ImageFileDataset(train, ImageDecoder(preprocessing, keeps_whole=crops)),
        val=ImageFileDataset(val, ImageDecoder(preprocessing)),
        augmentation="crop and flip" if crops else "shift and flip",
        preprocessing=preprocessing,
    )


def open_validation(name_or_path: str, classes: tuple[str, ...], preprocessing: Preprocessing) -> ImageSplits:
    """Opens the validation split of a dataset, or a folder of class folders, for a model that knows `classes`.

    Classes are matched by name, and some may be absent. Raises DataError for one that the model does not know.
    """
    if name_or_path == "digits":
        if preprocessing != DIGITS:
            raise DataError("the model was not trained on the digits. Give a folder of images with --data.")
        return _open_digits(None, "auto")
    with _dataset_folder(name_or_path, None, lambda folder: _find_validation(folder, classes)) as (folder, name):
        if splits := find_shards(folder):
            files: ImageFiles = WebDatasetFiles("val", splits["val"], archive.default_cache())
            present = [str(label) for label in range(int(files.labels.max()) + 1)]
        else:
            split = _find_validation(folder, classes)
            files = FolderImageFiles(split, present := list_classes(split))
    if unknown := sorted(set(names := _printable(present)) - set(classes)):
        raise DataError(
            f"{name_or_path}: the model was not trained on the classes {format_names(unknown)}. Expected some or all "
            f"of {format_names(classes)}."
        )
    images = ImageFileDataset(files, ImageDecoder(preprocessing), [classes.index(name) for name in names])
    return ImageSplits(name, classes, images, images, "shift", preprocessing)


def _find_validation(folder: Path, classes: tuple[str, ...]) -> Path:
    """Returns the folder with the class folders: `folder` or its only subfolder, or the val/ in one of these."""
    if len(children := list_classes(folder)) == 1 and children[0] not in classes and any(folder.glob("*/*/")):
        folder /= children[0]
    elif any(folder.glob("*/val/")):
        folder = find_dataset_root(folder)
    is_class = "val" in classes and not any((folder / "val" / name).is_dir() for name in classes)
    return folder / "val" if (folder / "val").is_dir() and not is_class else folder


@contextmanager
def _dataset_folder(name: str, cache: Path | None, check: Callable[[Path], object]) -> Iterator[tuple[Path, str]]:
    """Yields the folder and the name of a dataset. An archive is unpacked, and cached if `check` accepts its contents.

    An OSError becomes a DataError.
    """
    path = Path(os.path.expanduser(name))
    try:
        if path.is_dir():
            yield path, path.resolve().name
        elif path.is_file():
            yield archive.unpack_cached(path, cache, check), archive.archive_stem(path)
        else:
            raise _not_found_error(name, path)
    except OSError as error:
        raise DataError(f"{name}: cannot be read: {error}") from error


def _printable(names: Sequence[str]) -> tuple[str, ...]:
    return tuple(os.fsencode(name).decode(errors="backslashreplace") for name in names)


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
        train=InMemoryImageDataset(pixels[~held_out], labels[~held_out]),
        val=InMemoryImageDataset(pixels[held_out], labels[held_out]),
        augmentation="shift",
        preprocessing=DIGITS,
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
