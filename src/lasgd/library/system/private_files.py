"""The user's cache folder, and files that only the user can read.

Linux and macOS restrict a file by its mode. Windows ignores modes, so there the file gets an access
control list.
"""

from __future__ import annotations

import contextlib
import os
import sys
import tempfile
from pathlib import Path

import platformdirs

from lasgd.library.system import files

if sys.platform == "win32":
    from lasgd.library.system import win32


def cache_folder() -> Path:
    """Returns lasgd's folder in $XDG_CACHE_HOME, or else in the system's place for caches."""
    # platformdirs does not read this variable on every system.
    if configured := os.environ.get("XDG_CACHE_HOME"):
        return Path(configured, "lasgd")
    return platformdirs.user_cache_path("lasgd", appauthor=False)


def temporary_folder() -> Path:
    """Returns a folder of this user among the temporary files, for when the cache is unusable."""
    if sys.platform == "win32":  # each user has a temporary folder of their own
        return Path(tempfile.gettempdir(), "lasgd-private")
    return Path(tempfile.gettempdir(), f"lasgd-{os.getuid()}")


def create_folder(path: Path) -> None:
    """Creates a folder unless it exists. Raises OSError unless only this user can change it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if sys.platform == "win32":
        with contextlib.suppress(FileExistsError):
            win32.create_private_folder(path)
        is_shared = win32.others_have_access(path, ignores_reading=True)
    else:
        path.mkdir(mode=0o700, exist_ok=True)
        is_shared = _others_have_access(path.stat(), 0o022)
    if is_shared or not os.access(path, os.W_OK):
        raise PermissionError(f"{path} is not writable, or others can write to it")


def write(path: Path, text: str, overwrites: bool = True) -> None:
    """Writes a file that is never incomplete, or readable by other users. Raises OSError.

    Without `overwrites`, an existing file is kept, even if it is created at the same time.
    """
    draft = path.with_name(f".{path.name}.{os.urandom(8).hex()}.tmp")
    if sys.platform == "win32":
        descriptor = win32.create_private_file(draft)
    else:
        descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with open(descriptor, "wb") as file:
            file.write(text.encode())
        if overwrites:
            files.replace(draft, path)
        else:
            with contextlib.suppress(FileExistsError):
                os.link(draft, path)
    finally:
        with contextlib.suppress(OSError):
            draft.unlink()


def read(path: Path, max_characters: int) -> str:
    """Returns the beginning of a text file. Raises OSError unless only this user can access it."""
    if sys.platform == "win32":
        is_shared = path.is_symlink() or win32.others_have_access(path, ignores_reading=False)
        descriptor = os.open(path, os.O_RDONLY | os.O_BINARY)
    else:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
        is_shared = _others_have_access(os.fstat(descriptor), 0o077)
    with open(descriptor, encoding="utf-8") as file:
        if is_shared:
            raise PermissionError(f"{path} belongs to another user, or others can read it")
        return file.read(max_characters)


def belongs_to_other_user(path: str) -> bool:
    """Returns whether a file's owner is neither this user nor root. Always False on Windows."""
    return sys.platform != "win32" and os.stat(path).st_uid not in (os.getuid(), 0)


def _others_have_access(status: os.stat_result, mode_bits: int) -> bool:
    return status.st_uid != os.getuid() or bool(status.st_mode & mode_bits)
