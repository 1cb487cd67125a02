"""Gives each further rank of a machine its own working directory, to keep their files apart.

The directory mirrors the real one with symbolic links. A link is replaced by a copy before it is
opened for writing.
"""

from __future__ import annotations

import os
import shutil
import sys
from itertools import islice
from pathlib import Path
from typing import Any

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.system.files import can_create_symlinks

PARENT = "lasgd-ranks"
"""The folder, in the real working directory, that holds one mirror for each local rank except the
first."""

MAX_MIRRORED_ENTRIES = 2000
"""A folder with more files than this is taken for a dataset, and is linked as a whole."""


def check_mirrors_are_possible() -> None:
    """Raises ConfigurationError if this user may not create the links of a mirror."""
    if not can_create_symlinks():
        raise ConfigurationError(
            "several ranks on one machine would overwrite each other's files, and separate working "
            "directories need symbolic links, which this user may not create. Turn on Developer "
            'Mode in the settings of Windows, or put "{rank}" into the name of the program\'s '
            "output folder, or use --ranks 1"
        )


def create_mirror(source: Path, local_rank: int) -> Path:
    """Returns the working directory of `local_rank`.

    Files that the rank has written in earlier runs are kept.
    """
    mirror = source / PARENT / str(local_rank)
    _link_entries(source, mirror)
    return mirror


def _link_entries(source: Path, mirror: Path) -> None:
    mirror.mkdir(parents=True, exist_ok=True)
    for entry in source.iterdir():
        link = mirror / entry.name
        if entry.name == PARENT or link.is_symlink():
            continue
        if entry.is_dir() and not entry.is_symlink() and _is_small(entry):
            _link_entries(entry, link)
        elif not link.exists():
            link.symlink_to(entry)


def _is_small(folder: Path) -> bool:
    return len(list(islice(folder.rglob("*"), MAX_MIRRORED_ENTRIES))) < MAX_MIRRORED_ENTRIES


def copy_on_write(mirror: str) -> None:
    """Makes this process call `detach` for every file that Python opens for writing."""

    def on_event(event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open":
            return
        path = arguments[0]
        flags = arguments[2]
        if flags & (os.O_WRONLY | os.O_RDWR):
            detach(path, mirror, keeps_content=not flags & os.O_TRUNC)

    sys.addaudithook(on_event)


def detach(path: object, mirror: str, keeps_content: bool) -> None:
    """Removes `path` if it is a link in `mirror`.

    With `keeps_content`, a copy of the linked file takes its place.
    """
    if not isinstance(path, str | bytes | os.PathLike):  # a file descriptor or a file object
        return
    link = Path(os.fsdecode(path))
    if not (link.is_symlink() and link.is_file() and link.parent.resolve().is_relative_to(mirror)):
        return
    original = link.resolve()
    link.unlink()
    if keeps_content:
        shutil.copyfile(original, link)
