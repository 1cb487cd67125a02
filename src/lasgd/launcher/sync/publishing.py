"""Makes a folder equal to a version, while no program is running in it.

1. Every missing file is copied from the store to a hidden place. A full disk ends here, at no cost.
2. Whatever the version lacks is set aside.
3. The new files are renamed into place.

After a crash in between, the next command begins with the same steps.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
import shutil
from pathlib import Path

from lasgd.errors import ConfigurationError
from lasgd.launcher.sync.inventory import Inventory, KnownFile, Moment
from lasgd.launcher.sync.listings import Entry, Listing, Stat, objects_of, read_link, read_stat
from lasgd.launcher.sync.objects import DamagedObjectError
from lasgd.system import files

SET_ASIDE = "set-aside"


def publish(inventory: Inventory, listing: Listing, moment: Moment) -> Path | None:
    """Publishes the `listing` of a `moment`, and returns where files were set aside, if anywhere.

    Raises OSError and ConfigurationError.
    """
    root = inventory.root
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
        unwanted = {path: status for path, status in found.items() if path not in equal}
        aside = _clear(inventory, unwanted)
        for path in absent:
            if listing[path].kind == "folder":
                (root / path).mkdir(listing[path].mode | 0o700, parents=True, exist_ok=True)
            elif not os.path.lexists(root / path):  # such as the file that takes our output
                files.replace(staged[path], root / path)
    finally:
        shutil.rmtree(staging, ignore_errors=True)

    known = {}
    for path, entry in listing.items():
        earlier = inventory.find(path, found[path]) if path in equal else None
        if entry.kind != "link" and (path in found or path in absent):
            os.utime(root / path, ns=(entry.modified_ns, entry.modified_ns))
        is_foreign = path in equal and (earlier is None or earlier.written is None)
        if status := read_stat(root / path):
            known[path] = KnownFile(
                status, entry, None if is_foreign else moment._replace(position=0)
            )
    inventory.known = known
    return aside


def _is_equal(inventory: Inventory, path: str, status: Stat, entry: Entry | None) -> bool:
    if entry is None or (entry.kind, entry.size) != (status.kind, status.size):
        return False
    if entry.kind == "folder":
        return True
    if entry.kind == "link":
        return read_link(inventory.root, path) == entry.content
    if known := inventory.find(path, status):
        return known.entry.content == entry.content
    with open(inventory.root / path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest() == entry.content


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
    return staged


def _clear(inventory: Inventory, unwanted: dict[str, Stat]) -> Path | None:
    """Removes the `unwanted` paths from the folder, and returns where it has put any."""
    aside = _find_place(inventory)
    for path in sorted(unwanted, reverse=True):  # a folder comes after its contents
        source = inventory.root / path
        if unwanted[path].kind == "folder":
            with contextlib.suppress(OSError):  # it has something that the scan omits
                source.rmdir()
        else:
            inventory.store.create()
            (aside / path).parent.mkdir(parents=True, exist_ok=True)
            files.replace(source, aside / path)
    return aside if aside.exists() else None


def set_versions_aside(inventory: Inventory, chosen: Listing) -> Path | None:
    """Copies the files that only the store has, and that `chosen` lacks, out of the store."""
    aside = _find_place(inventory)
    visible = {inventory.find(path, status) for path, status in inventory.scan().items()}
    safe = {known.entry.content for known in visible if known} | objects_of(chosen).keys()
    for number, version in enumerate(inventory.versions):
        with contextlib.suppress(FileNotFoundError, DamagedObjectError):
            for path, entry in inventory.read_listing(version).items():
                if entry.content not in safe and inventory.store.has(entry.content, entry.size):
                    target = aside / str(number) / path
                    target.parent.mkdir(parents=True, exist_ok=True)
                    inventory.store.copy_out(entry.content, target)
    return aside if aside.exists() else None


def _find_place(inventory: Inventory) -> Path:
    places = (inventory.store.folder / SET_ASIDE / str(number) for number in itertools.count(1))
    return next(place for place in places if not place.exists())
