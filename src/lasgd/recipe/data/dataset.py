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

from lasgd.library.common.errors import DataError, format_count, unknown_name_error
from lasgd.recipe.data import archive
from lasgd.recipe.data.augment import Augmentation
from lasgd.recipe.data.images import (
    FolderImageFiles,
    ImageDecoder,
    ImageFileDataset,
    ImageFiles,
    Images,
    InMemoryImageDataset,
    format_names,
    list_classes,
    open_image,
)
from lasgd.recipe.data.layout import VALIDATION_NAMES, find_splits, hold_out, list_splits
from lasgd.recipe.data.preprocessing import MAX_PIXELS, Preprocessing, used_bit_depth
from lasgd.recipe.data.webdataset import find_shards

BUILT_IN_DATASETS = ("digits",)
MAX_NATIVE_SIZE = 96  # equally sized square images up to this side length are not resized
DEFAULT_IMAGE_SIZE = 224
SHORT_RUN_EPOCHS = 30  # shorter runs use larger random crops
NUM_PROBED_FILES = 64  # files that are read to decide size, channels and bit depth

# The standard ImageNet statistics. Grey is the average over the channels.
RGB: dict[str, Any] = {"mean": (0.485, 0.456, 0.406), "std": (0.229, 0.224, 0.225)}
GREY: dict[str, Any] = {"mean": (0.449,), "std": (0.226,)}
# The statistics of all 1797 digits. White is 255 in a picture of a digit, and 16 in the dataset's
# arrays.
DIGITS, DIGIT_ARRAYS = (
    Preprocessing(size=8, resize=8, mean=(4.884 / n,), std=(6.017 / n,)) for n in (16, 255)
)


@dataclass(frozen=True)
class ImageSplits:
    """An image classification dataset: its training and validation splits, and their preprocessing."""

    name: str
    classes: tuple[str, ...]
    """The class names; a label is an index into them."""
    train: Images
    val: Images
    augmentation: Augmentation
    preprocessing: Preprocessing
    is_val_held_out: bool = False
    """Whether the validation images were split off from the training images."""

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
        if self.augmentation.kind != "crop" or epochs >= SHORT_RUN_EPOCHS:
            return self
        return replace(self, augmentation=replace(self.augmentation, kind="large crop"))

    def describe(self) -> str:
        """Returns the lines that tell the user what was decided about the images."""
        classes = f"{len(self.classes):,} classes" if len(self.classes) > 1 else "1 class"
        validation = "held out for validation" if self.is_val_held_out else "for validation"
        lines = [
            f"data: {classes}, {format_count(len(self.train), 'image')} for training and "
            f"{len(self.val):,} {validation}"
        ]
        if isinstance(self.train, ImageFileDataset) and isinstance(self.val, ImageFileDataset):
            absent = np.setdiff1d(self.train.files.labels, self.val.files.labels)
            if len(absent):
                names = format_names(self.classes[int(label)] for label in absent)
                lines.append(
                    f"there are no validation images of {names}, so the accuracy covers only the "
                    "other classes"
                )
        if (bits := self.preprocessing.bit_depth) < 16:
            lines.append(f"the 16-bit images hold {bits}-bit values, so {2**bits - 1:,} is white")
        advice = (
            ". If left and right matter, pass --mirror=false" if self.augmentation.mirrors else ""
        )
        return "\n".join([*lines, f"augmentation: {self.augmentation}{advice}"])


