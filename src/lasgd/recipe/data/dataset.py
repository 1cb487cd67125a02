"""Opens an image classification dataset, and chooses its preprocessing and augmentation."""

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
from lasgd.library.system.private_files import cache_folder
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
from lasgd.recipe.data.layout import (
    VALIDATION_NAMES,
    find_splits,
    find_subfolder,
    hold_out,
    is_empty,
    list_splits,
)
from lasgd.recipe.data.preprocessing import MAX_PIXELS, Preprocessing, used_bit_depth
from lasgd.recipe.data.webdataset import find_shards

BUILT_IN_DATASETS = ("digits",)
MAX_NATIVE_SIZE = 96  # equally sized square images up to this side length are not resized
DEFAULT_IMAGE_SIZE = 224
SHORT_RUN_EPOCHS = 30  # shorter runs use larger random crops
NUM_PROBED_FILES = 64  # files that are read to decide size, channels and bit depth
MAX_SUGGESTION_CANDIDATES = 1000  # names that are compared with that of a missing dataset
GRAY_MODES = {"1", "L", "LA", "I", "I;16", "I;16B"}  # Pillow's names

# The standard ImageNet statistics. Gray is the average over the channels.
RGB: dict[str, Any] = {"mean": (0.485, 0.456, 0.406), "std": (0.229, 0.224, 0.225)}
GRAY: dict[str, Any] = {"mean": (0.449,), "std": (0.226,)}
# The statistics of all 1797 digits. White is 255 in a picture of a digit, and 16 in the dataset's
# arrays.
DIGITS = Preprocessing(size=8, resize=8, mean=(4.884 / 16,), std=(6.017 / 16,))
DIGIT_ARRAYS = Preprocessing(size=8, resize=8, mean=(4.884 / 255,), std=(6.017 / 255,))


