"""Writes files atomically, and lists checkpoints.

Imports neither torch nor pydantic.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from lasgd.common.errors import LasgdError
from lasgd.system import files


@contextlib.contextmanager
def atomic_write(path: Path) -> Iterator[Path]:
    """Yields a temporary path, whose file is renamed to `path` if the block succeeds.

    The file is synced before the rename, so `path` is always complete, even after a crash. On
    error, the temporary file is removed, and an OSError is re-raised as a LasgdError that names
    `path`.
    """
    # A rename is atomic only within a file system. The process id keeps apart ranks that write the
    # same file.
    temporary = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    try:
        yield temporary
        with open(temporary, "rb+") as file:
            os.fsync(file.fileno())
        files.replace(temporary, path)
        files.sync_folder(path.parent)
    except BaseException as error:
        with contextlib.suppress(OSError):
            temporary.unlink(missing_ok=True)
        if isinstance(error, OSError):
            outcome = "no file was left behind"
            if path.exists():
                outcome = "the earlier file is untouched"
            raise LasgdError(
                f"{path} could not be written: {error.strerror or error}; {outcome}."
            ) from error
        raise


def find_checkpoints(folder: Path) -> list[Path]:
    """Returns the checkpoints in `folder`, ordered by their samples."""
    return sorted(folder.glob("0*.safetensors"))
