"""Describes the contents of a folder, and checks the descriptions of other machines."""

from __future__ import annotations

import contextlib
import functools
import os
import posixpath
import re
import stat
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path, PurePath
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec import Meta

from lasgd.errors import ConfigurationError
from lasgd.network.messaging.protocol import Count, malformed, require

STORE_NAME = ".lasgd-sync"
"""The hidden subfolder that holds everything that --sync writes for itself."""
RENAMES_FILE = "renames"
"""The file in the store to which the ranks add a line for each folder that they rename."""
MAX_FILES = 100_000
MAX_BYTES = 10**12

DIGEST = re.compile(r"\A[0-9a-f]{64}\Z")
Digest = Annotated[str, Meta(pattern=DIGEST.pattern)]
Kind = Literal["file", "folder", "link"]


class Stat(NamedTuple):
    """What the file system says about a path. A file with an equal `Stat` has equal content."""

    kind: Kind
    size: int
    mode: int
    modified_ns: int
    changed_ns: int
    inode: int

    def matches(self, other: Stat | None) -> bool:
        """Returns whether the path is unchanged. A folder does not change with its contents."""
        if other is not None and self.kind == "folder":
            return other.kind == "folder"
        return self == other


class Entry(NamedTuple):
    """A file, a folder or a link, as all machines should have it."""

    kind: Kind
    content: str
    """The digest of a file, or the relative target of a link."""
    size: Annotated[int, Meta(ge=0, le=MAX_BYTES)]
    mode: Annotated[int, Meta(ge=0, le=0o777)]
    modified_ns: Count
    """Many programs take the checkpoint that was modified last."""


Listing = dict[str, Entry]
"""The entries by their paths, which are relative and have forward slashes."""


def scan(root: Path, ignored: Collection[str] = ()) -> dict[str, Stat]:
    """Returns everything below `root`, without following links. Raises ConfigurationError."""
    found: dict[str, Stat] = {}
    folders = [""]
    while folders:
        prefix = folders.pop()
        for path, status in _scan_one(root, prefix):
            if path != STORE_NAME and path not in ignored:
                found[path] = status
                if status.kind == "folder":
                    folders.append(f"{path}/")
            if len(found) > MAX_FILES:
                raise _too_large(root, f"{MAX_FILES:,} files")
    if sum(status.size for status in found.values()) > MAX_BYTES:
        raise _too_large(root, f"{MAX_BYTES / 1e12:g} TB")
    return found


def _scan_one(root: Path, prefix: str) -> Iterator[tuple[str, Stat]]:
    # The program may delete anything at any time.
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        for name in os.listdir(root / prefix):
            if status := read_stat(os.path.join(root, prefix, name)):
                yield prefix + name, status


def read_stat(path: str | Path) -> Stat | None:
    """Returns None if the path does not exist, or is something like a socket."""
    try:
        found = os.lstat(path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    kinds: dict[int, Kind] = {stat.S_IFREG: "file", stat.S_IFDIR: "folder", stat.S_IFLNK: "link"}
    kind = kinds.get(stat.S_IFMT(found.st_mode))
    if kind is None:
        return None
    size = found.st_size if kind == "file" else 0
    times = max(0, found.st_mtime_ns), found.st_ctime_ns
    return Stat(kind, size, found.st_mode & 0o777, *times, found.st_ino)


def _too_large(root: Path, limit: str) -> ConfigurationError:
    return ConfigurationError(
        f"--sync: {root} has more than {limit}. Name the folder that holds only the checkpoints"
    )


def read_link(root: Path, path: str) -> str | None:
    """Returns the normalized, relative target of a link, or None if it leaves the folder."""
    folder = (root / path).parent
    target = folder / os.readlink(root / path)
    # The program may know the folder by another path, which leads through a link itself.
    for place in (target, Path(os.path.realpath(target))):
        relative = PurePath(os.path.relpath(place, folder)).as_posix()
        if _stays_inside(path, relative):
            return relative
    return None


def _stays_inside(path: str, target: str) -> bool:
    # A normalized target has ".." only at its beginning, where it passes no other link.
    if posixpath.normpath(target) != target or "\\" in target:
        return False
    resolved = posixpath.normpath(posixpath.join(posixpath.dirname(path), target))
    return resolved == "." or is_plain(resolved)


@functools.lru_cache(MAX_FILES)  # each version has nearly the same paths
def is_plain(path: str) -> bool:
    """Returns whether a path names, on this system, something in the folder but not its store."""
    parts = tuple(path.split("/"))
    native = PurePath(path)
    if native.parts != parts or native.anchor or not path.isprintable():
        return False
    # Some file systems ignore case, and trailing dots and spaces.
    names = [part.rstrip(". ").casefold() for part in parts]
    return all(names) and names[0] != STORE_NAME


def parents(path: str) -> Iterator[str]:
    """Yields the folders that contain `path`, from the innermost on."""
    while path := path.rpartition("/")[0]:
        yield path


def objects_of(listing: Mapping[str, Entry]) -> dict[str, int]:
    """Returns the size of each content that the files of a listing have, by its digest."""
    return {entry.content: entry.size for entry in listing.values() if entry.kind == "file"}


def check_listing(listing: Listing, sender: str) -> None:
    """Raises MalformedMessageError for a path that leaves the folder, or leads through a link."""
    folders = {path for path, entry in listing.items() if entry.kind == "folder"}
    others = {path.casefold() for path in listing.keys() - folders}
    for path, entry in listing.items():
        is_inside = is_plain(path) and (entry.kind != "link" or _stays_inside(path, entry.content))
        require(is_inside, sender, "its files", f"{path} leads out of the folder of --sync")
        is_named = entry.kind != "file" or DIGEST.match(entry.content)
        require(is_named, sender, "its files", f"{path} has no digest")
        parent = path.rpartition("/")[0]
        is_direct = not parent or (parent in folders and parent.casefold() not in others)
        require(is_direct, sender, "its files", f"{path} leads through a link or a file")


def pack(value: Any) -> bytes:
    """Returns equal bytes for equal values."""
    return msgspec.msgpack.encode(value, order="deterministic")


def unpack(payload: bytes, sender: str, *, schema: Any) -> Any:
    """Undoes `pack`. Raises MalformedMessageError."""
    try:
        return msgspec.msgpack.decode(payload, type=schema)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise malformed(sender, "a message of --sync", str(error)) from None
