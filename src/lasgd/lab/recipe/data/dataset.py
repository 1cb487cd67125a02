"""Opens an image classification dataset, and chooses its preprocessing and augmentation."""

from __future__ import annotations

import functools
import hashlib
import importlib.util
import os
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np

from lasgd import DataError
from lasgd.errors import format_count
from lasgd.lab.recipe.data import archive, augment
from lasgd.lab.recipe.data.augment import Augmentation
from lasgd.lab.recipe.data.images import (
    ImageArrays,
    ImageFileDataset,
    ImageFiles,
    Images,
    format_names,
    list_folders,
    open_image,
)
from lasgd.lab.recipe.data.preprocessing import Preprocessing, used_bit_depth
from lasgd.lab.recipe.data.splits import find_splits

MAX_NATIVE_SIZE = 96  # equally sized square images up to this side length are not resized
DEFAULT_IMAGE_SIZE = 224
SHORT_RUN_EPOCHS = 30  # shorter runs use larger random crops
NUM_PROBED_FILES = 64  # files that are read to decide size, channels and bit depth
GRAY_MODES = {"1", "L", "LA", "I", "I;16", "I;16B"}  # Pillow's names

VALIDATION_KEY = "the validation images"
"""The key of the validation split in a fingerprint, and in the settings of run.json."""

HELD_OUT_SHARE = 0.2
"""The fraction of each class that is held out for validation, if there is no validation split."""
MAX_HELD_OUT = 10_000
"""The approximate limit on held-out images. Large datasets hold out a smaller fraction."""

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

    @property
    def normalization(self) -> Preprocessing:
        """The preprocessing whose `normalize` matches the pixel range of `train` and `val`."""
        return DIGIT_ARRAYS if isinstance(self.val, ImageArrays) else self.preprocessing

    def fingerprint(self) -> dict[str, str]:
        """Returns values that differ if two hosts do not have the same images.

        The values cover the names of all files and the contents of a few files.
        """
        values = {}
        for key, images in (("the training images", self.train), (VALIDATION_KEY, self.val)):
            digest = hashlib.blake2b(ascii(self.classes).encode(), digest_size=8)
            if isinstance(images, ImageFileDataset):
                digest.update(images.files.names.tobytes())
                for path in images.files.evenly_spaced(NUM_PROBED_FILES):
                    with suppress(OSError):
                        digest.update(path.read_bytes())
            values[key] = f"{len(images):,} with the digest {digest.hexdigest()}"
        return values

    def for_run(self, epochs: float) -> ImageSplits:
        """Returns the dataset with the augmentation that suits a run of `epochs`.

        Short runs use larger random crops, because small crops pay off only in long runs. Source:
        https://openreview.net/forum?id=tWVMmMohE4.
        """
        if self.augmentation.kind != "crop" or epochs >= SHORT_RUN_EPOCHS:
            return self
        return replace(self, augmentation=replace(self.augmentation, kind="large crop"))

    def describe(self) -> str:
        """Returns a description of the classes, the splits and the augmentation for the user."""
        validation = "held out for validation" if self.is_val_held_out else "for validation"
        lines = [
            f"data: {len(self.classes):,} classes, {format_count(len(self.train), 'image')} for "
            f"training and {len(self.val):,} {validation}"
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
        return "\n".join([*lines, f"augmentation: {self.augmentation}"])


def open_data(
    name_or_path: str,
    image_size: int | None = None,
    augmentation: Literal["auto", "shift", "crop", "none"] = "auto",
    *,
    mirror: bool = False,
    needs_rgb: bool = False,
    rounds_crop_down: bool = False,
    pretrained: Preprocessing | None = None,
) -> ImageSplits:
    """Opens `digits`, or a folder or tar archive with a layout that `find_splits` accepts.

    By default, square images of one size up to 96 pixels keep their size and are augmented with
    random shifts. Other images get random crops resized to 224 pixels. A `pretrained` model gets
    random crops and its own preprocessing. With `mirror`, shifts and crops are followed by random
    horizontal flips. Raises DataError if the dataset is missing or has another layout.
    """
    if name_or_path == "digits":
        if needs_rgb or augmentation == "crop" or image_size not in (None, DIGITS.size):
            raise DataError(
                "the digits have 8x8 gray pixels. A timm, torchvision or Hugging Face model, "
                "--image-size and --augmentation crop need pictures; give them with --data DIR."
            )
        return _open_digits(is_shifted=augmentation != "none")

    train_folder, val_folder = find_splits(_dataset_folder(name_or_path))
    classes = tuple(list_folders(train_folder))
    train = ImageFiles.find(train_folder, classes)
    empty = [classes[label] for label in np.setdiff1d(range(len(classes)), train.labels)]
    if empty:
        raise DataError(f"{train_folder}: the classes {format_names(empty)} have no images.")
    if len(classes) < 2:
        raise DataError(f"{train_folder}: expected two or more classes, but found one.")
    if val_folder is None:
        train, val = _split_files(train)
    else:
        val = ImageFiles.find(val_folder, classes)

    native_size, is_gray, bit_depth = _probe(train)
    _probe(val)  # fails before training if no validation image can be read
    if native_size is not None and native_size > MAX_NATIVE_SIZE and native_size != image_size:
        native_size = None  # these images are resized, like images of different sizes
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
        classes,
        train=ImageFileDataset(train, preprocessing, keeps_whole=crops),
        val=ImageFileDataset(val, preprocessing),
        augmentation=Augmentation(augmentation, mirrors=mirror and augmentation != "none"),
        preprocessing=preprocessing,
        is_val_held_out=val_folder is None,
    )


