"""The report format of all benchmarks: run card, bars (pass/fail thresholds) and the final line of
JSON.
"""

import argparse
import datetime
import json
import math
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).resolve().parents[1]
RESULTS = FOLDER / "results"

Value = float | bool | None

Result = Mapping[str, Any]
"""A stored benchmark result, in the format of `Report.as_json`."""


def read_results(folder: Path = RESULTS) -> dict[str, Result]:
    """Returns all stored benchmark results, keyed by file name without the suffix."""
    return {
        path.stem: json.loads(path.read_text(encoding="utf-8"))
        for path in sorted(folder.glob("*.json"))
    }


@dataclass(frozen=True)
class Bar:
    """A measured value and its pass/fail threshold.

    A `value` of None means that it was not measured.
    """

    what: str
    value: Value
    at_least: float | None = None
    at_most: float | None = None
    """If neither bound is given, `value` is a boolean that must be true."""
    unit: str = ""
    value_range: tuple[float, float] | None = None
    """The minimum and maximum of the measurements that `value` summarizes."""

    @property
    def text(self) -> str:
        """The formatted threshold, such as `>= 0.97`."""
        if self.at_least is not None:
            return f">= {self.at_least:g}{self.unit}"
        if self.at_most is not None:
            return f"<= {self.at_most:g}{self.unit}"
        return "true"

    @property
    def holds(self) -> bool | None:
        """Whether the value meets the threshold, or None if it was not measured.

        NaN always fails.
        """
        if self.value is None:
            return None
        if self.at_least is not None:
            return self.value >= self.at_least
        if self.at_most is not None:
            return self.value <= self.at_most
        return self.value is True


@dataclass
class Report:
    """Collects the measurements (`figures`), bars and notes of one benchmark."""

    benchmark: str
    card: dict[str, Any]
    figures: dict[str, Any] = field(default_factory=dict)
    bars: list[Bar] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def add(self, bar: Bar) -> None:
        """Adds a bar and prints whether it holds."""
        self.bars.append(bar)
        verdict = {True: "holds", False: "MISSED", None: "not measured"}[bar.holds]
        print(
            f"  {verdict:12}  {bar.what}: {format_value(bar.value)}{bar.unit}  ({bar.text})",
            flush=True,
        )

    @property
    def holds(self) -> bool | None:
        """True if no bar was missed, None if nothing was measured at all."""
        verdicts = [bar.holds for bar in self.bars if bar.holds is not None]
        return all(verdicts) if verdicts else None

    def as_json(self) -> dict[str, Any]:
        """Returns the report as a JSON-serializable dict."""
        bars = [
            {
                "what": bar.what,
                "value": bar.value,
                "among": bar.value_range,
                "unit": bar.unit,
                "bar": bar.text,
                "holds": bar.holds,
            }
            for bar in self.bars
        ]
        return _jsonable(
            {
                "benchmark": self.benchmark,
                "holds": self.holds,
                "bars": bars,
                "figures": self.figures,
                "notes": self.notes,
                "card": self.card,
            }
        )

    def store(self, out: Path) -> None:
        """Writes the report to `out` atomically."""
        from lasgd.records.folder.run_info import write_json_atomically

        out.parent.mkdir(parents=True, exist_ok=True)
        write_json_atomically(out, self.as_json())

    def finish(self, out: Path | None) -> int:
        """Stores the JSON in `out`, if given, prints it as the last line, and returns the exit
        code.
        """
        if out is not None:
            self.store(out)
        print(json.dumps(self.as_json(), allow_nan=False), flush=True)
        return 1 if self.holds is False else 0


def make_parser(benchmark: str, description: str | None) -> argparse.ArgumentParser:
    """Returns an argument parser with the options common to all benchmarks."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--out",
        type=Path,
        help=f"where the JSON is stored; default benchmarks/results/{benchmark}.json",
    )
    parser.add_argument(
        "--quick",
        action="store_true",
        help="run a short smoke test; its result is stored only with --out",
    )
    parser.add_argument("--seed", type=int, default=0)
    return parser


def result_path(
    benchmark: str, arguments: argparse.Namespace, is_complete: bool = True
) -> Path | None:
    """Returns `--out` if given, the default result file for a complete measurement, and None
    otherwise.
    """
    if arguments.out is not None:
        return arguments.out
    return RESULTS / f"{benchmark}.json" if is_complete and not arguments.quick else None


def run_card(settings: dict[str, Any], seeds: Iterable[int]) -> dict[str, Any]:
    """Returns the command, date, settings, seeds, versions and CPU of this run, without host names
    or paths.
    """
    from lasgd.records.folder.run_info import environment

    versions = environment()
    return {
        "command": _command(sys.argv),
        "date": datetime.datetime.now(datetime.UTC).date().isoformat(),
        "seeds": list(seeds),
        "settings": _jsonable(settings),
        "commit": _commit(),
        **{key: versions.get(key) for key in ("lasgd", "torch", "python", "cpu", "cpu_count")},
    }


def format_value(value: Value) -> str:
    """Formats a number with four significant digits, and a boolean as yes or no."""
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return f"{value:.4g}"


def _command(argv: Sequence[str]) -> str:
    # Directories are specific to the machine, so only the last component of each path is recorded.
    # A unit such as Gbit/s is no path.
    words = [re.sub(r"[^=\s]*(?<!bit)/", "", word.rstrip("/")) for word in argv[1:]]
    return shlex.join(
        ["python", "/".join(["benchmarks", *Path(argv[0]).resolve().parts[-2:]]), *words]
    )


def _commit() -> str | None:
    """Returns the current commit, or None outside a git checkout.

    It is followed by `+` if any file but a stored result has changes.
    """
    commit = git("rev-parse", "--short=12", "HEAD")
    changes = git("status", "--porcelain", "--untracked-files=no", "--", ":/", ":!results")
    if commit is None:
        return None
    return commit if changes == "" else f"{commit}+"


def git(*arguments: str) -> str | None:
    """Returns what git prints in the benchmarks' folder, or None if it fails."""
    try:
        process = subprocess.run(
            ["git", *arguments],
            cwd=FOLDER,
            capture_output=True,
            encoding="utf-8",
            timeout=30,
            check=True,
            env={**os.environ, "GIT_OPTIONAL_LOCKS": "0"},
        )
    except (OSError, subprocess.SubprocessError):
        return None
    return process.stdout.strip()


def extract_commit(commit: str, folder: Path) -> Path:
    """Writes the files of an earlier commit into `folder`, and returns that."""
    archive = subprocess.check_output(["git", "archive", commit], cwd=FOLDER.parent)
    subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
    return folder


def commits(result: Result) -> list[str]:
    """Returns the commits at which the parts of a stored result were measured."""
    runs = result["figures"].get("runs", {})
    parts = [*runs.values(), result["card"]]
    return list(dict.fromkeys(str(part["commit"]) for part in parts))


def _jsonable(value: Any) -> Any:
    if isinstance(value, dict):
        return {str(key): _jsonable(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_jsonable(item) for item in value]
    if isinstance(value, Path):
        return value.name
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return value
