"""Lists the image files of a dataset and decodes them."""

from __future__ import annotations

import functools
import os
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

import numpy as np
from PIL import Image, UnidentifiedImageError

from lasgd import DataError
from lasgd.lab.recipe.data.preprocessing import Preprocessing

EXTENSIONS = (
    ".jpg",
    ".jpeg",
    ".png",
    ".bmp",
    ".gif",
    ".webp",
    ".avif",
    ".ppm",
    ".pgm",
    ".tif",
    ".tiff",
    ".jfif",
)

LISTED_EXTENSIONS = (*EXTENSIONS, ".heic", ".heif", ".jxl", ".jp2")
"""The extensions of the files that count as images. Some unsupported photo formats are included, so
that their files are reported as unreadable instead of ignored."""

SYSTEM_FOLDERS = frozenset(
    {
        "__macosx",
        "__pycache__",
        "lost+found",
        "$recycle.bin",  # Windows
        "system volume information",
        "@eadir",  # Synology
        "#recycle",
        "#snapshot",
        "@recycle",  # QNAP
        "@recently-snapshot",
    }
)
"""The lowercase names of the folders in which systems keep thumbnails, deleted files and the like.
They are listed in full, because a class may well be called "#" or "@"."""

Pixels = np.ndarray  # (H, W, C) uint8


@dataclass(frozen=True, eq=False)
class ImageArrays:
    """A dataset of (pixels, label) pairs in memory."""

    pixels: np.ndarray  # (N, H, W, C) uint8
    labels: np.ndarray  # (N,)

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, index: int) -> tuple[Pixels, int]:
        return self.pixels[index], int(self.labels[index])


@dataclass(frozen=True, eq=False)
class ImageFiles:
    """The image files in the class folders of one split, sorted by class and then by name."""

    root: Path

    names: np.ndarray
    """The paths below `root`, as bytes. A million Python strings would gradually be copied into
    every forked worker, because updating their reference counts defeats copy-on-write."""

    labels: np.ndarray

    @classmethod
    def find(cls, root: Path, classes: Sequence[str]) -> Self:
        """Lists the files without reading them. A label is an index into `classes`.

        Raises DataError if there are no images, or if a folder is not one of the classes.
        """
        present = list_folders(root)
        unknown = sorted(set(present) - set(classes))
        if unknown:
            raise DataError(
                f"{root}: the model is not trained on the classes {format_names(unknown)}. "
                f"Expected some or all of {format_names(classes)}."
            )
        names = []
        labels = []
        for name in present:
            paths = list_images(root / name)
            names += [os.fsencode(f"{name}/{path}") for path in paths]
            labels += [classes.index(name)] * len(paths)
        if not names:
            raise DataError(
                f"{root}: found no images. Expected <class>/<file>, with one of the endings "
                f"{', '.join(EXTENSIONS)}. See docs/how-to/image-classifier.md."
            )
        return cls(root, np.array(names), np.array(labels))

    def __len__(self) -> int:
        return len(self.labels)

    def path(self, index: int) -> Path:
        """Returns the path of one file."""
        return self.root / os.fsdecode(self.names[index])

    def subset(self, is_included: np.ndarray) -> Self:
        """Returns the files for which a boolean mask is true."""
        return replace(self, names=self.names[is_included], labels=self.labels[is_included])

    def evenly_spaced(self, max_count: int) -> list[Path]:
        """Returns the paths of up to `max_count` files, from the first to the last."""
        positions = np.linspace(0, len(self) - 1, max_count).round().astype(int)
        return [self.path(index) for index in np.unique(positions)]


@dataclass(frozen=True, eq=False)
class ImageFileDataset:
    """A dataset of (pixels, label) pairs that decodes image files on access."""

    files: ImageFiles
    preprocessing: Preprocessing

    keeps_whole: bool = False
    """If True, images are not cropped, and only downscaled to no less than twice the input size, so
    that random crops can follow."""

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[Pixels, int]:
        """Returns a decoded image and its label. Raises DataError if the file cannot be read."""
        preprocessing = self.preprocessing
        with open_image(self.files.path(index)) as file:
            if self.keeps_whole:
                min_side = 2 * preprocessing.size
                # Decoding a JPEG at a smaller size is faster.
                file.draft(preprocessing.mode, (min_side, min_side))
                image = preprocessing.load(file)
                image = image.reduce(max(1, min(image.size) // min_side))
            else:
                image = preprocessing.crop(preprocessing.load(file))
        return np.atleast_3d(np.array(image)), int(self.files.labels[index])


Images = ImageArrays | ImageFileDataset


@contextmanager
def open_image(path: Path) -> Iterator[Image.Image]:
    """Opens an image file without decoding it. Any error in the block becomes a DataError."""
    try:
        # Pillow warns of damaged metadata, and would do so again in every epoch.
        with warnings.catch_warnings(action="ignore"):
            image = Image.open(path, formats=_formats())
        with image:
            yield image
    except UnidentifiedImageError as error:
        raise DataError(f"{path}: is not an image in a supported format") from error
    except Exception as error:  # decoders raise errors of many types for damaged files
        raise DataError(f"{path}: {error}") from error


@functools.cache
def _formats() -> list[str]:
    """Returns the names of Pillow's formats for EXTENSIONS.

    Other formats are excluded, because Pillow starts an external program for some, such as EPS.
    """
    formats = Image.registered_extensions()
    return sorted({name for suffix, name in formats.items() if suffix in EXTENSIONS})


def list_images(folder: Path) -> list[str]:
    """Returns the sorted relative paths of the visible images under a folder.

    The separator is a slash, so that the list is equal on all systems.
    """
    paths = []
    for name in os.listdir(folder):
        if _is_hidden(name):
            continue
        if name.lower().endswith(LISTED_EXTENSIONS):
            paths.append(name)
        elif (folder / name).is_dir() and not _is_loop(folder / name):
            paths += [f"{name}/{path}" for path in list_images(folder / name)]
    return sorted(paths)


def _is_hidden(name: str) -> bool:
    return name.startswith(".") or name.lower() in SYSTEM_FOLDERS


def _is_loop(folder: Path) -> bool:
    """Returns whether `folder` is a symbolic link to one of the folders that lead to it."""
    return folder.resolve() in map(Path.resolve, folder.parents)


def has_images(folder: Path) -> bool:
    """Returns whether there are visible images directly in a folder."""
    visible = (name.lower() for name in os.listdir(folder) if not _is_hidden(name))
    return any(name.endswith(LISTED_EXTENSIONS) for name in visible)


def list_folders(folder: Path) -> list[str]:
    """Returns the sorted names of the subfolders, except for hidden and system folders."""
    with os.scandir(folder) as entries:
        names = [entry.name for entry in entries if entry.is_dir()]
    return sorted(name for name in names if not _is_hidden(name))


def format_names(names: Iterable[str], limit: int = 10) -> str:
    """Formats the first `limit` names for a message, as in `'a', 'b' and 3 more`."""
    names = list(names)
    text = ", ".join(repr(name) for name in names[:limit])
    if len(names) > limit:
        text += f" and {len(names) - limit} more"
    return text or "nothing"
