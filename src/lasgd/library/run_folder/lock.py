"""File locks that keep two runs from using the same run folder, and that reveal which ranks share one."""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import os
import shutil
import tempfile
import time
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from shlex import quote

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.run_folder.progress import PROGRESS_FILE
from lasgd.library.run_folder.records import (
    file_version,
    has_checkpoint,
    is_finished,
    is_safe_to_overwrite,
)

POLL_INTERVAL_S = 0.05


@contextlib.contextmanager
def lock_folder(path: Path, mode: int = fcntl.LOCK_EX) -> Iterator[int]:
    """Locks an existing folder or file with `flock`, exclusively by default, and yields the file descriptor.

    Raises ConfigurationError if another process holds a conflicting lock. Does nothing on a file
    system without locks. On network file systems, the lock on a folder is visible only to processes
    of the same host.
    """
    # NFS locks need write access
    descriptor = os.open(path, os.O_RDONLY if path.is_dir() else os.O_RDWR)
    try:
        try:
            fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError) as error:
            raise _in_use_error(path) from error
        except OSError:
            pass
        yield descriptor
    finally:
        os.close(descriptor)


def is_locked(path: Path) -> bool | None:
    """Returns whether a process holds a lock on a folder or file, or None if that cannot be determined."""
    # Files are only locked exclusively, so a shared lock detects that without disturbing concurrent
    # checks.
    mode = fcntl.LOCK_EX if path.is_dir() else fcntl.LOCK_SH
    try:
        with lock_folder(path, mode) as descriptor:
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # fails on a file system without locks
    except ConfigurationError:
        return True
    except OSError:
        return None
    return False


def _in_use_error(path: Path) -> ConfigurationError:
    return ConfigurationError(
        f"another lasgd process is using {path}. Wait for it to end, or choose another folder."
    )


@contextlib.contextmanager
def prepare_run_folder(
    out: Path, resume: Path | None, multi_host: bool = False, extends: bool = False
) -> Iterator[None]:
    """Creates the run folder of a command such as `lasgd train`, and locks it for the duration of the block.

    `resume` is the folder of the run to continue, if any. It may be finished only if the command
    `extends` it. Raises ConfigurationError if the run would overwrite the contents of `out`, if
    another run is using it, or if there is no checkpoint to resume from.
    """
    if resume is not None and is_finished(resume) and not extends:
        raise ConfigurationError(
            f"--resume: the run in {resume} is finished, there is nothing to continue. Its model "
            f"is {resume / 'model.safetensors'}. To train longer, add a larger total of --epochs, "
            "--samples or --seconds."
        )
    # another host may send one
    if resume is not None and not (multi_host or has_checkpoint(resume)):
        raise ConfigurationError(
            f"--resume: {resume} holds no checkpoint to continue from. Start a new run."
        )
    resumes_in_place = resume is not None and out.exists() and out.samefile(resume)
    with contextlib.ExitStack() as stack:
        try:
            out.mkdir(parents=True, exist_ok=True)
            stack.enter_context(lock_folder(out))
            if not resumes_in_place and not is_safe_to_overwrite(out):
                can_resume = has_checkpoint(out) and not is_finished(out)
                hint = (
                    f", or continue its run with lasgd train --resume {quote(str(out))}"
                    if can_resume
                    else ""
                )
                raise ConfigurationError(
                    f"--out: {out} is not empty. Name another folder or remove it{hint}."
                )
            (out / "logs").mkdir(exist_ok=True)
            tempfile.TemporaryFile(dir=out).close()  # checks that the folder is writable
        except OSError as error:
            raise ConfigurationError(
                f"--out: {out} cannot be used as a folder: {error.strerror or error}."
            ) from error
        shutil.rmtree(out / "ranks", ignore_errors=True)
        yield


