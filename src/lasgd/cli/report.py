"""The command `lasgd report`, which writes the report of a run, or of one or more comparisons."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from lasgd.errors import ConfigurationError
from lasgd.processes.output import print_line

HELP = (
    "Write report.html and report.md from the folder of a run, or of one or more comparisons.\n\n"
    "report.html needs no other file and no network. Several folders become one report, in which the folder's name "
    "distinguishes entries that are called the same."
)

_FOLDERS = "A run folder, or folders that `lasgd compare` wrote."
_OUT = "Folder for the report. Default: the run's or the comparison's own. Required for several comparisons."


def report(
    *folders: Annotated[Path, Parameter(help=_FOLDERS)],
    out: Annotated[Path | None, Parameter(help=_OUT)] = None,
) -> int:
    """Writes the report; returns the exit code. Raises LasgdError."""
    given = list(folders)
    if not given:
        raise ConfigurationError("lasgd report needs the folder of a run or a comparison, as in lasgd report runs/one.")
    if out is None and len(given) > 1:
        raise ConfigurationError("a report of several folders needs a folder of its own: give --out DIR.")
    from lasgd.lab.report.writer import write  # needs the extra `compare`, which `lasgd train` does without

    for path in write(given, out or given[0]):
        print_line(f"report: {path}")
    return 0
