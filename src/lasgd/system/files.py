"""File operations that differ between systems: renames, locks, user folders and private files.

A private file is one that only the user can read. Linux and macOS restrict it by its mode. Windows
ignores modes, so there the file gets an access control list.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import hashlib
import os
import secrets
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterator
from io import BufferedRandom, BufferedReader
from pathlib import Path

import platformdirs

from lasgd.errors import LasgdError
from lasgd.system import host

if sys.platform == "win32":
    from lasgd.system import win32
else:
    import fcntl

RETRY_TIMEOUT_S = 5.0
RETRY_INTERVAL_S = 0.02
MAX_SINGLE_SYNCS = 100
"""For more files, one flush of their whole file system is faster."""


class WriteError(LasgdError, OSError):
    """A file could not be written. The message names the file and the cause."""


def replace(source: Path, target: Path) -> None:
    """Renames a file or folder atomically, and replaces a file at `target`. Raises OSError."""
    _retry_while_open(lambda: os.replace(source, target))


def remove(path: Path) -> None:
    """Deletes a file that another process may be reading, if it exists. Raises OSError."""
    _retry_while_open(lambda: path.unlink(missing_ok=True))


def _retry_while_open(operation: Callable[[], None]) -> None:
    """Calls `operation`. On Windows, retries after a PermissionError for up to `RETRY_TIMEOUT_S`.

    Windows refuses to rename or delete a file while any process has it open, as `lasgd watch` and
    virus scanners do for a moment.
    """
    attempts = round(RETRY_TIMEOUT_S / RETRY_INTERVAL_S) if host.IS_WINDOWS else 0
    for _ in range(attempts):
        with contextlib.suppress(PermissionError):
            return operation()
        time.sleep(RETRY_INTERVAL_S)
    operation()


def sync_folder(path: Path) -> None:
    """Makes the renames in a folder durable. Windows has no such call, but journals them."""
    if host.IS_WINDOWS:
        return
    folder = os.open(path, os.O_RDONLY)
    try:
        os.fsync(folder)
    except OSError as error:
        # The shared folders of virtual machines do not support it.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
    finally:
        os.close(folder)


def sync_all(paths: Collection[Path]) -> None:
    """Makes files and folders of one file system durable. Skips links and missing paths."""
    is_many = sys.platform == "linux" and len(paths) > MAX_SINGLE_SYNCS
    for path in paths:
        # Windows needs write access, which a program may deny.
        with contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError):
            if path.is_symlink():
                continue
            if is_many:
                return _sync_file_system(path)
            if path.is_dir():
                sync_folder(path)
            else:
                with open_shared(path, may_write=host.IS_WINDOWS) as file:
                    os.fsync(file.fileno())


def _sync_file_system(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    finally:
        os.close(descriptor)


def open_shared(path: Path, may_write: bool = False) -> BufferedReader | BufferedRandom:
    """Opens a file so that its owner can still rename and delete it, also on Windows."""
    file = win32.open_shared(path, may_write) if sys.platform == "win32" else path
    return open(file, "rb+") if may_write else open(file, "rb")


@contextlib.contextmanager
def open_for_locking(path: Path) -> Iterator[int]:
    """Yields a descriptor with which `try_lock` locks an existing file or folder.

    The filelock package cannot serve here, because it has no shared locks and none for folders.
    """
    if not path.is_dir():
        descriptor = os.open(path, os.O_RDWR)  # NFS locks need write access
    elif host.IS_WINDOWS:
        # Windows cannot lock a folder. A file elsewhere stands in, so the folder stays empty.
        key = hashlib.sha256(os.fsencode(os.path.normcase(path.resolve()))).hexdigest()[:32]
        stand_in = Path(tempfile.gettempdir(), "lasgd-locks", key)
        stand_in.parent.mkdir(exist_ok=True)
        descriptor = os.open(stand_in, os.O_RDWR | os.O_CREAT)
    else:
        descriptor = os.open(path, os.O_RDONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def try_lock(descriptor: int, is_shared: bool) -> bool:
    """Takes a lock that lasts until the descriptor is closed.

    Returns False if another lock conflicts with it. Raises OSError on a file system without locks.
    """
    if sys.platform == "win32":
        return win32.try_lock(descriptor, is_shared)
    mode = fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX
    try:
        fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):
        return False
    return True


def unlock(descriptor: int) -> None:
    """Releases the lock of `try_lock`, also for the processes that have inherited it."""
    if sys.platform == "win32":
        win32.unlock(descriptor)
    else:
        fcntl.flock(descriptor, fcntl.LOCK_UN)


def is_executable(path: str) -> bool:
    """Returns whether the system can start a file by itself, without being told the interpreter."""
    if host.IS_WINDOWS:
        return path.lower().endswith((".exe", ".com", ".bat", ".cmd"))
    return os.access(path, os.X_OK)


# The user's folders and private files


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


def create_private_folder(path: Path) -> None:
    """Creates a private folder unless it exists.

    Raises OSError if this user cannot write to the folder, or another user can.
    """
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


@contextlib.contextmanager
def atomic_write(path: Path, overwrites: bool = True) -> Iterator[Path]:
    """Yields a temporary path, whose file is renamed to `path` if the block succeeds.

    The file is synced before the rename, so `path` is always complete, even after a crash. Without
    `overwrites`, an existing file is kept, even if it is created at the same time. An OSError is
    re-raised as a WriteError.
    """
    # A rename is atomic only within a file system. Several ranks may write the same file.
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}.tmp")
    try:
        yield temporary
        with open(temporary, "rb+") as file:
            os.fsync(file.fileno())
        if overwrites:
            replace(temporary, path)
        else:
            with contextlib.suppress(FileExistsError):
                os.link(temporary, path)
        sync_folder(path.parent)
    except OSError as error:
        outcome = "the earlier file is untouched" if path.exists() else "no file was left behind"
        cause = error.strerror or error
        raise WriteError(f"{path} could not be written: {cause}; {outcome}.") from error
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()


def write_private(path: Path, text: str, overwrites: bool = True) -> None:
    """Writes a file that only this user can read, with `atomic_write`."""
    with atomic_write(path, overwrites) as temporary:
        if sys.platform == "win32":
            descriptor = win32.create_private_file(temporary)
        else:
            descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with open(descriptor, "wb") as file:
            file.write(text.encode())


def read_private(path: Path, max_characters: int) -> str:
    """Returns the beginning of a private text file. Raises OSError if other users have access."""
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
