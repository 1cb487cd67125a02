"""The command `lasgd watch`, which shows a running training from its run folder."""

from __future__ import annotations

import json as text
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter

from lasgd.processes.output import print_line
from lasgd.processes.signals import raise_on_sigint
from lasgd.recipe.display.live import ProgressDisplay, print_summary
from lasgd.recipe.display.run_watcher import LOOK_EVERY_S, show
from lasgd.run_folder.records import as_json
from lasgd.run_folder.status import RunStatus, newest_run, read_status

HELP = (
    "Show a running training: its progress, its loss and a line for each rank.\n\n"
    "The run may be one of `lasgd train`, or of your own loop with lasgd.attach(run=...). The command only reads the "
    "run folder, so it can start and end at any time. It ends by itself when the run does: with exit code 0 if the run "
    "has finished, and 1 if it has not."
)

_RUN = "The run folder. Default: the newest one in runs/."
_JSON = "Print the present state once, as a JSON object for scripts."


def watch(
    run: Annotated[Path | None, Parameter(help=_RUN)] = None,
    /,
    *,
    json: Annotated[bool, Parameter(help=_JSON)] = False,
) -> int:
    """Watches the run until it ends; returns the exit code. Raises ConfigurationError."""
    folder = newest_run(Path("runs")) if run is None else run
    if json:
        print_line(_as_text(folder, read_status(folder)))
        return 0
    with raise_on_sigint():  # so that Ctrl-C shows the cursor again
        seen = _wait_end(folder)
    if seen.run is not None:
        print_summary(seen.run, out=str(folder))
    else:
        print_line(f"the training in {folder} is gone: none of its processes is left, and none has said why")
    return 0 if seen.status == "finished" else 1


def _wait_end(folder: Path) -> RunStatus:
    """Shows the run until there is nothing more to come."""
    seen = read_status(folder)
    if seen.status != "running":
        return seen
    with ProgressDisplay(str(folder)) as display:
        while seen.status == "running":
            show(display, seen)
            time.sleep(LOOK_EVERY_S)
            seen = read_status(folder)
    return seen


def _as_text(folder: Path, seen: RunStatus) -> str:
    latest: dict[str, Any] = dict(seen.lines[-1]) if seen.lines else {}
    ranks: Mapping[str, list[Any]] = latest.get("ranks") or {"rank": []}
    rows = [{name: values[at] for name, values in ranks.items()} for at in range(len(ranks["rank"]))]
    state = {"folder": str(folder), "status": seen.status, "silent_s": round(seen.silent_s, 1)}
    error = None if seen.run is None else seen.run.get("error")
    return text.dumps(as_json({**state, "error": error, **latest, "ranks": rows}))
