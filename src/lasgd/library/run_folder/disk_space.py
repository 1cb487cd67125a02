"""Warns when the disk of a run folder fills up, and writes results elsewhere if it is full."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from lasgd.library.common.errors import LasgdError

RESERVED_BYTES = 5 * 10**6
"""Disk space to reserve for run.json, the timeline and the logs, in addition to the model."""


class DiskSpaceMonitor:
    """A metrics sink that warns of low disk space, at most once before and once during the run."""

    def __init__(self, out: Path, planned: Mapping[str, int], warn: Callable[[str], None]):
        """`planned` maps each kind of output to its maximum size in bytes.

        The first entry is the final model.
        """
        self._out = out
        self._warn = warn
        model_bytes = next(iter(planned.values()))
        self._result_bytes = model_bytes + RESERVED_BYTES
        free = self._free_bytes()
        if free is not None and free < sum(planned.values()) + RESERVED_BYTES:
            sizes = ", ".join(
                f"{_format_mb(size)} for {purpose}" for purpose, size in planned.items() if size
            )
            warn(
                f"the disk of {out} has {_format_mb(free)} left, and this run may need {sizes}. "
                "Free space, use another --out, or reduce --checkpoints and --evaluations"
            )
        self._has_warned = False

    def add(self, entry: object) -> None:
        """Checks whether the final results still fit on the disk.

        The metrics logger calls it once a second.
        """
        free = self._free_bytes()
        if free is not None and free < self._result_bytes and not self._has_warned:
            self._has_warned = True
            self._warn(
                f"the disk of {self._out} is nearly full: {_format_mb(free)} left, and the results "
                f"need {_format_mb(self._result_bytes)}. Free space before the run ends"
            )

    def close(self) -> None:
        """Does nothing, because the monitor holds no resources."""

    def _free_bytes(self) -> int | None:
        with suppress(OSError):  # some file systems do not report their free space
            return shutil.disk_usage(self._out).free
        return None


class FullDiskFallbackWriter:
    """Writes results to the run folder, or to the home or temporary directory if that fails."""

    def __init__(self, out: Path, warn: Callable[[str], None]):
        self._folders = [out]  # followed by the fallback folders, of which the last is in use
        self._warn = warn

    def write(self, write: Callable[[Path], None]) -> None:
        """Calls `write(folder)` on the current folder, then on fallback folders.

        Raises LasgdError if all fail.
        """
        try:
            write(self._folders[-1])
        except LasgdError as error:
            for get_parent in (Path.home, tempfile.gettempdir):
                # Finding the parent directory can fail as well as writing to it.
                with suppress(LasgdError, OSError, RuntimeError):
                    folder = self._write_to_new_folder(write, get_parent())
                    self._folders.append(folder)
                    self._warn(
                        f"{error} It is in {folder} instead, and so are all results written "
                        "after it"
                    )
                    return
            raise

    def _write_to_new_folder(self, write: Callable[[Path], None], parent: Path | str) -> Path:
        """Calls `write` on a new folder in `parent` and returns it. A failure removes it again."""
        run_name = self._folders[0].resolve().name
        folder = Path(tempfile.mkdtemp(prefix=f"lasgd-{run_name}-", dir=parent))
        try:
            write(folder)
        except BaseException:
            shutil.rmtree(folder, ignore_errors=True)
            raise
        return folder

    def write_last(self, write: Callable[[Path], None]) -> None:
        """Writes a small final file such as run.json.

        After a fallback, also tries to write it to the run folder.
        """
        self.write(write)
        if len(self._folders) > 1:
            with suppress(LasgdError):
                write(self._folders[0])


def _format_mb(size: float) -> str:
    return f"{size / 1e6:,.0f} MB"
