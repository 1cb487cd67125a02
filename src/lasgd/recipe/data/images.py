"""Lists the image files of a dataset and decodes them.

File names are stored as one bytes object with an array of offsets. A million Python strings would
gradually be copied into every forked worker, because updating their reference counts defeats
copy-on-write.
"""

from __future__ import annotations

import functools
import io
import os
import posixpath
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import simplejpeg
from PIL import Image, UnidentifiedImageError

from lasgd.library.common.errors import DataError
from lasgd.recipe.data.preprocessing import Preprocessing

EXTENSIONS = tuple(b".jpg .jpeg .jfif .png .bmp .gif .webp .avif .ppm .pgm .tif .tiff".split())
LISTED_EXTENSIONS = (*EXTENSIONS, b".heic", b".heif", b".jxl", b".jp2")
"""Photos in these unsupported formats are listed too, so that they are reported as unreadable
instead of ignored."""

MAX_BYTES = 2**30  # per file, because files are read whole

Label = int
Pixels = np.ndarray  # (H, W, C) uint8


@dataclass(frozen=True, eq=False)
class InMemoryImageDataset:
    """A dataset of (pixels, label) pairs held in NumPy arrays."""

    pixels: np.ndarray  # (N, H, W, C) uint8
    labels: np.ndarray  # (N,)

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, index: int) -> tuple[Pixels, Label]:
        return self.pixels[index], int(self.labels[index])


