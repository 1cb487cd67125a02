"""Atomic file writes and checkpoint discovery. Imports neither torch nor pydantic."""

from __future__ import annotations

import contextlib
import errno
import os
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from lasgd.errors import LasgdError


@contextlib.contextmanager
def atomic_write(path: Path) -> Iterator[Path]:
    """Yields a temporary path next to `path`, and renames that file to `path` if the block succeeds.

    The file is synced before the rename, so `path` is always complete, even after a crash. On error, the temporary file
    is removed, and an OSError is re-raised as a LasgdError that names `path`.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    try:
        yield temporary
        with open(temporary, "rb+") as file:
            os.fsync(file.fileno())
        os.replace(temporary, path)
        _sync_folder(path.parent)
    except BaseException as error:
        with contextlib.suppress(OSError):
            temporary.unlink(missing_ok=True)
        if isinstance(error, OSError):
            outcome = "the earlier file is untouched" if path.exists() else "no file was left behind"
            raise LasgdError(f"{path} could not be written: {error.strerror or error}; {outcome}.") from error
        raise


def _sync_folder(path: Path) -> None:
    folder = os.open(path, os.O_RDONLY)
    try:
        os.fsync(folder)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # unsupported on shared folders of virtual machines
            raise
    finally:
        os.close(folder)


def complete_checkpoints(folder: Path) -> list[tuple[int, int]]:
    """Returns (number, shard count) of every checkpoint in `folder` whose shards all exist, oldest first."""
    files: dict[tuple[int, int], set[str]] = defaultdict(set)
    for path in folder.glob("*/rank-*-of-*.pt"):
        number, count = path.parent.name, path.stem.rpartition("-")[2]
        if number.isdigit() and count.isdigit():
            files[int(number), int(count)].add(path.name)
    return sorted(
        (number, count)
        for (number, count), names in files.items()
        if all(f"rank-{rank}-of-{count}.pt" in names for rank in range(count))
    )