def open_data(
    name_or_path: str,
    image_size: int | None = None,
    augmentation: Literal["auto", "shift", "crop", "none"] = "auto",
    cache: Path | None = None,
    *,
    mirror: bool = True,
    needs_rgb: bool = False,
    rounds_crop_down: bool = False,
    pretrained: Preprocessing | None = None,
) -> ImageSplits:
    """Opens `digits`, a folder or tar archive with class folders (see `find_splits`), or a folder of WebDataset shards.

    By default, square images of one size up to 96 pixels keep their size and are augmented with
    random shifts. Other images get random crops resized to 224 pixels. A `pretrained` model gets
    random crops and its own preprocessing. With `mirror`, both include horizontal flips. Unpacked
    archives and shard indexes are stored in `cache`, which defaults to ~/.cache/lasgd. Raises
    DataError if the dataset is missing or has another layout.
    """
    if name_or_path == "digits":
        if needs_rgb:
            raise DataError(
                "the digits have 8x8 gray pixels, and this model needs pictures. Give them with "
                "--data DIR."
            )
        return _open_digits(image_size, augmentation)
    with _dataset_folder(name_or_path, cache, find_splits) as (folder, name):
        files = list_splits(folder, cache or archive.default_cache())
    native_size, is_grey, bit_depth = _probe(files.train)
    _probe(files.val)  # fails before training if no validation image can be read
    is_small = native_size is not None and (
        native_size <= MAX_NATIVE_SIZE or native_size == image_size
    )
    crops = augmentation == "crop" or (
        augmentation == "auto" and (pretrained is not None or not is_small)
    )
    if pretrained is not None:
        preprocessing = pretrained.scaled(image_size or pretrained.size)
    else:
        size = image_size or (native_size if is_small and native_size else DEFAULT_IMAGE_SIZE)
        options: dict[str, Any] = (GREY if is_grey and not needs_rgb else RGB) | {
            "rounds_crop_down": rounds_crop_down
        }
        preprocessing = Preprocessing(
            size=size, resize=round(size * 256 / 224) if crops else size, **options
        )
    preprocessing = preprocessing.model_copy(update={"bit_depth": bit_depth})
    chosen = Augmentation("crop" if crops else "shift", mirror)
    if augmentation == "none":
        chosen = Augmentation("none")
    return ImageSplits(
        name=name,
        classes=_printable(files.classes),
        train=ImageFileDataset(
            files.train, ImageDecoder(preprocessing, keeps_whole=chosen.kind == "crop")
        ),
        val=ImageFileDataset(files.val, ImageDecoder(preprocessing)),
        augmentation=chosen,
        preprocessing=preprocessing,
        is_val_held_out=files.is_val_held_out,
    )


def open_validation(
    name_or_path: str,
    classes: tuple[str, ...],
    preprocessing: Preprocessing,
    *,
    was_trained_on: bool = False,
) -> ImageSplits:
    """Opens the validation split of a dataset, or a folder of class folders, for a model that knows `classes`.

    If the model `was_trained_on` such a folder, only the images that were held out are used.
    Classes are matched by name, and some may be absent. Raises DataError for one that the model
    does not know.
    """
    if name_or_path == "digits":
        if preprocessing != DIGITS:
            raise DataError(
                "the model was not trained on the digits. Give a folder of images with --data."
            )
        return _open_digits(None, "auto")
    with _dataset_folder(name_or_path, None, lambda folder: _find_validation(folder, classes)) as (
        folder,
        name,
    ):
        split = None if was_trained_on or find_shards(folder) else _find_validation(folder, classes)
        if split is None:
            splits = list_splits(folder, archive.default_cache())
            files = splits.val
            all_names = _printable(splits.classes)
            is_held_out = splits.is_val_held_out
        else:
            present = list_classes(split)
            files = FolderImageFiles(split, present, needs_all_classes=False)
            all_names = _printable(present)
            is_held_out = False
    names = {label: all_names[label] for label in np.unique(files.labels).tolist()}
    if unknown := sorted(set(names.values()) - set(classes)):
        raise DataError(
            f"{name_or_path}: the model was not trained on the classes {format_names(unknown)}. "
            f"Expected some or all of {format_names(classes)}."
        )
    model_labels = {label: classes.index(name) for label, name in names.items()}
    images = ImageFileDataset(files, ImageDecoder(preprocessing), model_labels)
    return ImageSplits(
        name, classes, images, images, Augmentation("none"), preprocessing, is_held_out
    )


