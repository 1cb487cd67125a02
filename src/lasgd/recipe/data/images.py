"""Lists the image files of a data set and decodes them one by one.

The list is shared with every worker process. So it holds the names as one string of bytes with an array of offsets: a
million Python strings would be copied into each worker, page by page, as their reference counts change.
"""

from __future__ import annotations

import io
import os
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import numpy as np

from lasgd.errors import DataError

if TYPE_CHECKING:
    from PIL import Image

EXTENSIONS = (b".jpg", b".jpeg", b".png", b".bmp", b".webp", b".ppm", b".pgm", b".tif", b".tiff")

MAX_PIXELS = 90 * 10**6
"""Of an image as it is decoded: they take up to 12 bytes each meanwhile. JPEG files may have more, because they are
decoded at a smaller size."""
MAX_BYTES = 2**30  # of a file, which is read as a whole

Label = int
Pixels = np.ndarray  # (H, W, C) uint8


@dataclass(frozen=True, eq=False)
class ArrayImages:
    """Images held in memory."""

    pixels: np.ndarray  # (N, H, W, C) uint8
    labels: np.ndarray  # (N,)

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, index: int) -> tuple[Pixels, Label]:
        return self.pixels[index], int(self.labels[index])


@dataclass(frozen=True)
class Fit:
    """How images are cropped and scaled when they are decoded."""

    shape: Literal["square", "whole", "centre"]
    """`square`: the middle square, scaled to `size` pixels a side. `whole`: the image in its own shape, with at least
    twice `size` pixels a side if the file has them. `centre`: the shorter side is scaled to 256/224 of `size`, and the
    middle `size` pixels are kept."""
    size: int
    mode: Literal["L", "RGB"]

    def pixels(self, file: bytes) -> Pixels:
        """Decodes an image file. Raises what Pillow raises."""
        found = self._jpeg_pixels(file)
        if found is None:
            with opened(file) as image:
                found = np.array(self._fitted(image))
        return found if found.ndim == 3 else found[:, :, None]

    def _jpeg_pixels(self, file: bytes) -> Pixels | None:
        """Decodes a JPEG file that needs no scaling afterwards: simplejpeg gives the same pixels as Pillow, sooner.

        Returns None for all other files. Damaged ones are among them, so that Pillow alone decides what can be read.
        """
        import simplejpeg

        if self.shape == "centre" or not simplejpeg.is_jpeg(file):
            return None
        target, in_file = {"L": ("GRAY", ("Gray",)), "RGB": ("RGB", ("RGB", "YCbCr"))}[self.mode]
        least = self.size if self.shape == "square" else 2 * self.size
        try:
            height, width, colours, _ = simplejpeg.decode_jpeg_header(file)
            fits = self.shape == "whole" or (height == width and width in [self.size * n for n in (1, 2, 4, 8)])
            if colours not in in_file or not fits:
                return None
            return simplejpeg.decode_jpeg(file, target, min_height=least, min_width=least, min_factor=2)
        except ValueError:
            return None

    def _fitted(self, image: Image.Image) -> Image.Image:
        from PIL import Image

        short = {"square": self.size, "whole": 2 * self.size, "centre": round(self.size * 256 / 224)}[self.shape]
        if min(image.size) > short:
            image.draft(self.mode, (short, short))  # lets the JPEG decoder decode at a smaller size, which is quicker
        if image.width * image.height > MAX_PIXELS:
            raise DataError(
                f"has {image.width:,} x {image.height:,} pixels. Scale it down: at most {MAX_PIXELS / 1e6:g} million "
                "are decoded"
            )
        image = _with_mode(image, self.mode)
        if self.shape == "whole" and min(image.size) >= 2 * short:
            image = image.reduce(min(image.size) // short)  # as the JPEG decoder does: else a batch takes gigabytes
        if self.shape == "whole" or (self.shape == "square" and image.size == (self.size, self.size)):
            return image
        # Cropping before scaling gives the same pixels, and keeps an image of 20,000 by 2 small.
        width, height = image.size
        side = min(width, height) * self.size / short
        left, top = (width - side) / 2, (height - side) / 2
        box = (left, top, left + side, top + side)
        return image.resize((self.size, self.size), Image.Resampling.BILINEAR, box=box)


@contextmanager
def opened(file: bytes) -> Iterator[Image.Image]:
    """Opens an image file with Pillow, which reads only its header at first."""
    from PIL import Image

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", Image.DecompressionBombWarning)  # `Fit` has a limit of its own
        image = Image.open(io.BytesIO(file))
    with image:
        yield image


def _with_mode(image: Image.Image, mode: str) -> Image.Image:
    from PIL import Image

    image.load()
    if image.mode.startswith("I"):  # 16 bits a pixel: `convert` would clip instead of scaling
        image = Image.fromarray((np.asarray(image) >> 8).clip(0, 255).astype(np.uint8))
    return image if image.mode == mode else image.convert(mode)


class ImageFiles:
    """The image files of one split, sorted by class and then by name, in byte order, wherever they lie."""

    def __init__(self, split: str, labels: np.ndarray, names: bytes, name_lengths: np.ndarray) -> None:
        """`labels` (N,) and `name_lengths` (N,) are in the order of the files; `names` holds one behind the other."""
        self.split = split
        """`train` or `val`."""
        self.labels = labels
        self.ignored_files = 0
        self._names = names
        self._offsets = np.concatenate([np.zeros(1, np.int64), np.cumsum(name_lengths)])  # (N + 1,)

    def __len__(self) -> int:
        return len(self.labels)

    def read(self, index: int, most: int | None = None) -> bytes:
        """The bytes of one file, or its first `most`."""
        raise NotImplementedError

    def size(self, index: int) -> int:
        """The bytes of one file."""
        raise NotImplementedError

    def name(self, index: int) -> str:
        """The name of one file for messages."""
        raise NotImplementedError

    def names(self, label: int) -> bytes:
        """The names of all files of a class, one behind the other, and then their lengths."""
        begin, end = np.searchsorted(self.labels, [label, label + 1])
        offsets = self._offsets[begin : end + 1]
        return self._names[offsets[0] : offsets[-1]] + np.diff(offsets).astype("<i8").tobytes()

    def _name(self, index: int) -> bytes:
        return self._names[self._offsets[index] : self._offsets[index + 1]]

    @contextmanager
    def reading(self, index: int) -> Iterator[bytes]:
        """Gives the bytes of one file. Every error within the block becomes a DataError that names the file."""
        try:
            if self.size(index) > MAX_BYTES:
                raise DataError(f"is larger than {MAX_BYTES // 2**30} GiB, which no image should be")
            yield self.read(index)
        except Exception as error:  # decoders raise errors of many types for damaged files
            raise DataError(f"{self.name(index)}: {_reason(error)}") from error


class Listing(ImageFiles):
    """The image files in the class folders of train/ or val/."""

    def __init__(self, split: Path, classes: Sequence[str]) -> None:
        """Lists the files without reading them. Raises DataError for a class without images."""
        self._parent = os.fsencode(split.parent)
        self._folders = [os.fsencode(split / name) for name in classes]
        names: list[bytes] = []
        counts, lengths, ignored_files = [], [], 0
        for folder in self._folders:
            found, ignored = list_images(folder)
            if not found:
                raise DataError(
                    f"{os.fsdecode(folder)}: this class is empty. Expected at least one file ending in "
                    f"{', '.join(os.fsdecode(extension) for extension in EXTENSIONS)}."
                )
            ignored_files += ignored
            counts.append(len(found))
            lengths.append(np.array([len(name) for name in found], np.int64))
            names.append(b"".join(found))
        labels = np.repeat(np.arange(len(counts), dtype=np.int32), counts)
        super().__init__(split.name, labels, b"".join(names), np.concatenate(lengths))
        self.ignored_files = ignored_files

    def path(self, index: int) -> bytes:
        """The path of one file, in the bytes of the operating system."""
        return os.path.join(self._folders[self.labels[index]], self._name(index))

    def read(self, index: int, most: int | None = None) -> bytes:
        """The bytes of one file, or its first `most`."""
        with open(self.path(index), "rb", buffering=0) as file:
            return file.read(-1 if most is None else most)

    def size(self, index: int) -> int:
        """The bytes of one file."""
        return os.stat(self.path(index)).st_size

    def name(self, index: int) -> str:
        """The name of one file for messages: train/<class>/<file>."""
        return os.path.relpath(self.path(index), self._parent).decode(errors="backslashreplace")


@dataclass(frozen=True, eq=False)
class FileImages:
    """The images in files, decoded, cropped and scaled one by one."""

    files: ImageFiles
    fit: Fit

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[Pixels, Label]:
        """Decodes one image. Raises DataError, naming the file, where it cannot be read."""
        with self.files.reading(index) as file:
            return self.fit.pixels(file), int(self.files.labels[index])


Images = ArrayImages | FileImages


def _reason(error: Exception) -> str:
    from PIL import UnidentifiedImageError

    if isinstance(error, UnidentifiedImageError):  # its own message shows a memory address
        return "is not an image that Pillow can read"
    if isinstance(error, OSError) and error.errno is not None:
        return os.strerror(error.errno)
    return str(error) or type(error).__name__


def list_images(folder: bytes) -> tuple[list[bytes], int]:
    """The image files below a class folder, as sorted relative paths, and the number of other files.

    Hidden files and folders are left out, and symbolic links to folders are not followed.
    """
    found: list[bytes] = []
    ignored = 0
    pending = [b""]
    while pending:
        below = pending.pop()
        with os.scandir(os.path.join(folder, below)) as entries:
            for entry in entries:
                if entry.name.startswith(b"."):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    pending.append(os.path.join(below, entry.name))
                elif entry.name.lower().endswith(EXTENSIONS) and entry.is_file():
                    found.append(os.path.join(below, entry.name))
                else:
                    ignored += 1
    return sorted(found), ignored


def list_classes(split: Path) -> list[str]:
    """The names of the class folders in train/ or val/, in byte order. Raises DataError where there is none."""
    with os.scandir(split) as entries:
        found = [(entry.name, entry.is_dir()) for entry in entries if not entry.name.startswith(".")]
    names = [name for name, is_folder in found if is_folder]
    if not names:
        hint = ""
        if any(name.startswith("ILSVRC2012_val_") for name, _ in found):
            hint = " ImageNet's validation images come unsorted; docs/how-to/imagenet.md has the lines that sort them."
        raise DataError(f"{split}: holds no class folders. Expected {split.name}/<class>/<image files>.{hint}")
    return sorted(names, key=os.fsencode)


def find_layout(folder: Path) -> Path:
    """The folder that holds train/ and val/: `folder` itself or the only folder in it that does.

    Raises DataError, which names what was found instead.
    """
    if _has_splits(folder):
        return folder
    inside = sorted(child.name for child in folder.iterdir() if not child.name.startswith("."))
    candidates = [name for name in inside if _has_splits(folder / name)]
    if len(candidates) == 1:
        return folder / candidates[0]
    raise DataError(
        f"{folder}: expected train/<class>/<images> and val/<class>/<images>, here or in one folder below; "
        f"found {some(inside)}" + (f", of which {some(candidates)} hold both." if candidates else ".")
    )


def _has_splits(folder: Path) -> bool:
    return (folder / "train").is_dir() and (folder / "val").is_dir()


def some(names: Iterable[str], limit: int = 10) -> str:
    """The first `limit` names, quoted, and the number of others."""
    names = list(names)
    shown = ", ".join(repr(name) for name in names[:limit])
    return (shown + (f" and {len(names) - limit} more" if len(names) > limit else "")) or "nothing"