def open_validation(
    name_or_path: str,
    classes: tuple[str, ...],
    preprocessing: Preprocessing,
    *,
    was_trained_on: bool = False,
) -> ImageSplits:
    """Opens the validation images of a dataset, for a model that knows `classes`.

    If the dataset has no validation split, all its images are used, or only the held-out images if
    the model `was_trained_on` this dataset. Classes are matched by name, and some may be absent.
    Raises DataError.
    """
    if name_or_path == "digits":
        if preprocessing != DIGITS:
            raise DataError(
                "the model was not trained on the digits. Give a folder of images with --data."
            )
        return _open_digits(is_shifted=False)

    train_folder, val_folder = find_splits(_dataset_folder(name_or_path), classes)
    files = ImageFiles.find(val_folder or train_folder, classes)
    is_held_out = was_trained_on and val_folder is None
    if is_held_out:
        _, files = _split_files(files)
    images = ImageFileDataset(files, preprocessing)
    return ImageSplits(classes, images, images, Augmentation("none"), preprocessing, is_held_out)


def hold_out(labels: np.ndarray) -> np.ndarray:
    """Returns a mask of the images to use for validation, with the same share of each class.

    The mask is the same on every machine and for every seed. A class with a single image keeps it
    for training. Every other class has images in both splits.
    """
    share = min(HELD_OUT_SHARE, MAX_HELD_OUT / len(labels))
    is_held_out = np.zeros(len(labels), bool)
    for label in np.unique(labels).tolist():
        members = np.flatnonzero(labels == label)
        if len(members) > 1:
            order = augment.permutation(len(members), augment.SPLIT, label)
            count = max(1, round(share * len(members)))
            is_held_out[members[order[:count]]] = True
    return is_held_out


def _split_files(files: ImageFiles) -> tuple[ImageFiles, ImageFiles]:
    """Returns the training files and the files that are held out for validation."""
    is_held_out = hold_out(files.labels)
    if not is_held_out.any():
        raise DataError(f"{files.root}: no class has two images, so none is left for validation.")
    return files.subset(~is_held_out), files.subset(is_held_out)


def _dataset_folder(name: str) -> Path:
    path = Path(os.path.expanduser(name))
    if path.is_file():
        return archive.unpack_cached(path)
    if not path.is_dir():
        raise DataError(
            f"the dataset {name!r} does not exist. Expected digits, a folder or a tar archive."
        )
    return path


def _open_digits(is_shifted: bool) -> ImageSplits:
    flat, labels = _load_digits()  # (1797, 64) floats 0 to 16, (1797,)
    pixels = flat.astype(np.uint8).reshape(-1, 8, 8, 1)
    held_out = hold_out(labels)
    return ImageSplits(
        classes=tuple(str(label) for label in range(10)),
        train=ImageArrays(pixels[~held_out], labels[~held_out]),
        val=ImageArrays(pixels[held_out], labels[held_out]),
        # Digits are never mirrored, because they are not symmetric.
        augmentation=Augmentation("shift" if is_shifted else "none"),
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

    The side length is None unless all images are squares of one size. The second value tells
    whether all images are grayscale. The bit depth is the most bits that any 16-bit image uses.
    """
    sizes = set()
    modes = set()
    depths = set()
    failures = []
    for path in files.evenly_spaced(NUM_PROBED_FILES):
        try:
            with open_image(path) as image:
                sizes.add(image.size)
                modes.add(image.mode)
                if image.mode.startswith("I"):
                    depths.add(used_bit_depth(np.asarray(image)))
        except DataError as error:
            failures.append(str(error))
    if not sizes:
        raise DataError(f"none of the images tried can be read: {format_names(failures, 3)}.")

    width, height = min(sizes)
    side = width if len(sizes) == 1 and width == height else None
    return side, modes <= GRAY_MODES, max(depths, default=16)
