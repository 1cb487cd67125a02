"""File locks that keep two runs out of one run folder, and show which ranks share a folder."""

from __future__ import annotations

import contextlib
import time
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from lasgd.errors import ConfigurationError
from lasgd.records.folder.run_info import (
    PROGRESS_FILE,
    check_format,
    has_checkpoint,
    is_finished,
)
from lasgd.system import files
from lasgd.system.timeouts import POLL_INTERVAL_S


@contextlib.contextmanager
def lock_folder(path: Path, is_shared: bool = False) -> Iterator[int]:
    """Locks an existing folder or file, and yields the file descriptor that holds the lock.

    The lock is exclusive by default. Raises ConfigurationError if another process holds a
    conflicting lock. Does nothing on a file system without locks. On network file systems, the lock
    on a folder is visible only to processes of the same host.
    """
    with files.open_for_locking(path) as descriptor:
        with contextlib.suppress(OSError):  # the file system has no locks
            if not files.try_lock(descriptor, is_shared):
                raise _in_use_error(path)
        yield descriptor


def is_locked(path: Path) -> bool | None:
    """Returns whether a process holds a lock on a folder or file, or None if that is unknown."""
    # Files are only locked exclusively, so a shared lock detects that without disturbing concurrent
    # checks. Ranks hold shared locks on folders, which only an exclusive lock detects.
    try:
        with files.open_for_locking(path) as descriptor:
            if not files.try_lock(descriptor, is_shared=not path.is_dir()):
                return True
            files.unlock(descriptor)
    except OSError:
        return None
    return False


def _in_use_error(path: Path) -> ConfigurationError:
    return ConfigurationError(
        f"another lasgd process is using {path}. Wait for it to end, or choose another folder."
    )


@contextlib.contextmanager
def prepare_run_folder(out: Path, resumes: bool = False) -> Iterator[None]:
    """Creates the run folder of a command such as `lasgd train`, and locks it within the block.

    Raises ConfigurationError if another run is using it, or if a new run would overwrite results.
    """
    with contextlib.ExitStack() as stack:
        try:
            out.mkdir(parents=True, exist_ok=True)
            if is_locked(out):
                raise _in_use_error(out)
            if not resumes:
                check_unused(out)
            # The ranks share the lock on the folder. The lock on logs/ keeps out a second command.
            stack.enter_context(lock_folder(out, is_shared=True))
            (out / "logs").mkdir(exist_ok=True)
            stack.enter_context(lock_folder(out / "logs"))
            (out / PROGRESS_FILE).touch()
        except OSError as error:
            raise ConfigurationError(
                f"--out: {out} cannot be used as a folder: {error.strerror or error}."
            ) from error
        yield


def check_unused(out: Path) -> None:
    """Raises ConfigurationError if `out` has a checkpoint, results or other programs' files."""
    check_format(out)
    has_results = (out / "model.safetensors").exists() or is_finished(out)
    if has_checkpoint(out):
        raise ConfigurationError(
            f"--out: {out} is not empty. Name another folder, remove it, or continue its run with "
            "lasgd train --resume."
        )
    if has_results or _has_foreign_files(out):
        raise ConfigurationError(f"--out: {out} is not empty. Name another folder or remove it.")


def _has_foreign_files(folder: Path) -> bool:
    """Returns whether a folder has contents although no run has written to it."""
    names = {path.name for path in folder.glob("*")} - {"checkpoints", "logs"}
    return bool(names) and PROGRESS_FILE not in names  # the first file that every run creates