class RankFolderLock:
    """Registers one rank in a run folder, through a lock file that it holds while it is alive and a report file.

    The files are ranks/RUN/RANK.lock and RANK.json, where RUN is a hash of `run_id`. Raises
    ConfigurationError if another run is using the folder. With `validate`, also raises it unless
    the folder is empty or contains an unfinished run of `lasgd.attach(run=...)`.
    """

    def __init__(self, folder: Path, rank: int, run_id: str, validate: bool = True):
        self._rank = rank
        self._run_file = folder / "run.json"
        self._registry = folder / "ranks" / f"{zlib.crc32(run_id.encode()):08x}"
        with contextlib.ExitStack() as locks:

            def acquire(path: Path, mode: int) -> None:
                # Closing the descriptor would not release a lock that forked data loader workers
                # have inherited.
                locks.callback(
                    fcntl.flock, locks.enter_context(lock_folder(path, mode)), fcntl.LOCK_UN
                )

            try:
                folder.mkdir(parents=True, exist_ok=True)
                if validate:
                    acquire(folder, fcntl.LOCK_SH)
                    _check_reusable(folder)
                    # before ranks/, so that the check passes on the other ranks
                    (folder / PROGRESS_FILE).touch()
                self._registry.mkdir(parents=True, exist_ok=True)
                self._lock_file(rank).touch()
                acquire(self._lock_file(rank), fcntl.LOCK_EX)
                if any(
                    is_locked(path)
                    for path in folder.glob("ranks/*/*.lock")
                    if path.parent != self._registry
                ):
                    raise _in_use_error(folder)
                # from the previous attempt
                (self._registry / f"{rank}.json").unlink(missing_ok=True)
                if validate:
                    # it describes how the previous attempt ended
                    self._run_file.unlink(missing_ok=True)
            except OSError as error:
                raise ConfigurationError(
                    f"run: {folder} cannot be used as a folder: {error.strerror}."
                ) from error
            self._locks = locks.pop_all()
        self._initial_version = file_version(self._run_file)

    def shares_folder_with(self, rank: int) -> bool:
        """Returns whether `rank` has registered in the same run folder, rather than on another host's disk."""
        return self._lock_file(rank).exists()

    def is_last(self) -> bool:
        """Returns whether all ranks have released the run folder. Call it after `close`."""
        return all(is_locked(path) is False for path in self._registry.glob("*.lock"))

    def wait_turn(self, members: Sequence[int]) -> bool:
        """Blocks until another rank writes run.json (returns False) or all lower `members` exit without (True)."""
        while True:
            is_lowest = not any(
                is_locked(self._lock_file(rank)) for rank in members if rank < self._rank
            )
            is_written = file_version(self._run_file) != self._initial_version
            if is_lowest or is_written:
                return not is_written
            time.sleep(POLL_INTERVAL_S)

    def save_report(self, report: str) -> None:
        """Replaces this rank's report file.

        Ignores I/O errors, because the file is only read after a crash.
        """
        temporary = self._registry / f"{self._rank}.new"
        with contextlib.suppress(OSError):
            temporary.write_text(report, encoding="utf-8")
            temporary.replace(temporary.with_suffix(".json"))

    def read_report(self, rank: int) -> bytes:
        """Returns the latest report that `rank` has saved in the run folder.

        Raises OSError if there is none.
        """
        return (self._registry / f"{rank}.json").read_bytes()

    def close(self) -> None:
        """Releases the locks and keeps the files. Calling it twice is harmless."""
        with contextlib.suppress(OSError):  # the file system has no locks
            self._locks.close()

    def _lock_file(self, rank: int) -> Path:
        return self._registry / f"{rank}.lock"


def _check_reusable(folder: Path) -> None:
    if is_finished(folder):
        hint = ", or pass a larger budget to extend it" if has_checkpoint(folder) else ""
        raise ConfigurationError(
            f"run: {folder} holds a finished run. Choose another folder or remove it{hint}."
        )
    has_files = any(path.name != "checkpoints" for path in folder.iterdir())
    if has_files and (not (folder / PROGRESS_FILE).exists() or (folder / "settings.json").exists()):
        raise ConfigurationError(
            f"run: {folder} is not empty and was not written by attach. Choose another folder."
        )


def new_run_path(name: str) -> Path:
    """Returns an unused path runs/NAME-TIME, with a numeric suffix if needed.

    Does not create the folder.
    """
    base = Path("runs") / f"{name}-{time.strftime('%Y%m%d-%H%M%S')}"
    numbered = (base.with_name(f"{base.name}-{number}") for number in itertools.count(2))
    return next(folder for folder in itertools.chain([base], numbered) if not folder.exists())
