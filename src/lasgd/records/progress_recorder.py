"""Writes the live statistics of any kind of run to its folder."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from lasgd.records.folder.lock import RankFolderLock
from lasgd.records.folder.progress import ProgressWriter
from lasgd.records.metrics_logger import LogEntry


class ProgressRecorder:
    """A sink of a `MetricsLogger`, whose output `lasgd watch` reads."""

    def __init__(self, folder: str | os.PathLike[str]):
        self.folder = Path(folder)
        self._notes: list[str] = []
        self._progress = ProgressWriter(self.folder)

    def register(self, rank: int, run_id: str, settings: Mapping[str, Any]) -> None:
        """Locks the folder. Raises ConfigurationError if it is in use, or has other contents."""
        self._settings = dict(settings)
        self._registration = RankFolderLock(self.folder, rank, run_id)

    def add(self, entry: LogEntry) -> None:
        """Writes the latest statistics. Raises OSError or LasgdError."""
        line = asdict(entry.stats) | {"logged": entry.logged}
        title = f"{self._settings['algorithm']}: {self._settings['model']}"
        details = {name: line.pop(name) for name in ("ranks", "summary") if name in line}
        self._progress.write(line, title=title, notes=self._notes, **details)

    def close(self) -> None:
        """Does nothing, because each entry is written at once."""

    def release(self) -> None:
        """Releases this rank's locks on the run folder. Calling it twice is harmless."""
        self._registration.close()
