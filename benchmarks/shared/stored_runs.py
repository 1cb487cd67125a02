"""Measures a benchmark in parts: every run is added to the stored result when it ends, and is not
repeated.
"""

import argparse
import contextlib
import fcntl
import json
import os
import threading
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from shared.reporting import Bar, Report, result_path

Runs = Mapping[str, Mapping[str, Any]]
"""The records of runs, by name."""


def add_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options that `StoredRuns` reads."""
    parser.add_argument("--jobs", type=int, default=1, help="the number of runs at the same time")
    parser.add_argument(
        "--again", action="store_true", help="repeat the selected runs even if they are stored"
    )


class StoredRuns:
    """The runs in a result file, which several processes may extend at the same time."""

    def __init__(
        self,
        benchmark: str,
        arguments: argparse.Namespace,
        card: dict[str, Any],
        bars: Callable[[Runs], Iterable[Bar]],
    ):
        """`bars` derives the bars from whichever runs exist."""
        self._report, self._bars, self._arguments = Report(benchmark, card), bars, arguments
        self._path, self._lock = result_path(benchmark, arguments), threading.Lock()
        self.runs: dict[str, Any] = self._read()

    def measure(
        self, runs: Mapping[str, Callable[[], Mapping[str, Any]]], keep: bool = False
    ) -> None:
        """Measures those of `runs` that are not stored yet, or with --again and without `keep` all
        of them.
        """
        names = [
            name for name in runs if name not in self.runs or (self._arguments.again and not keep)
        ]
        with ThreadPoolExecutor(1 if keep else self._arguments.jobs) as pool:
            for future in [
                pool.submit(lambda name: self.add(name, runs[name]()), name) for name in names
            ]:
                future.result()

    def finish(self) -> int:
        """Prints the bars and the JSON, and returns the exit code."""
        self._update({})
        bars, self._report.bars = self._report.bars, []
        for bar in bars:
            self._report.add(bar)
        return self._report.finish(None)

    def add(self, name: str, record: Mapping[str, Any]) -> None:
        """Stores a run, in place of any earlier one with that name."""
        numbers = (
            f"{key} {value:.5g}" for key, value in record.items() if isinstance(value, int | float)
        )
        print(f"    {name}: {', '.join(numbers)}", flush=True)
        self._update({name: {**record, "commit": self._report.card["commit"]}})

    def _read(self) -> dict[str, Any]:
        exists = self._path is not None and self._path.exists()
        return (
            json.loads(self._path.read_text())["figures"]["runs"] if self._path and exists else {}
        )

    def _update(self, new: Runs) -> None:
        with self._lock, contextlib.ExitStack() as stack:
            if self._path is not None:
                self._path.parent.mkdir(parents=True, exist_ok=True)
                stack.callback(os.close, folder := os.open(self._path.parent, os.O_RDONLY))
                fcntl.flock(folder, fcntl.LOCK_EX)
            self.runs = self.runs | self._read() | dict(new)
            self._report.figures, self._report.bars = (
                {"runs": self.runs},
                list(self._bars(self.runs)),
            )
            if self._path is not None:
                self._report.store(self._path)
