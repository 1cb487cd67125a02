"""The `lasgd watch` command, which displays the live progress of a run."""

from __future__ import annotations

import time
from collections.abc import Mapping
from json import dumps
from pathlib import Path
from typing import Any

from lasgd.commands.program_display import watch_program
from lasgd.launcher.processes.notices import list_logs
from lasgd.launcher.processes.safe_output import print_line
from lasgd.library.common.signals import raise_on_sigint
from lasgd.library.run_folder.records import as_json
from lasgd.library.run_folder.status import RunStatus, newest_run, read_status
from lasgd.recipe.display.live import POLL_INTERVAL_S, ProgressDisplay, print_summary, show_status

HELP = (
    "Monitor a training run.\n\nFor an unchanged program under `lasgd run`, it shows who has "
    "joined or left, each machine's share and the speed-up. For `lasgd train` and for your own "
    "loop with lasgd.attach(run=...), it shows the progress, the loss and the state of each rank. "
    "It only reads files, so you can start and stop it at any time. It exits when the run ends, "
    "with code 0 if the run finished and 1 otherwise."
)


def watch(run: Path | None = None, /, *, json: bool = False) -> int:
    """Runs `lasgd watch` and returns its exit code.

    Args:
        run: The run folder. Default: the newest one in runs/, or this user's newest `lasgd run`.
        json: Print the current state once, as a JSON object.
    """
    log = None if run else _newer_log(Path("runs"))
    if log is not None:
        return watch_program(log, json)
    folder = run or newest_run(Path("runs"))
    if json:
        print_line(_format_json(folder, read_status(folder)))
        return 0
    with raise_on_sigint():  # so that Ctrl-C restores the cursor
        current = _wait_end(folder)
    if current.run is not None:
        print_summary(current.run, out=str(folder))
    else:
        print_line(
            f"the run in {folder} has stopped: all its processes exited without recording a reason"
        )
    return 0 if current.status == "finished" else 1


def _newer_log(runs: Path) -> Path | None:
    """Returns the log of an unchanged program, unless a folder in `runs` has been written since."""
    logs = list_logs()
    times_s = [path.stat().st_mtime for path in runs.glob("*/*") if path.is_file()]
    if logs and logs[-1].stat().st_mtime > max(times_s, default=0.0):
        return logs[-1]
    return None


def _wait_end(folder: Path) -> RunStatus:
    """Displays the progress of the run until it ends, and returns its final status."""
    current = read_status(folder)
    if current.status != "running":
        return current
    with ProgressDisplay(str(folder)) as display:
        while current.status == "running":
            show_status(display, current)
            time.sleep(POLL_INTERVAL_S)
            current = read_status(folder, current)
    return current


def _format_json(folder: Path, current: RunStatus) -> str:
    state: dict[str, Any] = {
        "folder": str(folder),
        "status": current.status,
        "silent_s": round(current.silent_s, 1),
        "error": None,
    }
    if current.run is not None:
        state["error"] = current.run.get("error")
    if current.lines:
        state.update(current.lines[-1])
    # progress.jsonl has one list per statistic. The output has one object per rank.
    columns: Mapping[str, list[Any]] = state.get("ranks") or {"rank": []}
    rows = []
    for index in range(len(columns["rank"])):
        rows.append({name: values[index] for name, values in columns.items()})
    state["ranks"] = rows
    return dumps(as_json(state))
