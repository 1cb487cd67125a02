"""Makes a folder equal to a version, while no program is running in it.

1. Every missing file is copied from the store to a hidden place. A full disk ends here, at no cost.
2. Whatever the version lacks goes through `_take_out`, which alone may remove a user's file.
3. The new files are renamed into place, and never over another file.

After a crash in between, the next command begins with the same steps.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
from collections.abc import Collection
from pathlib import Path

from lasgd.errors import ConfigurationError
from lasgd.launcher.sync.commits import Commit, Manifest
from lasgd.launcher.sync.inventory import Inventory
from lasgd.launcher.sync.listings import Entry, Listing, Stat, objects_of, read_stat
from lasgd.launcher.sync.objects import DamagedObjectError
from lasgd.launcher.sync.state_file import KnownFile
from lasgd.system import files

SET_ASIDE = "set-aside"


def adopt(inventory: Inventory, commit: Commit) -> None:
    """Makes `commit` the only version, and publishes it. Raises OSError and ConfigurationError."""
    ancestors = commit.manifest.ancestors
    for version, manifest in inventory.state.commits:
        # Users have made `commit` of its parent, and this machine's user may never have seen that.
        is_seen = version == inventory.state.published
        if version.digest not in (ancestors if is_seen else ancestors[:-1]):
            _rescue(inventory, manifest.listing, commit.manifest.listing)
    inventory.state.left = None
    inventory.keep([commit])
    publish(inventory, commit)
    inventory.keep([commit])


def _rescue(inventory: Inventory, dropped: Listing, chosen: Listing) -> None:
    """Sets aside the files of a dropped version that only the store has."""
    aside = _find_site(inventory)
    chosen_objects = objects_of(chosen)
    for path, entry in dropped.items():
        is_visible = inventory.find(path, read_stat(inventory.root / path)) == entry
        is_safe = is_visible or entry.content in chosen_objects
        if entry.kind == "file" and not is_safe and inventory.store.has(entry.content, entry.size):
            (aside / path).parent.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(DamagedObjectError):
                inventory.store.copy_out(entry.content, aside / path)
    _announce(inventory, aside)


def publish(inventory: Inventory, commit: Commit, spared: Collection[str] = ()) -> None:
    """Leaves the `spared` paths as they are. Raises OSError and ConfigurationError."""
    root = inventory.root
    listing = commit.manifest.listing
    found = inventory.scan()
    equal = {path for path in found if _is_equal(inventory, path, found[path], listing.get(path))}
    absent = sorted(listing.keys() - equal)  # a folder comes before its contents
    for path in absent:
        # The scan omits what is not ours, above all the links that lead out of the folder.
        if path not in found and (root / path).is_symlink():
            raise ConfigurationError(
                f"--sync: another machine has {path}, but here {root / path} is a link that leads "
                "out of the folder. Replace it with a real file or folder"
            )

    staging = inventory.store.folder / "staging"
    try:
        staged = _stage(inventory, {path: listing[path] for path in absent}, staging)
        unwanted = {path: found[path] for path in found.keys() - equal - set(spared)}
        _take_out(inventory, unwanted, commit.manifest)
        for path in absent:
            if listing[path].kind == "folder":
                (root / path).mkdir(listing[path].mode | 0o700, parents=True, exist_ok=True)
            elif os.path.lexists(root / path):  # such as the file that takes our output
                continue
            else:
                files.replace(staged[path], root / path)
                found.pop(path, None)
            equal.add(path)
    finally:
        shutil.rmtree(staging, ignore_errors=True)

    inventory.state.known = {}
    for path in equal:
        entry, status = listing[path], found.get(path)
        if not status or entry.kind != "file" or status.modified_ns != entry.modified_ns:
            if entry.kind != "link":
                os.utime(root / path, ns=(entry.modified_ns, entry.modified_ns))
            status = read_stat(root / path)
        if status:
            inventory.state.known[path] = KnownFile(status, entry)
    files.sync_all({(root / path).parent for path in (*absent, *unwanted)})
    inventory.state.published = commit.version


def _is_equal(inventory: Inventory, path: str, status: Stat, entry: Entry | None) -> bool:
    if entry is None or (entry.kind, entry.size) != (status.kind, status.size):
        return False
    return inventory.identify(path, status) == entry.content


def _stage(inventory: Inventory, entries: Listing, staging: Path) -> dict[str, Path]:
    staged = {}
    if entries:
        shutil.rmtree(staging, ignore_errors=True)
        inventory.store.require_room(sum(entry.size for entry in entries.values()))
        staging.mkdir()
    for path, entry in entries.items():
        staged[path] = staging / str(len(staged))
        if entry.kind == "file":
            inventory.store.copy_out(entry.content, staged[path])
            staged[path].chmod(entry.mode | 0o400)
        elif entry.kind == "link":
            staged[path].symlink_to(entry.content)
    files.sync_all(staged.values())
    return staged


def _take_out(inventory: Inventory, unwanted: dict[str, Stat], manifest: Manifest) -> None:
    """Deletes the files whose very content the program has deleted, and sets the others aside."""
    aside = _find_site(inventory)
    deleted = set(manifest.deleted)
    deleted_paths = {path for path, _ in deleted}  # no other file needs to be read
    for path in sorted(unwanted, reverse=True):  # a folder comes after its contents
        source = inventory.root / path
        if unwanted[path].kind == "folder":
            with contextlib.suppress(OSError):  # it has something that stays
                source.rmdir()
        elif path in deleted_paths and (path, inventory.identify(path, unwanted[path])) in deleted:
            files.remove(source)
        else:
            (aside / path).parent.mkdir(parents=True, exist_ok=True)
            files.replace(source, aside / path)
    _announce(inventory, aside)


def _find_site(inventory: Inventory) -> Path:
    places = (inventory.store.folder / SET_ASIDE / str(number) for number in itertools.count(1))
    return next(place for place in places if not place.exists())


def _announce(inventory: Inventory, aside: Path) -> None:
    if aside.exists():
        files.sync_all([*aside.rglob("*"), aside, aside.parent, inventory.store.folder])
        inventory.warn(
            "files that are not known to belong to the newest complete checkpoint were moved to "
            f"{aside}"
        )