def _find_validation(folder: Path, classes: tuple[str, ...]) -> Path | None:
    """Returns the folder with the class folders: `folder` or its only subfolder, or the val/ in one of these.

    Returns None for a dataset that has only train/, from which the validation images are held out.
    """
    if (
        len(children := list_classes(folder)) == 1
        and children[0] not in classes
        and any(folder.glob("*/*/"))
    ):
        folder /= children[0]
        if children == ["train"]:
            return None
    elif any(folder.glob("*/train/*/")):
        folder = find_splits(folder)[0].parent

    def is_split(name: str) -> bool:
        has_classes = any((folder / name / each).is_dir() for each in classes)
        return (folder / name).is_dir() and (name not in classes or has_classes)

    if name := next(filter(is_split, VALIDATION_NAMES), None):
        return folder / name
    return None if is_split("train") and any(folder.glob("train/*/")) else folder


@contextmanager
def _dataset_folder(
    name: str, cache: Path | None, check: Callable[[Path], object]
) -> Iterator[tuple[Path, str]]:
    """Yields the folder and the name of a dataset.

    An archive is unpacked, and cached if `check` accepts its contents.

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
    candidates = {
        str(path.parent / sibling) for sibling in siblings[:1000] if not sibling.startswith(".")
    }
    nearest = difflib.get_close_matches(str(path), sorted(candidates), n=1, cutoff=0.5)
    hint = f" The nearest name there is {nearest[0]!r}." if nearest else ""
    parent = path.parent.resolve()
    missing = (
        f"no file or folder {path.name!r} in {parent}"
        if path.parent.is_dir()
        else f"no folder {str(parent)!r}"
    )
    return DataError(
        f"{unknown_name_error('dataset', name, BUILT_IN_DATASETS)} There is {missing} either.{hint}"
    )


def _open_digits(image_size: int | None, augmentation: str) -> ImageSplits:
    if augmentation == "crop":
        raise DataError(
            "--augmentation crop: the digits have 8x8 pixels and are too small to crop."
        )
    if image_size not in (None, 8):
        raise DataError(
            f"the digits always have 8x8 pixels, got image size {image_size}. Omit --image-size."
        )
    flat, labels = _load_digits()  # (1797, 64) floats 0 to 16, (1797,)
    pixels = flat.astype(np.uint8).reshape(-1, 8, 8, 1)
    held_out = hold_out(labels)
    return ImageSplits(
        name="digits",
        classes=tuple(str(label) for label in range(10)),
        train=InMemoryImageDataset(pixels[~held_out], labels[~held_out]),
        val=InMemoryImageDataset(pixels[held_out], labels[held_out]),
        augmentation=Augmentation("none" if augmentation == "none" else "shift"),
        preprocessing=DIGITS,
    )


@functools.cache
def _load_digits() -> tuple[np.ndarray, np.ndarray]:
    """Returns scikit-learn's digits dataset.

    Reads its file directly if possible, as importing sklearn is slow.
    """
    package = importlib.util.find_spec("sklearn")
    for location in (package and package.submodule_search_locations) or ():
        file = Path(location) / "datasets" / "data" / "digits.csv.gz"
        if file.is_file():
            table = np.loadtxt(file, delimiter=",")  # (1797, 65), the label last
            return table[:, :-1], table[:, -1].astype(int)
    from sklearn.datasets import load_digits

    digits: Any = load_digits()
    return digits.data, digits.target


def _probe(files: ImageFiles) -> tuple[int | None, bool, int]:
    """Samples images, and returns their common side length if they are square, whether all are grey, and a bit depth.

    That depth holds the values of all 16-bit images among them.
    """
    sizes = set()
    modes = set()
    depths = set()
    failures = []
    for index in np.unique(
        np.linspace(0, len(files) - 1, NUM_PROBED_FILES).round().astype(int)
    ).tolist():
        try:
            with files.open_file(index) as file, open_image(file) as image:
                sizes.add(image.size)
                modes.add(image.mode)
                if image.mode.startswith("I") and image.width * image.height <= MAX_PIXELS:
                    depths.add(used_bit_depth(np.asarray(image)))
        except DataError as error:
            failures.append(str(error))
    if not sizes:
        raise DataError(
            f"{files.split}: none of the {len(failures)} images tried can be read: "
            f"{format_names(failures, 3)}."
        )
    width, height = min(sizes)
    side = width if len(sizes) == 1 and width == height else None
    return side, modes <= {"1", "L", "LA", "I", "I;16", "I;16B"}, max(depths, default=16)
