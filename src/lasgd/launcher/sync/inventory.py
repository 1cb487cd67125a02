"""What a machine remembers about its synchronized folder, also from one command to the next."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path

from lasgd.errors import ConfigurationError
from lasgd.launcher.sync.commits import Commit, Manifest, Version
from lasgd.launcher.sync.listings import (
    Entry,
    Listing,
    Stat,
    check_listing,
    is_plain,
    objects_of,
    pack,
    read_link,
    read_stat,
    scan,
    unpack,
)
from lasgd.launcher.sync.objects import COPIED, ObjectStore
from lasgd.launcher.sync.state_file import STATE_FILE, KnownFile, State, read_state, write_state
from lasgd.system import files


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
        self.state: State = read_state(self.store)
        self._ignored = ignored
        self.lock = contextlib.ExitStack()
        """Close it to let another command use the folder."""
        if self.state.left is None:
            self._take_lock()

    def _take_lock(self) -> None:
        """Shows that the state is that of a running command, and not of a killed one."""
        self.lock.close()  # the store may have been deleted since
        descriptor = self.lock.enter_context(files.open_for_locking(self.store.folder))
        with contextlib.suppress(OSError):  # the file system has no locks
            if not files.try_lock(descriptor, is_shared=False):
                self.lock.close()
                raise ConfigurationError(
                    f"another command uses {self.root} already. Remove --sync, or give each "
                    "machine a folder of its own"
                )

    def keep(self, commits: Iterable[Commit], digests: Iterable[str] = ()) -> None:
        """Stores the state durably, and only then deletes the objects that nothing needs.

        It keeps the `commits`, the further `digests`, and the known files. Raises OSError.
        """
        self.state.commits = list(commits)
        self.store.create()
        self._take_lock()
        write_state(self.store, self.state)
        # The files that are unchanged belong to the next version too.
        needed = {*digests, *(known.entry.content for known in self.state.known.values())}
        for version, manifest in self.state.commits:
            needed.update([version.digest], objects_of(manifest.listing))
        self.store.remove_except(needed)

    def dissolve(self) -> None:
        """Deletes the store, apart from what has been set aside. Raises OSError."""
        files.remove(self.store.folder / STATE_FILE)
        self.store.dissolve()

    def offer(self, commit: Commit) -> None:
        """Lets other machines fetch the manifest of a version. Raises OSError."""
        if not self.store.has(commit.version.digest, commit.version.size):
            self.store.add_bytes(pack(commit.manifest))

    def read_commit(self, version: Version) -> Commit:
        """Reads a manifest that has been fetched. Raises OSError and MalformedMessageError."""
        self.store.copy_out(version.digest, None)
        manifest = unpack(self.store.read(version.digest), "a machine", schema=Manifest)
        check_listing(manifest.listing, "a machine")
        return Commit(version, manifest)

    def find_lacking(self, objects: Mapping[str, int]) -> set[str]:
        """Returns the objects that the store lacks, after it has taken what the folder has."""
        lacking = self.store.find_missing(objects)
        for path, known in list(self.state.known.items()):
            if known.entry.content in lacking:
                with contextlib.suppress(FileChangedError):
                    self.copy_in({path: known.stat})
        return set(self.store.find_missing(lacking))

    def scan(self) -> dict[str, Stat]:
        """Returns what the folder contains now, apart from what cannot be copied."""
        found = scan(self.root, self._ignored)
        for path, status in list(found.items()):
            if not self.find(path, status) and (reason := self._find_obstacle(path, status)):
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

    def find(self, path: str, status: Stat | None) -> Entry | None:
        """Returns what is known about a path, if it is unchanged."""
        known = self.state.known.get(path)
        return known.entry if known and known.stat.matches(status) else None

    def identify(self, path: str, status: Stat) -> str | None:
        """Returns the `Entry.content` of a path, without storing it. Raises OSError."""
        if entry := self.find(path, status):
            return entry.content
        if status.kind == "file":
            with files.open_shared(self.root / path) as file:
                return hashlib.file_digest(file, "sha256").hexdigest()
        return read_link(self.root, path) if status.kind == "link" else ""

    def copy_in(
        self,
        found: Mapping[str, Stat],
        growing: Collection[str] = (),
        on_block: Callable[[], None] = lambda: None,
        reserve_bytes: int = 0,
    ) -> Listing:
        """Makes sure that the store durably has the `found` files, and returns their entries.

        Raises OSError, and FileChangedError for a file that is not `growing`.
        """
        new = {path: status for path, status in found.items() if not self._is_stored(path, status)}
        if new:
            self.store.require_room(sum(status.size for status in new.values()) + reserve_bytes)
        copies: Listing = {}
        try:
            for path, status in new.items():
                entry = self._read(path, status, on_block)
                if path not in growing and not status.matches(read_stat(self.root / path)):
                    raise FileChangedError(path)
                copies[path] = entry
        finally:
            # A known file is trusted without being read, so it must survive a power loss too.
            self.store.commit(objects_of(copies), COPIED, [self.root / path for path in copies])
            self.state.known |= {path: KnownFile(new[path], copies[path]) for path in copies}
        return {
            path: self.state.known[path].entry._replace(modified_ns=status.modified_ns)
            for path, status in found.items()
        }

    def _is_stored(self, path: str, status: Stat) -> bool:
        entry = self.find(path, status)
        if entry is None:
            return False
        return status.kind != "file" or self.store.has(entry.content, entry.size)

    def _read(self, path: str, status: Stat, on_block: Callable[[], None]) -> Entry:
        try:
            if status.kind == "file":
                content, size = self.store.add_file(self.root / path, status.size, on_block)
            else:
                content, size = self.identify(path, status) or "", 0
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
            raise FileChangedError(path) from None
        return Entry(status.kind, content, size, status.mode, status.modified_ns)
