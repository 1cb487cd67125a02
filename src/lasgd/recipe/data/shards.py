"""Images in shards: tar files as WebDataset packs them, where KEY.jpg is an image and KEY.cls the number of its class.

They are not unpacked. An index says where each image lies, so that images come in the same order, and with the same
right to go on from any position, as those in class folders. Making it takes a pass over the shards' headers, so it is
kept in the cache folder. The library WebDataset itself reads shards from their beginning to their end, and can do
neither.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import tarfile
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from lasgd.errors import DataError, LasgdError
from lasgd.recipe.data.archive import StrictTarInfo
from lasgd.recipe.data.images import EXTENSIONS, ImageFiles, some
from lasgd.run_folder.files import atomic_write

SPLITS = ("train", "val")
INDEX = 2
"""The version of the index; another one is made anew."""
MAX_CLASSES = 100_000
"""The model has an output for every number up to the largest, so a number that names a thing in WordNet will not do."""


def find_shards(folder: Path) -> dict[str, list[Path]] | None:
    """The shards in `folder` or in a folder below it, by split: where a word in their path begins with train or val.

    None if there are class folders, or no tar files. Raises DataError if all are of one split.
    """
    if any(path.is_dir() for layout in ("train/*", "*/train/*") for path in folder.glob(layout)):
        return None
    found = sorted(path for path in (*folder.glob("*.tar"), *folder.glob("*/*.tar")) if path.name[0] != ".")
    if not found:
        return None
    names = [str(path.relative_to(folder)).lower() for path in found]
    splits = {
        split: [path for path, name in zip(found, names, strict=True) if re.search(rf"(?<![a-z]){split}", name)]
        for split in SPLITS
    }
    if lacking := [split for split, shards in splits.items() if not shards]:
        raise DataError(
            f"{folder}: expected shards with 'train' and others with 'val' as a word in their names; none has "
            f"{lacking[0]!r}. Found {some(names)}."
        )
    return splits


class Shards(ImageFiles):
    """The images in the shards of one split, sorted by class and then by name, in byte order."""

    def __init__(self, split: str, shards: Sequence[Path], cache: Path) -> None:
        """Reads the shards' headers, unless an index of them lies in `cache`. Raises DataError, naming the shard."""
        self._shards = [os.fsencode(path) for path in shards]
        states = [os.stat(path) for path in self._shards]
        identity = repr(
            [(path, s.st_size, s.st_mtime_ns) for path, s in zip(self._shards, states, strict=True)] + [INDEX]
        )
        kept = cache / f"{split}-{hashlib.sha256(identity.encode()).hexdigest()[:16]}.npz"
        arrays = _read(kept)
        if arrays is None:
            arrays = _indexed(shards)
            _keep(arrays, kept)
        super().__init__(split, arrays["labels"], arrays["names"].tobytes(), arrays["name_lengths"])
        self._places = arrays["places"]  # (N, 3): the shard, where the file begins in it, and its size

    def read(self, index: int, most: int | None = None) -> bytes:
        """The bytes of one file, or its first `most`."""
        shard, begin, size = self._places[index].tolist()
        with open(self._shards[shard], "rb", buffering=0) as file:
            data = os.pread(file.fileno(), size if most is None else min(size, most), begin)
        if most is None and len(data) < size:
            raise DataError("is cut off, because its shard ends too early")
        return data

    def size(self, index: int) -> int:
        """The bytes of one file."""
        return int(self._places[index, 2])

    def name(self, index: int) -> str:
        """The name of one file for messages: SHARD/FILE."""
        shard = os.path.basename(self._shards[self._places[index, 0]])
        return os.path.join(shard, self._name(index)).decode(errors="backslashreplace")


Index = dict[str, np.ndarray]


def _indexed(shards: Sequence[Path]) -> Index:
    rows = sorted(
        (label, name, number, begin, size)
        for number, path in enumerate(shards)
        for name, label, begin, size in _images_in(path)
    )
    if not rows:
        raise DataError(f"{shards[0].parent}: the shards hold no images.")
    labels, names, *places = zip(*rows, strict=True)
    return {
        "labels": np.array(labels, np.int32),
        "names": np.frombuffer(b"".join(names), np.uint8),
        "name_lengths": np.array([len(name) for name in names], np.int64),
        "places": np.array(places, np.int64).T.copy(),
    }


def _images_in(path: Path) -> Iterator[tuple[bytes, int, int, int]]:
    """Name, label, first byte and size of each image in one shard."""
    images: dict[str, tuple[bytes, int, int]] = {}
    labels: dict[str, int] = {}
    try:
        with open(path, "rb") as file, tarfile.open(fileobj=file, mode="r:", tarinfo=StrictTarInfo) as tar:
            while (member := tar.next()) is not None:
                tar.members.clear()  # type: ignore[attr-defined]  # else all of them stay in memory
                if not member.isreg():
                    continue
                folder, _, name = member.name.rpartition("/")
                key, _, suffix = name.partition(".")
                key = f"{folder}/{key}"
                if suffix == "cls":
                    labels[key] = _label(os.pread(file.fileno(), min(member.size, 32), member.offset_data), member.name)
                elif os.fsencode(f".{suffix.lower()}") in EXTENSIONS:  # and not KEY.mask.png beside KEY.jpg
                    images[key] = os.fsencode(member.name), member.offset_data, member.size
    except tarfile.TarError as error:
        raise DataError(
            f"{path}: cannot be read as a shard, which is a tar file without compression: {error}"
        ) from error
    except DataError as error:
        raise DataError(f"{path}: {error}") from error
    for key, (name, begin, size) in images.items():
        if key not in labels:
            raise DataError(f"{path}: {os.fsdecode(name)} has no label: there is no {key.strip('/')}.cls")
        yield name, labels[key], begin, size


def _label(text: bytes, name: str) -> int:
    if not text.strip().isdigit() or int(text) >= MAX_CLASSES:
        raise DataError(f"{name}: expected the number of a class, from 0 to {MAX_CLASSES - 1:,}, found {text[:20]!r}")
    return int(text)


def _read(kept: Path) -> Index | None:
    """The index that was kept; None if there is none, or if it is damaged."""
    try:
        with open(kept, "rb") as file, np.load(file) as arrays:
            return {name: arrays[name] for name in ("labels", "names", "name_lengths", "places")}
    except (OSError, ValueError, KeyError, EOFError, zipfile.BadZipFile):
        return None


def _keep(arrays: Index, kept: Path) -> None:
    """Writes the index, or leaves it if there is no room: then the next rank makes it again."""
    with contextlib.suppress(OSError, LasgdError):
        kept.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(kept) as path, open(path, "wb") as file:
            np.savez(file, allow_pickle=False, **arrays)