class RankFolderLock:
    """Registers one rank in a run folder.

    The rank locks ranks/RUN/RANK.lock while it is alive. RUN is a hash of `run_id`.

    Raises ConfigurationError if another run is using the folder, or if the folder holds a finished
    run or the files of another program.
    """

    def __init__(self, folder: Path, rank: int, run_id: str):
        self._rank = rank
        self._elsewhere: list[int] = []
        self._run_file = folder / "run.json"
        self._registry = folder / "ranks" / f"{zlib.crc32(run_id.encode()):08x}"
        # An error releases the locks that have been acquired so far. Otherwise `close` does.
        with contextlib.ExitStack() as locks:
            try:
                self._register(folder, locks)
            except OSError as error:
                raise ConfigurationError(
                    f"run: {folder} cannot be used as a folder: {error.strerror}."
                ) from error
            self._locks = locks.pop_all()

    def _register(self, folder: Path, locks: contextlib.ExitStack) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        _acquire(folder, locks, is_shared=True)  # which shows that a run is in progress
        _check_reusable(folder)
        # This file must exist before ranks/ does, so that the check passes on the other ranks.
        (folder / PROGRESS_FILE).touch()

        # The rank takes its own lock before it looks for other runs' locks. Of two runs that
        # start at the same time, at least one therefore sees the other.
        self._registry.mkdir(parents=True, exist_ok=True)
        self._lock_file(self._rank).touch()
        _acquire(self._lock_file(self._rank), locks)
        for path in folder.glob("ranks/*/*.lock"):
            if path.parent != self._registry and is_locked(path):
                raise _in_use_error(folder)

        files.remove(self._run_file)  # it describes the previous attempt

    def find_moved(self, registered: Sequence[int]) -> None:
        """Notes which live, `registered` ranks used this folder only in an earlier attempt."""
        self._elsewhere = [rank for rank in registered if is_locked(self._lock_file(rank)) is False]

    def shares_folder_with(self, rank: int) -> bool:
        """Returns whether `rank` has registered in this folder, and not on another host's disk."""
        return rank not in self._elsewhere and self._lock_file(rank).exists()

    def is_last(self) -> bool:
        """Returns whether all ranks have released the run folder. Call it after `close`."""
        return all(is_locked(path) is False for path in self._registry.glob("*.lock"))

    def wait_turn(self, preceding: Sequence[int]) -> bool:
        """Blocks until it is known whether this rank has to write run.json.

        Returns False once another rank has written it, and True once all `preceding` ranks have
        exited without doing so.
        """
        lower_locks = [self._lock_file(rank) for rank in preceding]
        while True:
            # The locks are read first. In the other order, a rank could write run.json and exit
            # between the two reads, and its file would be overwritten.
            is_lowest = not any(map(is_locked, lower_locks))
            if self._run_file.exists():
                return False
            if is_lowest:
                return True
            time.sleep(POLL_INTERVAL_S)

    def close(self) -> None:
        """Releases the locks and keeps the files. Calling it twice is harmless."""
        with contextlib.suppress(OSError):  # the file system has no locks
            self._locks.close()

    def _lock_file(self, rank: int) -> Path:
        return self._registry / f"{rank}.lock"


def _acquire(path: Path, locks: contextlib.ExitStack, is_shared: bool = False) -> None:
    """Locks `path` until `locks` is closed."""
    descriptor = locks.enter_context(lock_folder(path, is_shared))
    # Closing the descriptor would not release a lock that forked data loader workers have
    # inherited.
    locks.callback(files.unlock, descriptor)


def _check_reusable(folder: Path) -> None:
    """Raises ConfigurationError unless `lasgd.attach` may start or resume a run in `folder`."""
    check_format(folder)
    if is_finished(folder):
        hint = ", or pass a larger budget to extend it" if has_checkpoint(folder) else ""
        raise ConfigurationError(
            f"run: {folder} holds a finished run. Choose another folder or remove it{hint}."
        )
    if _has_foreign_files(folder):
        raise ConfigurationError(
            f"run: {folder} is not empty and is not a run folder. Choose another folder."
        )


def new_run_path(name: str) -> Path:
    """Returns an unused path runs/NAME-TIME, with a numeric suffix if needed.

    Does not create the folder.
    """
    base = Path("runs") / f"{name}-{time.strftime('%Y%m%d-%H%M%S')}"
    folder = base
    number = 1
    while folder.exists():
        number += 1
        folder = base.with_name(f"{base.name}-{number}")
    return folder
