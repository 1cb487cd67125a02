"""Renames, locks and links, for which Windows has other rules than Linux and macOS."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from lasgd.library.system import host

if sys.platform == "win32":
    from lasgd.library.system import win32
else:
    import fcntl

RETRY_TIMEOUT_S = 5.0
RETRY_INTERVAL_S = 0.02


def replace(source: Path, target: Path) -> None:
    """Renames a file or folder atomically, and replaces a file at `target`. Raises OSError."""
    _retry_while_open(lambda: os.replace(source, target))


def remove(path: Path) -> None:
    """Deletes a file that another process may be reading, if it exists. Raises OSError."""
    _retry_while_open(lambda: path.unlink(missing_ok=True))


def _retry_while_open(operation: Callable[[], None]) -> None:
    """Calls `operation`, on Windows for up to `RETRY_TIMEOUT_S`.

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


@contextlib.contextmanager
def open_for_locking(path: Path) -> Iterator[int]:
    """Yields a descriptor with which `try_lock` locks an existing file or folder.

    The filelock package cannot serve here, because it has no shared locks and none for folders.
    """
    if not path.is_dir():
        descriptor = os.open(path, os.O_RDWR)  # NFS locks need write access
    elif host.IS_WINDOWS:
        # Windows cannot lock a folder. A file takes its place, outside so that it stays empty.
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
    """Takes a lock that ends with the descriptor. Returns False if another one conflicts with it.

    Raises OSError on a file system without locks.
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
