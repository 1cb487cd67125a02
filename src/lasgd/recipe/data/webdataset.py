"""Random access to WebDataset shards: tar files with images KEY.jpg and class indices KEY.cls.

Shards are not unpacked. A cached index of file offsets gives the same sample order as class folders
do, and allows resuming from any position. The webdataset library reads shards sequentially and
supports neither.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import posixpath
import re
import tarfile
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from lasgd.library.common.errors import DataError, LasgdError
from lasgd.library.run_folder.file_utils import atomic_write
from lasgd.recipe.data.archive import StrictTarInfo
from lasgd.recipe.data.images import EXTENSIONS, LISTED_EXTENSIONS, ImageFiles, format_names

SPLITS = ("train", "val")
INDEX_VERSION = 3  # part of the cache key
MAX_LABEL_BYTES = 32
MAX_CLASSES = 100_000
"""Upper limit on class indices. The model has one output per index, so sparse IDs such as WordNet
offsets fail."""


def find_shards(folder: Path) -> dict[str, list[Path]] | None:
    """Returns the tar files in `folder` and its direct subfolders, grouped by split.

    The split is the word `train` or `val` in a file's path. Returns None if there are class folders
    or no tar files. Raises DataError if none is for training.
    """
    for pattern in ("train/*", "*/train/*"):
        if any(path.is_dir() for path in folder.glob(pattern)):
            return None
    tar_files = [*folder.glob("*.tar"), *folder.glob("*/*.tar")]
    visible = [path for path in tar_files if not path.name.startswith(".")]
    paths = sorted(visible, key=lambda path: path.parts)  # on Windows, paths ignore the case
    if not paths:
        return None

    names = [str(path.relative_to(folder)).lower() for path in paths]
    splits: dict[str, list[Path]] = {split: [] for split in SPLITS}
    for path, name in zip(paths, names, strict=True):
        for split in SPLITS:
            # The split must begin a word, so that "validation" matches and "festival" does not.
            if re.search(rf"(?<![a-z]){split}", name):
                splits[split].append(path)
    if not splits["train"]:
        raise DataError(
            f"{folder}: expected shards with 'train', and optionally others with 'val', as a word "
            f"in their names; none has 'train'. Found {format_names(names)}."
        )
    return splits


class WebDatasetFiles(ImageFiles):
    """The image files in the WebDataset shards of one split, sorted by class and then by name."""

    def __init__(self, split: str, shards: Sequence[Path], cache: Path) -> None:
        """Loads the index from `cache`, or builds it from the tar headers.

        Raises DataError for an invalid shard.
        """
        self._shards = [os.fsencode(path) for path in shards]
        index_path = cache / f"{split}-{_cache_key(self._shards)}.npz"
        arrays = _load_index(index_path)
        if arrays is None:
            arrays = _build_index(shards)
            _save_index(arrays, index_path)
        super().__init__(split, arrays["labels"], arrays["names"].tobytes(), arrays["name_lengths"])
        self._locations = arrays["locations"]  # (N, 3): shard number, byte offset and size

    def read(self, index: int, max_bytes: int | None = None) -> bytes:
        """Returns the contents of image file `index`, truncated to `max_bytes` if that is given."""
        shard, offset, size = self._locations[index].tolist()
        length = size if max_bytes is None else min(size, max_bytes)
        with open(self._shards[shard], "rb") as file:
            file.seek(offset)
            data = file.read(length)
        if max_bytes is None and len(data) < size:
            raise DataError("is truncated because its shard ends too early")
        return data

    def size(self, index: int) -> int:
        """Returns the size of image file `index` in bytes."""
        return int(self._locations[index, 2])

    def name(self, index: int) -> str:
        """Returns the display name of image file `index`, as SHARD/FILE."""
        shard = os.path.basename(self._shards[self._locations[index, 0]])
        # Ranks compare these names, so the separator is a slash on all systems.
        return posixpath.join(shard, self._name(index)).decode(errors="backslashreplace")


ShardIndex = dict[str, np.ndarray]


def _cache_key(shards: Sequence[bytes]) -> str:
    """Returns a digest that changes when a shard is moved or modified."""
    identity: list[object] = []
    for path in shards:
        stat = os.stat(path)
        identity.append((path, stat.st_size, stat.st_mtime_ns))
    identity.append(INDEX_VERSION)
    return hashlib.sha256(repr(identity).encode()).hexdigest()[:16]


def _build_index(shards: Sequence[Path]) -> ShardIndex:
    rows = []
    for number, path in enumerate(shards):
        for name, label, offset, size in _scan_shard(path):
            rows.append((label, name, number, offset, size))
    rows.sort()  # by class and then by name, like the files in class folders
    if not rows:
        raise DataError(f"{shards[0].parent}: the shards hold no images.")
    labels, names, *locations = zip(*rows, strict=True)
    return {
        "labels": np.array(labels, np.int32),
        "names": np.frombuffer(b"".join(names), np.uint8),
        "name_lengths": np.array([len(name) for name in names], np.int64),
        "locations": np.array(locations, np.int64).T.copy(),
    }


def _scan_shard(path: Path) -> Iterator[tuple[bytes, int, int, int]]:
    """Yields the name, label, byte offset and size of each image in a shard."""
    images: dict[str, tuple[bytes, int, int]] = {}
    labels: dict[str, int] = {}
    try:
        with (
            open(path, "rb") as file,
            tarfile.open(fileobj=file, mode="r:", tarinfo=StrictTarInfo) as tar,
        ):
            while (member := tar.next()) is not None:
                # Otherwise tarfile keeps every header in memory.
                tar.members.clear()  # type: ignore[attr-defined]
                if not member.isreg():
                    continue
                folder, _, name = member.name.rpartition("/")
                key, _, suffix = name.partition(".")
                key = f"{folder}/{key}"
                if suffix == "cls":
                    length = min(member.size, MAX_LABEL_BYTES)
                    file.seek(member.offset_data)  # tarfile seeks again for the next member
                    labels[key] = _parse_label(file.read(length), member.name)
                    continue
                # An unsupported format never replaces another image of the same key. The suffix
                # starts at the first dot, which excludes files such as KEY.mask.png.
                extensions = EXTENSIONS if key in images else LISTED_EXTENSIONS
                if os.fsencode(f".{suffix.lower()}") in extensions:
                    images[key] = os.fsencode(member.name), member.offset_data, member.size
    except tarfile.TarError as error:
        raise DataError(
            f"{path}: cannot be read as a shard, which is a tar file without compression: {error}"
        ) from error
    except DataError as error:
        raise DataError(f"{path}: {error}") from error
    for key, (name, offset, size) in images.items():
        if key not in labels:
            raise DataError(
                f"{path}: {os.fsdecode(name)} has no label: there is no {key.strip('/')}.cls"
            )
        yield name, labels[key], offset, size


def _parse_label(text: bytes, name: str) -> int:
    if not text.strip().isdigit() or int(text) >= MAX_CLASSES:
        raise DataError(
            f"{name}: expected a class index from 0 to {MAX_CLASSES - 1:,}, found {text[:20]!r}"
        )
    return int(text)


def _load_index(index_path: Path) -> ShardIndex | None:
    """Returns the cached shard index, or None if it is missing or corrupt."""
    try:
        with open(index_path, "rb") as file, np.load(file) as arrays:
            return {name: arrays[name] for name in ("labels", "names", "name_lengths", "locations")}
    except (OSError, ValueError, KeyError, EOFError, zipfile.BadZipFile):
        return None


def _save_index(arrays: ShardIndex, index_path: Path) -> None:
    """Caches the shard index. Write errors are ignored, because the index can be rebuilt."""
    with contextlib.suppress(OSError, LasgdError):
        index_path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(index_path) as path, open(path, "wb") as file:
            np.savez(file, allow_pickle=False, **arrays)
