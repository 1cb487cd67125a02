"""The hidden store in a synchronized folder, which names each file's content by its digest.

An object is a copy and not a hard link, because a program may overwrite its files in place.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import shutil
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import BinaryIO

from lasgd.launcher.sync.listings import RENAMES_FILE, STORE_NAME
from lasgd.system import files

BLOCK_BYTES = 2**20
COPIED = ".new"
RECEIVED = ".part"
"""The suffixes of objects before `ObjectStore.commit`."""


class DamagedObjectError(OSError):
    """The content of an object does not have its digest. The object has been deleted."""


class ObjectStore:
    """Holds complete objects, and the beginnings of others. Its methods raise OSError.

    Threads share only the file system, in which an object appears by a rename once it is durable.
    The program may delete the whole store at any time.
    """

    def __init__(self, root: Path):
        self.root = root
        self.folder = root / STORE_NAME
        self._objects = self.folder / "objects"
        self._receiving = "", 0, hashlib.sha256()  # the digest, the bytes so far, and their hash

    def create(self) -> None:
        """Creates the store's folders, unless they exist."""
        if not self._objects.is_dir():
            self.root.mkdir(parents=True, exist_ok=True)
            self.folder.mkdir(mode=0o700, exist_ok=True)
            self._objects.mkdir(exist_ok=True)
            files.sync_all([self.folder, self.root, self.root.parent])

    def has(self, digest: str, size: int) -> bool:
        """Returns whether the object is complete."""
        return _size_of(os.path.join(self._objects, digest)) == size

    def find_missing(self, objects: Mapping[str, int]) -> dict[str, int]:
        """Returns the sizes of those `objects` that are not complete."""
        return {digest: size for digest, size in objects.items() if not self.has(digest, size)}

    def require_room(self, size: int) -> None:
        """Raises OSError unless the disk has `size` free bytes."""
        self.create()
        if size > shutil.disk_usage(self.folder).free:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def add_file(self, path: Path, size: int, on_block: Callable[[], None]) -> tuple[str, int]:
        """Copies up to `size` bytes of a file, and returns the digest and the size of the copy.

        It becomes an object with `commit`. `on_block` may raise an exception to end the copy.
        """
        temporary = self._objects / f"{os.urandom(8).hex()}.tmp"
        try:
            with files.open_shared(path) as source, open(temporary, "wb") as target:
                digest = _copy(source, target, size, on_block)
                size = target.tell()
            files.replace(temporary, self._objects / (digest + COPIED))
        finally:
            temporary.unlink(missing_ok=True)
        return digest, size

    def commit(self, digests: Collection[str], suffix: str, others: Sequence[Path] = ()) -> None:
        """Makes new objects and `others` durable, which for many is much faster all at once."""
        if not digests:
            return
        paths = [self._objects / (digest + suffix) for digest in digests]
        files.sync_all([*paths, *others])
        for path in paths:
            files.replace(path, path.with_suffix(""))
        files.sync_folder(self._objects)

    def add_bytes(self, content: bytes) -> str:
        """Stores `content`, and returns its digest."""
        self.create()
        digest = hashlib.sha256(content).hexdigest()
        with files.atomic_write(self._objects / digest) as temporary:
            temporary.write_bytes(content)
        return digest

    def read(self, digest: str, offset: int = 0, size: int = -1) -> bytes:
        """Returns a part of an object."""
        with open(self._objects / digest, "rb") as file:
            file.seek(offset)
            return file.read(size)

    def copy_out(self, digest: str, target: Path | None) -> None:
        """Verifies an object, and copies it to a new file. Raises DamagedObjectError."""
        path = self._objects / digest
        with open(path, "rb") as source, open(target or os.devnull, "wb") as file:
            found = _copy(source, file, os.path.getsize(path), lambda: None)
        if found != digest:
            self._discard(path)

    def received_bytes(self, digest: str) -> int:
        """Returns the size of the beginning that `receive` has stored of an object."""
        return _size_of(os.path.join(self._objects, digest + RECEIVED)) or 0

    def begin_with(self, digest: str, prefix: str) -> None:
        """Takes the object `prefix` as the beginning of another, as it is for a log."""
        if not self.received_bytes(digest):
            with contextlib.suppress(FileNotFoundError):
                shutil.copyfile(self._objects / prefix, self._objects / (digest + RECEIVED))

    def receive(self, digest: str, size: int, offset: int, content: bytes) -> bool:
        """Continues an object, and returns whether it is ready for `commit`. One thread calls it.

        It ignores content that does not come next. Raises DamagedObjectError.
        """
        if offset != self.received_bytes(digest):
            return False
        part = self._objects / (digest + RECEIVED)
        with open(part, "ab+") as file:
            *place, hasher = self._receiving
            if place != [digest, offset]:
                file.seek(0)
                hasher = hashlib.file_digest(file, "sha256")
            self._receiving = "", 0, hasher
            file.write(content)
        hasher.update(content)
        if offset + len(content) < size:
            self._receiving = digest, offset + len(content), hasher
            return False
        if hasher.hexdigest() != digest:
            self._discard(part)
        return True

    def remove_except(self, digests: Collection[str]) -> None:
        """Deletes all other objects, and their beginnings."""
        with contextlib.suppress(FileNotFoundError):
            for name in os.listdir(self._objects):
                if name.removesuffix(RECEIVED) not in digests:
                    files.remove(self._objects / name)

    def dissolve(self) -> None:
        """Deletes all objects, and the store itself unless it has anything else."""
        files.remove(self.folder / RENAMES_FILE)
        shutil.rmtree(self._objects, ignore_errors=True)
        with contextlib.suppress(OSError):
            self.folder.rmdir()

    def _discard(self, path: Path) -> None:
        files.remove(path)
        raise DamagedObjectError(errno.EIO, f"a file in {self.folder} was damaged")


def _size_of(path: str) -> int | None:
    try:
        return os.path.getsize(path)
    except OSError:
        return None


def _copy(source: BinaryIO, target: BinaryIO, size: int, on_block: Callable[[], None]) -> str:
    hasher = hashlib.sha256()
    while block := source.read(min(size, BLOCK_BYTES)):
        on_block()
        hasher.update(block)
        target.write(block)
        size -= len(block)
    return hasher.hexdigest()
