"""The command `lasgd report`, which writes the report of a run, or of one or more comparisons."""

from __future__ import annotations

from pathlib import Path

from lasgd.launcher.processes.safe_output import print_line
from lasgd.library.common.errors import ConfigurationError

HELP = (
    "Write report.html and report.md from the folder of a run, or of one or more comparisons.\n\n"
    "report.html is self-contained. Several folders are combined into one report, in which the "
    "folder name distinguishes entries with the same label."
)


def report(*folders: Path, out: Path | None = None) -> int:
    """Runs `lasgd report` and returns its exit code.

    Args:
        folders: A run folder, or folders written by `lasgd compare`.
        out: Folder for the report. Default: the input folder. Required if there are several.
    """
    if not folders:
        raise ConfigurationError(
            "lasgd report needs the folder of a run or a comparison, as in lasgd report runs/one."
        )
    first, *others = folders
    if out is None and others:
        raise ConfigurationError(
            "a report of several folders needs a folder of its own: give --out DIR."
        )
    from lasgd.lab.report.writer import write_report  # requires the `compare` extra

    for path in write_report(list(folders), out or first):
        print_line(f"report: {path}")
    return 0
