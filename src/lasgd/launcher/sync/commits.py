"""The history of a folder, and the merge of the machines' changes. It performs no I/O."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import NamedTuple

from msgspec import Struct

from lasgd.launcher.sync.listings import Digest, Entry, Listing, objects_of, pack, parents
from lasgd.network.messaging.protocol import Count, Label

MAX_ANCESTORS = 100
MAX_DELETED = 10_000
"""What a manifest forgets beyond these numbers is set aside instead of being deleted."""

_PLAIN_FOLDER = Entry("folder", "", 0, 0o755, 0)


class Manifest(Struct, frozen=True):
    """What a version consists of. It is stored and sent as an object."""

    listing: Listing = {}
    ancestors: list[Digest] = []
    """The versions from which it descends. The last one is its parent."""
    deleted: list[tuple[str, str]] = []
    """The path and the content of files that the program has deleted, replaced or renamed in this
    history. Nothing else allows the removal of a file."""
    commands: list[Label] = []
    """The digests of the commands that have written this history."""


class Version(NamedTuple):
    """Names a complete state of the folder. The longer training compares as greater."""

    steps: Count = 0
    """The steps of its whole history, up to the latest checkpoint."""
    depth: Count = 0
    """The number of its ancestors."""
    digest: Digest = "0" * 64
    size: Count = 0


class Commit(NamedTuple):
    """A version with its manifest. The default is the parent of every history."""

    version: Version = Version()
    manifest: Manifest = Manifest()

    @property
    def objects(self) -> dict[str, int]:
        """The size of each content that its files have, by its digest."""
        return objects_of(self.manifest.listing)

    @staticmethod
    def create(steps: int, depth: int, manifest: Manifest) -> Commit:
        """Names a manifest by its digest."""
        content = pack(manifest)
        digest = hashlib.sha256(content).hexdigest()
        return Commit(Version(steps, depth, digest, len(content)), manifest)

    def create_child(
        self, steps: int, listing: Listing, deleted: list[tuple[str, str]], commands: list[str]
    ) -> Commit:
        """Returns the version that follows this one."""
        ancestors = [*self.manifest.ancestors, self.version.digest]
        manifest = Manifest(listing, ancestors[-MAX_ANCESTORS:], deleted[-MAX_DELETED:], commands)
        return Commit.create(steps, self.version.depth + 1, manifest)


class Changes(Struct, frozen=True):
    """How the folder of one machine differs from the listing with which a start has begun."""

    written: dict[str, tuple[Entry, Count]] = {}
    """Each entry, with a position by which it had been written."""
    removed: dict[str, Count] = {}
    """Each path that is gone, with a position before which it still existed. That is 0 for a folder
    that was empty, whose removal says nothing about the files of other machines."""
    renamed: dict[str, tuple[Count, str]] = {}
    """The serial number and the target of the latest rename of each folder."""
    steps: Count = 0
    """The steps of this start up to the machine's latest checkpoint."""


class Merger:
    """Follows what a shared folder would contain during one start."""

    def __init__(self, base: Manifest, machines: int):
        self.deleted = list(base.deleted)
        self.moved: dict[str, tuple[Entry, str]] = {}
        """The files that another machine than their writer has moved, with the renamed folder."""
        self._listing = dict(base.listing)
        self._writers: dict[str, tuple[int, int]] = {}  # the machine and the position
        self._merged: Sequence[Changes] = [Changes()] * machines

    def merge(self, snapshots: Sequence[Changes]) -> Listing:
        """Applies what each machine has changed since the previous call, and returns the result."""
        pairs = list(enumerate(zip(self._merged, snapshots, strict=True)))
        self._merged = snapshots
        for machine, (old, new) in pairs:
            for path, (entry, position) in sorted(new.written.items() - old.written.items()):
                # Of several machines that write one path, the first counts.
                if not any(path in each.written for each in snapshots[:machine]):
                    self._drop(path)
                    self._listing[path] = entry
                    self._writers[path] = machine, position
        for _, (old, new) in pairs:
            renames = new.renamed.items() - old.renamed.items()
            for source, (_, target) in sorted(renames, key=lambda pair: pair[1]):
                self._rename(source, target)
        for machine, (old, new) in pairs:
            self._remove(machine, dict(new.removed.items() - old.removed.items()))

        self.moved = {path: each for path, each in self.moved.items() if each[1] in self._listing}
        listing = {path: entry for path, (entry, _) in self.moved.items()} | self._listing
        for path in list(listing):
            for folder in parents(path):
                listing.setdefault(folder, _PLAIN_FOLDER)
        return {
            path: entry
            for path, entry in listing.items()
            if all(listing[folder].kind == "folder" for folder in parents(path))
        }

    def _drop(self, path: str) -> None:
        entry = self._listing.pop(path, None)
        # Every machine has the files of the base, so the program has deleted this very content. A
        # later file is only in the folder of its writer, which nobody else may delete.
        if self._writers.pop(path, None) is None and entry:
            self.deleted.append((path, entry.content))

    def _rename(self, source: str, target: str) -> None:
        """Moves the files that other machines have written to their copies of a renamed folder."""
        moved = {}
        for path, (entry, folder) in self.moved.items():
            if _is_within(path, source):
                moved[target + path.removeprefix(source)] = entry, target
            elif not _is_within(path, target):
                moved[path] = entry, folder
        for path, (writer, _) in sorted(self._writers.items()):
            if _is_within(path, source) and source not in self._merged[writer].renamed:
                new_path, entry = target + path.removeprefix(source), self._listing[path]
                moved[new_path] = entry, target
                self._drop(path)
                if new_path not in self._listing:
                    self.deleted.append((path, entry.content))
        self.moved = moved

    def _remove(self, machine: int, removed: dict[str, int]) -> None:
        for path, (writer, position) in list(self._writers.items()):
            # What remains of a deleted checkpoint on another machine is no checkpoint.
            is_hidden = any(removed.get(each, 0) > position for each in (path, *parents(path)))
            if is_hidden or (writer == machine and path in removed):
                self._drop(path)
        for path in sorted(removed.keys() - self._writers.keys()):
            self._drop(path)


def _is_within(path: str, folder: str) -> bool:
    return f"{path}/".startswith(f"{folder}/")