@dataclass(frozen=True)
class ImageSplits:
    """The training and validation splits of an image dataset, and their preprocessing."""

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
        """Returns the dataset with the augmentation that suits a run of `epochs`.

        Short runs use larger random crops, because small ones pay off only in long runs. Source:
        https://openreview.net/forum?id=tWVMmMohE4.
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
        bits = self.preprocessing.bit_depth
        if bits < 16:
            lines.append(f"the 16-bit images hold {bits}-bit values, so {2**bits - 1:,} is white")
        augmentation = f"augmentation: {self.augmentation}"
        if self.augmentation.mirrors:
            augmentation += ". If left and right matter, pass --mirror=false"
        return "\n".join([*lines, augmentation])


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
    """Opens `digits`, a folder or tar archive with class folders, or WebDataset shards.

    `find_splits` describes the layouts of class folders.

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
        files = list_splits(folder, cache or cache_folder())
    native_size, is_gray, bit_depth = _probe(files.train)
    _probe(files.val)  # fails before training if no validation image can be read
    if native_size is not None and native_size > MAX_NATIVE_SIZE and native_size != image_size:
        native_size = None  # these images are resized, like those of different sizes

    if augmentation == "auto":
        keeps_size = native_size is not None and pretrained is None
        augmentation = "shift" if keeps_size else "crop"
    crops = augmentation == "crop"

    if pretrained is not None:
        preprocessing = pretrained.scaled(image_size or pretrained.size)
    else:
        size = image_size or native_size or DEFAULT_IMAGE_SIZE
        # With random crops, validation uses ImageNet's center crop of 224 from 256 pixels.
        resize = round(size * 256 / 224) if crops else size
        statistics = GRAY if is_gray and not needs_rgb else RGB
        preprocessing = Preprocessing(
            size=size, resize=resize, rounds_crop_down=rounds_crop_down, **statistics
        )
    preprocessing = preprocessing.model_copy(update={"bit_depth": bit_depth})
    return ImageSplits(
        name=name,
        classes=_printable(files.classes),
        train=ImageFileDataset(files.train, ImageDecoder(preprocessing, keeps_whole=crops)),
        val=ImageFileDataset(files.val, ImageDecoder(preprocessing)),
        augmentation=Augmentation(augmentation, mirrors=mirror and augmentation != "none"),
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
    """Opens a validation split, or a folder of class folders, for a model that knows `classes`.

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
    find_split = functools.partial(_find_validation, classes=classes)
    with _dataset_folder(name_or_path, None, find_split) as (folder, name):
        split = None
        if not was_trained_on and not find_shards(folder):
            split = find_split(folder)
        if split is None:
            splits = list_splits(folder, cache_folder())
            files = splits.val
            all_names = _printable(splits.classes)
            is_held_out = splits.is_val_held_out
        else:
            present = list_classes(split)
            files = FolderImageFiles(split, present, needs_all_classes=False)
            all_names = _printable(present)
            is_held_out = False
    names = {label: all_names[label] for label in np.unique(files.labels).tolist()}
    unknown = sorted(set(names.values()) - set(classes))
    if unknown:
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
    """Returns the folder that holds the class folders of the validation images.

    That is `folder` or its only subfolder, or the val/ in one of these. Returns None for a dataset
    that has only train/, from which the validation images are held out.
    """
    children = list_classes(folder)
    if len(children) == 1 and children[0] not in classes and any(folder.glob("*/*/")):
        folder /= children[0]
        if folder.name.lower() == "train":
            return None
    elif any(_find_train(folder / child) for child in children):
        folder = find_splits(folder)[0].parent

    for name in VALIDATION_NAMES:
        val = find_subfolder(folder, name)
        if val and not is_empty(val) and _is_split(val, classes):
            return val
    train = _find_train(folder)
    if train and _is_split(train, classes):
        return None
    return folder


def _find_train(folder: Path) -> Path | None:
    """Returns train/ in `folder`, if it has subfolders."""
    train = find_subfolder(folder, "train")
    if train and any(train.glob("*/")):
        return train
    return None


def _is_split(folder: Path, classes: tuple[str, ...]) -> bool:
    """Returns whether `folder` is a split, and not a class with a name such as `train`."""
    if folder.name not in classes:
        return True
    return any((folder / class_name).is_dir() for class_name in classes)


@contextmanager
def _dataset_folder(
    name: str, cache: Path | None, check: Callable[[Path], object]
) -> Iterator[tuple[Path, str]]:
    """Yields the folder and the name of a dataset.

    An archive is unpacked, and cached if `check` accepts its contents. An OSError in the block
    becomes a DataError.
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
    """Returns the folder names with escapes for the bytes that are not valid UTF-8."""
    return tuple(os.fsencode(name).decode(errors="backslashreplace") for name in names)


def _not_found_error(name: str, path: Path) -> DataError:
    parent = path.parent.resolve()
    missing = f"no folder {str(parent)!r}"
    hint = ""
    if path.parent.is_dir():
        missing = f"no file or folder {path.name!r} in {parent}"
        siblings = os.listdir(path.parent)[:MAX_SUGGESTION_CANDIDATES]
        visible = [sibling for sibling in siblings if not sibling.startswith(".")]
        candidates = sorted(str(path.parent / sibling) for sibling in visible)
        nearest = difflib.get_close_matches(str(path), candidates, n=1, cutoff=0.5)
        if nearest:
            hint = f" The nearest name there is {nearest[0]!r}."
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
    kind = "none" if augmentation == "none" else "shift"
    return ImageSplits(
        name="digits",
        classes=tuple(str(label) for label in range(10)),
        train=InMemoryImageDataset(pixels[~held_out], labels[~held_out]),
        val=InMemoryImageDataset(pixels[held_out], labels[held_out]),
        augmentation=Augmentation(kind),  # never mirrored, because digits are not symmetric
        preprocessing=DIGITS,
    )


@functools.cache
def _load_digits() -> tuple[np.ndarray, np.ndarray]:
    """Returns scikit-learn's digits dataset.

    Reads its file directly if possible, as importing sklearn is slow.
    """
    package = importlib.util.find_spec("sklearn")
    locations = package.submodule_search_locations if package else None
    for location in locations or ():
        file = Path(location) / "datasets" / "data" / "digits.csv.gz"
        if file.is_file():
            table = np.loadtxt(file, delimiter=",")  # (1797, 65), the label last
            return table[:, :-1], table[:, -1].astype(int)
    from sklearn.datasets import load_digits

    digits: Any = load_digits()
    return digits.data, digits.target


def _probe(files: ImageFiles) -> tuple[int | None, bool, int]:
    """Reads a sample of the images, and returns their side length, color and bit depth.

    The side length is None unless all are squares of one size. The second value tells whether all
    are grayscale. The bit depth holds the values of all 16-bit images among them.
    """
    sizes = set()
    modes = set()
    depths = set()
    failures = []
    for index in files.evenly_spaced(NUM_PROBED_FILES):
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
    return side, modes <= GRAY_MODES, max(depths, default=16)
