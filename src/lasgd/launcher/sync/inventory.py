"""What a machine remembers about its synchronized folder, also from one command to the next."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec import Struct

from lasgd.errors import ConfigurationError
from lasgd.launcher.sync.listings import (
    Digest,
    Entry,
    Listing,
    Stat,
    check_listing,
    is_plain,
    pack,
    read_link,
    read_stat,
    scan,
    unpack,
)
from lasgd.launcher.sync.objects import ObjectStore
from lasgd.network.messaging.protocol import Count, Label
from lasgd.system import files

FORMAT_VERSION = 1
STATE_FILE = "state.msgpack"


class Moment(NamedTuple):
    """A point in the history of a job."""

    lineage: Label
    """A random name that all versions of one job share, also over several commands."""
    epoch: Count
    """The number of the start."""
    position: Count


class Version(NamedTuple):
    """A complete state of the folder. Its listing is an object too."""

    moment: Moment
    digest: Digest
    size: Count


class KnownFile(NamedTuple):
    """A file that need not be read again while it has this `Stat`."""

    stat: Stat
    entry: Entry
    written: Moment | None
    """When the job had the file, or None for a file that comes from elsewhere."""


class _Header(Struct):
    format_version: int


class _State(_Header):
    versions: list[Version]
    known: dict[str, KnownFile]
    left: dict[str, Stat] | None


class FileChangedError(Exception):
    """A file has changed while it was being copied."""


class Inventory:
    """The files and versions of one machine.

    The replication thread owns it during a start, and the main thread between two starts.
    """

    def __init__(self, root: Path, ignored: Collection[str], warn: Callable[[str], None]):
        """Reads what an earlier command has stored. Raises ConfigurationError and OSError."""
        self.root = root
        self.store = ObjectStore(root)
        self.warn = warn
        self.versions: list[Version] = []
        """The versions whose listings this machine has."""
        self.known: dict[str, KnownFile] = {}
        self.left: dict[str, Stat] | None = {}
        """The folder as the previous command has left it, or None if that command was killed."""
        self._ignored = ignored
        with contextlib.suppress(FileNotFoundError):
            self._load(self.store.folder / STATE_FILE)

    def _load(self, path: Path) -> None:
        content = path.read_bytes()
        try:
            if msgspec.msgpack.decode(content, type=_Header).format_version > FORMAT_VERSION:
                raise ConfigurationError(f"a newer lasgd has written {path}. Upgrade lasgd")
            state = msgspec.msgpack.decode(content, type=_State)
        except msgspec.DecodeError:
            raise ConfigurationError(
                f"{path} is damaged. Delete it to take the files of {self.root} as they are"
            ) from None
        self.versions, self.known, self.left = state.versions, state.known, state.left

    def save(self) -> None:
        """Stores this inventory. Raises OSError."""
        if not self.versions:
            files.remove(self.store.folder / STATE_FILE)
            return
        self.store.create()
        state = _State(FORMAT_VERSION, self.versions, self.known, self.left)
        with files.atomic_write(self.store.folder / STATE_FILE) as temporary:
            temporary.write_bytes(msgspec.msgpack.encode(state))

    def scan(self) -> dict[str, Stat]:
        """Returns what the folder contains now, apart from what cannot be copied."""
        found = scan(self.root, self._ignored)
        for path, status in list(found.items()):
            is_known = path in self.known and status.matches(self.known[path].stat)
            if not is_known and (reason := self._find_obstacle(path, status)):
                del found[path]
                self.warn(f"--sync does not copy {reason}")
        return found

    def _find_obstacle(self, path: str, status: Stat) -> str:
        if not is_plain(path):
            return f"files with special characters in their names, which {self.root} has"
        with contextlib.suppress(OSError):
            if status.kind == "link" and read_link(self.root, path) is None:
                return f"{self.root / path}, because that link leads out of the folder"
        return ""

    def find(self, path: str, status: Stat | None) -> KnownFile | None:
        """Returns what is known about a path, if it is unchanged."""
        known = self.known.get(path)
        return known if known and known.stat.matches(status) else None

    def copy_in(
        self,
        found: Mapping[str, Stat],
        written: Callable[[str], Moment | None],
        growing: Collection[str] = (),
        on_block: Callable[[], None] = lambda: None,
        reserve_bytes: int = 0,
    ) -> Listing:
        """Makes sure that the store has the `found` files, and returns their entries.

        Raises OSError, and FileChangedError for a file that is not `growing`.
        """
        new = {path: status for path, status in found.items() if not self._is_stored(path, status)}
        if new:
            self.store.require_room(sum(status.size for status in new.values()) + reserve_bytes)
        for path, status in new.items():
            try:
                entry = self._read(path, status, on_block)
            except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
                raise FileChangedError(path) from None
            if path not in growing and not status.matches(read_stat(self.root / path)):
                raise FileChangedError(path)
            earlier = self.find(path, status)
            self.known[path] = KnownFile(
                status, entry, earlier.written if earlier else written(path)
            )
        return {
            path: self.known[path].entry._replace(modified_ns=status.modified_ns)
            for path, status in found.items()
        }

    def _is_stored(self, path: str, status: Stat) -> bool:
        known = self.find(path, status)
        if known is None:
            return False
        return status.kind != "file" or self.store.has(known.entry.content, known.entry.size)

    def _read(self, path: str, status: Stat, on_block: Callable[[], None]) -> Entry:
        content, size = "", 0
        if status.kind == "file":
            content, size = self.store.add_file(self.root / path, status.size, on_block)
        elif status.kind == "link":
            content = read_link(self.root, path) or "."
        return Entry(status.kind, content, size, status.mode, status.modified_ns)

    def add_version(self, moment: Moment, listing: Listing) -> Version:
        """Stores a listing. Raises OSError."""
        content = pack(listing)
        return Version(moment, self.store.add_bytes(content), len(content))

    def read_listing(self, version: Version) -> Listing:
        """Returns a listing that the store has. Raises OSError and MalformedMessageError."""
        self.store.copy_out(version.digest, None)
        listing = unpack(self.store.read(version.digest), "a machine", schema=Listing)
        check_listing(listing, "a machine")
        return listing
