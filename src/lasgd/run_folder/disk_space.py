"""A disk that becomes full: says so before the results are lost, and keeps them elsewhere if they do not fit."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from lasgd.errors import LasgdError

SPARE_BYTES = 5 * 10**6
"""For run.json, the timeline and the logs, beside the model."""


class DiskSpaceMonitor:
    """Looks at the disk of a run folder before and during the run, and calls `note` at most once for each.

    It is an output of the logbook, whose thread looks once a second.
    """

    def __init__(self, out: Path, planned: Mapping[str, int], note: Callable[[str], None]):
        """`planned`: what the run may write at most, in bytes, by its purpose. The first is the final model."""
        self._out, self._note = out, note
        self._results = next(iter(planned.values())) + SPARE_BYTES
        free = self._free()
        if free is not None and free < sum(planned.values()) + SPARE_BYTES:
            parts = ", ".join(f"{_megabytes(size)} for {purpose}" for purpose, size in planned.items() if size)
            note(
                f"the disk of {out} has {_megabytes(free)} left, and this run may need {parts}. Make room, name "
                "another --out, or take fewer --checkpoints and --evaluations"
            )
        self._is_low = False

    def add(self, entry: object) -> None:
        """Looks once more."""
        free = self._free()
        if free is not None and free < self._results and not self._is_low:
            self._is_low = True
            self._note(
                f"the disk of {self._out} is nearly full: {_megabytes(free)} left, and the results need "
                f"{_megabytes(self._results)}. Make room before the run ends"
            )

    def close(self) -> None:
        """There is nothing to close."""

    def _free(self) -> int | None:
        with suppress(OSError):  # some file systems do not say
            return shutil.disk_usage(self._out).free
        return None


class FallbackWriter:
    """Takes the results of a run. What the run folder cannot take goes to a new one elsewhere, and a note says so."""

    def __init__(self, out: Path, note: Callable[[str], None]):
        self._folders, self._note = [out], note

    def write(self, write: Callable[[Path], None]) -> None:
        """Calls `write` with the folder in which to write. Raises its LasgdError if no other folder takes it either."""
        try:
            write(self._folders[-1])
        except LasgdError as error:
            for place in (Path.home, tempfile.gettempdir):  # either may fail, too
                with suppress(LasgdError, OSError, RuntimeError):
                    folder = Path(tempfile.mkdtemp(prefix=f"lasgd-{self._folders[0].resolve().name}-", dir=place()))
                    try:
                        write(folder)
                    except BaseException:
                        shutil.rmtree(folder, ignore_errors=True)
                        raise
                    self._folders.append(folder)
                    self._note(f"{error} It is in {folder} instead, and so are all results written after it")
                    return
            raise

    def write_last(self, write: Callable[[Path], None]) -> None:
        """The same for a small file that names the others' place. The run folder takes it too, if there is room."""
        self.write(write)
        if len(self._folders) > 1:
            with suppress(LasgdError):
                write(self._folders[0])


def _megabytes(size: float) -> str:
    return f"{size / 1e6:,.0f} MB"
