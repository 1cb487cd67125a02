"""Shows a training as its run folder tells it, in a process that is none of its ranks."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

from lasgd.recipe.display.live import ProgressDisplay
from lasgd.recipe.display.progress_view import format_duration, snapshot_of
from lasgd.run_folder.status import HEARTBEAT_TIMEOUT_S, RunStatus, read_status

LOOK_EVERY_S = 1.0


def show(display: ProgressDisplay, seen: RunStatus, notes: Sequence[str] = ()) -> None:
    """Brings the display up to date. `notes`: problems that did not end the run, oldest first."""
    if not seen.lines or "ranks" not in seen.lines[-1]:
        display.status("waiting for the first local step")
        return
    latest = seen.lines[-1]
    display.title = latest["title"]
    losses = [(at["samples"], at["loss"]) for at in seen.lines if at["loss"] is not None]
    display.update(snapshot_of(latest, losses, notes))
    if all(state == "left" for state in latest["ranks"]["state"]):
        display.status("the ranks are done; waiting for the results")
    elif seen.silent_s > HEARTBEAT_TIMEOUT_S:
        display.status("nothing has been heard of this run", f"for {format_duration(seen.silent_s)}")
    else:
        display.status("")


class RunWatcher:
    """Looks at a run folder once a second."""

    def __init__(self, out: Path, display: ProgressDisplay, notes: Sequence[str]):
        self._out, self._display, self._notes = out, display, notes
        self._looked_s = 0.0

    def look(self) -> None:
        """Shows what is new, unless the last time was a moment ago."""
        if time.monotonic() - self._looked_s >= LOOK_EVERY_S:
            self._looked_s = time.monotonic()
            show(self._display, read_status(self._out), self._notes)