@dataclass(frozen=True)
class ImageDecoder:
    """Decodes image files into uint8 arrays, which `preprocessing` has resized and cropped."""

    preprocessing: Preprocessing
    keeps_whole: bool = False
    """If True, images are only downscaled to no less than twice the input size, so that random
    crops can follow."""

    def decode(self, file: bytes) -> Pixels:
        """Decodes the contents of an image file into a uint8 array (H, W, C).

        Propagates Pillow's errors.
        """
        array = self._decode_jpeg(file)
        if array is not None:
            return array
        preprocessing = self.preprocessing
        min_side = 2 * self.preprocessing.size
        with open_image(file) as image:
            if not self.keeps_whole:
                center = preprocessing.crop(preprocessing.load(image))
                return np.atleast_3d(np.array(center))
            # Decoding a JPEG at a smaller size is faster.
            image.draft(preprocessing.mode, (min_side, min_side))
            whole = preprocessing.load(image)
            factor = max(1, min(whole.size) // min_side)
            return np.atleast_3d(np.array(whole.reduce(factor)))

    def _decode_jpeg(self, file: bytes) -> Pixels | None:
        """Decodes a JPEG file that needs no resizing with simplejpeg.

        That is faster than Pillow and bit-identical. Returns None for all other files, including
        damaged ones, so that only Pillow determines what is readable.
        """
        if not simplejpeg.is_jpeg(file):
            return None
        size = self.preprocessing.size
        mode = self.preprocessing.mode
        target, supported = {"L": ("GRAY", ("Gray",)), "RGB": ("RGB", ("RGB", "YCbCr"))}[mode]
        try:
            height, width, colorspace, _ = simplejpeg.decode_jpeg_header(file)
            fits = self.keeps_whole or height == width == size == self.preprocessing.resize
            may_be_rotated = b"Exif\0\0" in file or b"tiff:Orientation" in file
            if colorspace not in supported or not fits or may_be_rotated:
                return None
            return simplejpeg.decode_jpeg(
                file, target, min_height=2 * size, min_width=2 * size, min_factor=2
            )
        except ValueError:
            return None


@contextmanager
def open_image(file: bytes | Path) -> Iterator[Image.Image]:
    """Opens an image file, or its contents, with Pillow, without decoding the pixels yet."""
    source = io.BytesIO(file) if isinstance(file, bytes) else file
    with warnings.catch_warnings():
        # `Preprocessing` has a size limit of its own.
        warnings.simplefilter("ignore", Image.DecompressionBombWarning)
        warnings.simplefilter("ignore", UserWarning)  # about damaged metadata
        image = Image.open(source, formats=_formats())
    with image:
        yield image


@functools.cache
def _formats() -> list[str]:
    """Returns Pillow's formats for EXTENSIONS.

    Others are refused, because for EPS it would start Ghostscript.
    """
    formats = Image.registered_extensions()
    return sorted({name for suffix, name in formats.items() if suffix.encode() in EXTENSIONS})


class ImageFiles:
    """Base class for the image files of one dataset split, sorted by class and then by name."""

    def __init__(
        self, split: str, labels: np.ndarray, names: bytes, name_lengths: np.ndarray
    ) -> None:
        """`labels` and `name_lengths` have one entry per file, and `names` joins all names."""
        self.split = split  # "train" or "val"
        self.labels = labels
        self._names = names
        self._offsets = np.concatenate([np.zeros(1, np.int64), np.cumsum(name_lengths)])  # (N + 1,)

    def __len__(self) -> int:
        return len(self.labels)

    def read(self, index: int, max_bytes: int | None = None) -> bytes:
        """Returns the contents of image file `index`, truncated to `max_bytes` if that is given."""
        raise NotImplementedError

    def size(self, index: int) -> int:
        """Returns the size of image file `index` in bytes."""
        raise NotImplementedError

    def name(self, index: int) -> str:
        """Returns the name of image file `index` for use in messages."""
        raise NotImplementedError

    def names(self, label: int) -> bytes:
        """Returns the joined file names of one class and their lengths, as input for a checksum."""
        begin, end = np.searchsorted(self.labels, [label, label + 1])
        offsets = self._offsets[begin : end + 1]
        return self._names[offsets[0] : offsets[-1]] + np.diff(offsets).astype("<i8").tobytes()

    def evenly_spaced(self, max_count: int) -> list[int]:
        """Returns the indices of up to `max_count` files, from the first to the last."""
        positions = np.linspace(0, len(self) - 1, max_count)
        return np.unique(positions.round().astype(int)).tolist()

    def _name(self, index: int) -> bytes:
        return self._names[self._offsets[index] : self._offsets[index + 1]]

    @contextmanager
    def open_file(self, index: int) -> Iterator[bytes]:
        """Yields the contents of image file `index`.

        Any error in the block becomes a DataError naming the file.
        """
        try:
            if self.size(index) > MAX_BYTES:
                raise DataError(
                    f"is larger than {MAX_BYTES // 2**30} GiB, which no image should be"
                )
            yield self.read(index)
        except Exception as error:  # decoders raise errors of many types for damaged files
            raise DataError(f"{self.name(index)}: {describe_error(error)}") from error


class ImageFileSubset(ImageFiles):
    """Some of the image files of another split."""

    def __init__(self, split: str, files: ImageFiles, is_included: np.ndarray) -> None:
        """`is_included` has one boolean for each of `files`."""
        self._files = files
        self._indices = np.flatnonzero(is_included)
        lengths = np.diff(files._offsets)
        is_byte_included = np.repeat(is_included, lengths)
        names = np.frombuffer(files._names, np.uint8)[is_byte_included]
        super().__init__(split, files.labels[is_included], names.tobytes(), lengths[is_included])

    def read(self, index: int, max_bytes: int | None = None) -> bytes:
        """Returns the contents of image file `index`, truncated to `max_bytes` if that is given."""
        return self._files.read(self._indices[index], max_bytes)

    def size(self, index: int) -> int:
        """Returns the size of image file `index` in bytes."""
        return self._files.size(self._indices[index])

    def name(self, index: int) -> str:
        """Returns the name of image file `index` in the split that it was taken from."""
        return self._files.name(self._indices[index])


class FolderImageFiles(ImageFiles):
    """The image files in the class folders of train/ or val/."""

    def __init__(
        self, split: Path, classes: Sequence[str], *, needs_all_classes: bool = True
    ) -> None:
        """Lists the files without reading them.

        Raises DataError if there are none, or none of a needed class.
        """
        self._parent = os.fsencode(split.parent)
        self._folders = [os.fsencode(split / name) for name in classes]
        names: list[bytes] = []
        counts = []
        lengths = []
        endings = ", ".join(os.fsdecode(extension) for extension in EXTENSIONS)
        for folder in self._folders:
            files = []
            if needs_all_classes or os.path.isdir(folder):
                files = list_images(folder)
            if needs_all_classes and not files:
                raise DataError(
                    f"{os.fsdecode(folder)}: this class is empty. Expected at least one file "
                    f"ending in {endings}."
                )
            counts.append(len(files))
            lengths.append(np.array([len(name) for name in files], np.int64))
            names.append(b"".join(files))
        if not any(counts):
            raise DataError(
                f"{split}: all classes are empty. Expected at least one file ending in {endings}."
            )
        labels = np.repeat(np.arange(len(counts), dtype=np.int32), counts)
        super().__init__(split.name, labels, b"".join(names), np.concatenate(lengths))

    def path(self, index: int) -> bytes:
        """Returns the file system path of image file `index`, as bytes."""
        return os.path.join(self._folders[self.labels[index]], self._name(index))

    def read(self, index: int, max_bytes: int | None = None) -> bytes:
        """Returns the contents of image file `index`, truncated to `max_bytes` if that is given."""
        with open(self.path(index), "rb", buffering=0) as file:
            if max_bytes is None:
                return file.read()
            return file.read(max_bytes)

    def size(self, index: int) -> int:
        """Returns the size of image file `index` in bytes."""
        return os.stat(self.path(index)).st_size

    def name(self, index: int) -> str:
        """Returns the display name of image file `index`, as train/<class>/<file>."""
        relative = os.path.relpath(self.path(index), self._parent)
        return relative.replace(os.sep.encode(), b"/").decode(errors="backslashreplace")


@dataclass(frozen=True, eq=False)
class ImageFileDataset:
    """A dataset of (pixels, label) pairs that decodes image files on access."""

    files: ImageFiles
    decoder: ImageDecoder
    model_labels: Mapping[int, int] | None = None
    """The model's label for each class of `files`, if they differ."""

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[Pixels, Label]:
        """Returns a decoded image and its label. Raises DataError if the file cannot be read."""
        with self.files.open_file(index) as file:
            label = int(self.files.labels[index])
            pixels = self.decoder.decode(file)
            if self.model_labels:
                label = self.model_labels[label]
            return pixels, label


Images = InMemoryImageDataset | ImageFileDataset


def describe_error(error: Exception) -> str:
    """Returns why an image file could not be decoded, as text to follow the file's name."""
    if isinstance(error, UnidentifiedImageError):  # its own message shows a memory address
        return "is not an image in a supported format, such as JPEG or PNG"
    if isinstance(error, OSError) and error.errno is not None:
        return os.strerror(error.errno)
    return str(error) or type(error).__name__


def list_images(folder: bytes) -> list[bytes]:
    """Returns the sorted relative paths of the images under a folder.

    Hidden files and folders are skipped. Symbolic links are followed, unless they lead back to an
    enclosing folder. The separator is a slash, so that the list is equal on all systems.
    """
    paths: list[bytes] = []
    # Each entry is a relative path to scan, and the resolved paths of the folders that lead to it.
    pending: list[tuple[bytes, list[bytes]]] = [(b"", [])]
    while pending:
        subfolder, enclosing = pending.pop()
        # With the trailing separator, a prefix of the path is always an enclosing folder.
        resolved = os.path.join(os.path.realpath(os.path.join(folder, subfolder)), b"")
        if any(other.startswith(resolved) for other in enclosing):
            continue
        with os.scandir(os.path.join(folder, subfolder)) as entries:
            for entry in entries:
                if entry.name.startswith(b"."):
                    continue
                if entry.is_dir():
                    pending.append((posixpath.join(subfolder, entry.name), [*enclosing, resolved]))
                elif entry.name.lower().endswith(LISTED_EXTENSIONS) and entry.is_file():
                    paths.append(posixpath.join(subfolder, entry.name))
    return sorted(paths)


def is_hidden(name: str) -> bool:
    """Returns whether a name is hidden, or that of the metadata in a ZIP file from macOS."""
    return name.startswith(".") or name == "__MACOSX"


def list_classes(split: Path) -> list[str]:
    """Returns the sorted names of the class folders in train/ or val/.

    Raises DataError if there are none.
    """
    with os.scandir(split) as entries:
        children = [(entry.name, entry.is_dir()) for entry in entries if not is_hidden(entry.name)]
    names = [name for name, is_folder in children if is_folder]
    if not names:
        hint = ""
        if any(name.startswith("ILSVRC2012_val_") for name, _ in children):
            hint = (
                " ImageNet's validation images come unsorted; docs/how-to/image-classifier.md "
                "shows how to sort them."
            )
        raise DataError(
            f"{split}: contains no class folders. Expected {split.name}/<class>/<image "
            f"files>.{hint}"
        )
    return sorted(names, key=os.fsencode)


def format_names(names: Iterable[str], limit: int = 10) -> str:
    """Formats the first `limit` names for a message, as in `'a', 'b' and 3 more`."""
    names = list(names)
    text = ", ".join(repr(name) for name in names[:limit])
    if len(names) > limit:
        text += f" and {len(names) - limit} more"
    return text or "nothing"
