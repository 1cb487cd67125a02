"""Reserves a folder for one run, so that two runs do not write over each other's checkpoints and results."""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from shlex import quote

from lasgd.errors import ConfigurationError
from lasgd.run_folder.progress import PROGRESS_FILE as PROGRESS
from lasgd.run_folder.records import has_checkpoint, is_finished, is_safe_to_overwrite

RUN = "run"
"""The file in ranks/ that names the run whose ranks share the folder."""
PREPARED_S = 5.0
"""Longest wait for another rank that prepares the folder."""


@contextlib.contextmanager
def lock_folder(folder: Path) -> Iterator[int]:
    """Within the block, other processes that call this function with the existing `folder` get a ConfigurationError.

    The folder itself is locked, so no lock file is left behind. Yields the descriptor that holds the lock. The lock
    lasts until this process and all children that inherited the descriptor have ended. Network file systems do not
    tell other hosts of it, so the block keeps out processes of this host only.
    """
    descriptor = os.open(folder, os.O_RDONLY)  # ranks do not inherit it, so none can hold the lock after the run
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError) as error:
            raise ConfigurationError(
                f"another lasgd process is at work in {folder}. Wait for it to end, or name another folder."
            ) from error
        except OSError:
            pass  # this file system has no locks
        yield descriptor
    finally:
        os.close(descriptor)


def is_deserted(folder: Path) -> bool:
    """Whether no process of this host is at work in the folder. False also if the file system has no locks."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    except OSError:
        return False
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def prepare_run_folder(out: Path, resume: Path | None, on_several_hosts: bool = False) -> Iterator[None]:
    """Creates the run folder `out`; within the block, no other run can use it.

    `resume` is the folder of the run to continue, if any. Raises ConfigurationError if this run would write over the
    contents of `out`, if another run uses it, or if there is nothing to continue.
    """
    if resume is not None and is_finished(resume):
        raise ConfigurationError(
            f"--resume: the run in {resume} is finished, there is nothing to continue. Its model is "
            f"{resume / 'model.safetensors'}. To train longer, start a new run with a larger --samples or --epochs."
        )
    if resume is not None and not has_checkpoint(resume, on_several_hosts):
        raise ConfigurationError(
            f"--resume: {resume} holds no checkpoint of all its ranks to continue from. Start a new run."
        )
    continues = resume is not None and out.exists() and out.samefile(resume)
    with contextlib.ExitStack() as stack:
        try:
            out.mkdir(parents=True, exist_ok=True)
            stack.enter_context(lock_folder(out))
            if not continues and not is_safe_to_overwrite(out):
                can_go_on = has_checkpoint(out) and not is_finished(out)
                or_go_on = f", or continue its run with lasgd train --resume {quote(str(out))}" if can_go_on else ""
                raise ConfigurationError(f"--out: {out} is not empty. Name another folder or remove it{or_go_on}.")
            (out / "logs").mkdir(exist_ok=True)
            with tempfile.TemporaryFile(dir=out):
                pass
        except OSError as error:
            raise ConfigurationError(f"--out: {out} cannot be used as a folder: {error.strerror or error}.") from error
        yield


@contextlib.contextmanager
def claimed_for_loop(out: Path) -> Iterator[None]:
    """Creates the run folder `out` of a training loop of one's own; within the block, no other run can use it.

    An unfinished run of such a loop may be there: its script starts again, or resumes. Raises ConfigurationError if
    anything else is there, or if another run uses the folder.
    """
    with contextlib.ExitStack() as stack:
        try:
            out.mkdir(parents=True, exist_ok=True)
            stack.enter_context(lock_folder(out))
            _begin_loop(out)
        except OSError as error:
            raise ConfigurationError(f"run: {out} cannot be used as a folder: {error.strerror or error}.") from error
        yield


def _begin_loop(out: Path) -> None:
    if is_finished(out):
        raise ConfigurationError(f"run: {out} holds a finished run. Name another folder or remove it.")
    is_own = (out / PROGRESS).exists() and not (out / "settings.json").exists()
    if not is_own and any(out.iterdir()):
        raise ConfigurationError(
            f"run: {out} is not empty, and what it holds is not from a loop like this one. Name another folder."
        )
    (out / "run.json").unlink(missing_ok=True)  # it says how the run before has ended
    (out / PROGRESS).touch()


class SharedClaim:
    """`claimed_for_loop` for one of the ranks that share the folder, where ranks come and go.

    Each holds a shared lock. The one that finds nobody else there prepares the folder.
    """

    def __init__(self, out: Path, run: str):
        """`run`: a name that all ranks of the run know, and no other run at work. Raises ConfigurationError."""
        self._ranks = out / "ranks"
        try:
            out.mkdir(parents=True, exist_ok=True)
            self._descriptor = os.open(out, os.O_RDONLY)
            try:
                self._wait_shared(out, run)
            except BaseException:
                self.close()
                raise
        except OSError as error:
            raise ConfigurationError(f"run: {out} cannot be used as a folder: {error.strerror or error}.") from error

    def _wait_shared(self, out: Path, run: str) -> None:
        deadline_s = time.monotonic() + PREPARED_S
        while True:
            is_alone = self._lock(fcntl.LOCK_EX)
            if is_alone or (is_alone is None and self._run != run):
                _begin_loop(out)
                shutil.rmtree(self._ranks, ignore_errors=True)
                self._ranks.mkdir()
                (self._ranks / RUN).write_text(run)
            is_shared = self._lock(fcntl.LOCK_SH) is not False  # else another rank is preparing the folder
            if is_shared and self._run == run:
                return
            if is_shared or time.monotonic() > deadline_s:
                raise ConfigurationError(f"run: another run is at work in {out}. Name another folder.")
            time.sleep(0.01)

    @property
    def _run(self) -> str | None:
        with contextlib.suppress(OSError):
            return (self._ranks / RUN).read_text()

    def _lock(self, kind: int) -> bool | None:
        """Whether this rank has the lock now; None if this file system has none."""
        try:
            fcntl.flock(self._descriptor, kind | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError):
            return False
        except OSError:
            return None
        return True

    def is_last(self) -> bool:
        """Whether no other rank is at work in the folder. `close` has to follow, because this may give the lock up."""
        return self._lock(fcntl.LOCK_EX) is True

    def close(self) -> None:
        """Gives the folder back; may be called twice."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def new_run_path(name: str) -> Path:
    """An unused path runs/NAME-TIME, with a number behind it if needed. Does not create the folder."""
    first = Path("runs") / f"{name}-{time.strftime('%Y%m%d-%H%M%S')}"
    others = (first.with_name(f"{first.name}-{number}") for number in itertools.count(2))
    return next(folder for folder in itertools.chain([first], others) if not folder.exists())
