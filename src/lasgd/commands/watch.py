"""The `lasgd watch` command, which displays the live progress of a run."""

from __future__ import annotations

import time
from dataclasses import asdict
from json import dumps
from pathlib import Path

from lasgd.lab.recipe.display import POLL_INTERVAL_S, ProgressDisplay, print_summary
from lasgd.records.folder.job_state import read_job_state
from lasgd.records.folder.progress import newest_run, read_state, read_status
from lasgd.system.interrupts import raise_on_sigint
from lasgd.system.output import print_line

HELP = (
    "Monitor a training run.\n\nFor a DDP program with LASGD_RUN=FOLDER, for `lasgd train` and for "
    "your own loop with lasgd.attach(run=...), it shows the progress and the state of each rank. "
    "With --sync, it also shows the newest checkpoint, its age, and how many machines have it. "
    "It only reads files, so you can start and stop it at any time. It exits when the run ends, "
    "with code 0 if the run finished and 1 otherwise."
)


def watch(run: Path | None = None, /, *, json: bool = False) -> int:
    """Runs `lasgd watch` and returns its exit code.

    Args:
        run: The run folder. Default: the newest folder in runs/.
        json: Print the current state once, as a JSON object.
    """
    folder = run or newest_run(Path("runs"))
    status = read_status(folder)
    if json:
        state = {"folder": str(folder), "status": status, **(read_state(folder) or {})}
        if job := read_job_state(folder):
            state["job"] = asdict(job)
        print_line(dumps(state))
        return 0

    # Ctrl-C must restore the cursor.
    with raise_on_sigint(), ProgressDisplay(folder) as display:
        while status == "running":
            display.poll()
            time.sleep(POLL_INTERVAL_S)
            status = read_status(folder)
    if status == "vanished":
        print_line(
            f"the run in {folder} has stopped: all its processes exited without recording a reason"
        )
    else:
        print_summary(folder)
    return 0 if status == "finished" else 1
