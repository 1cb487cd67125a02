"""Shows the progress of a run from its run folder, in a process that is not one of its ranks."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

from lasgd.recipe.display.live import ProgressDisplay
from lasgd.recipe.display.progress_view import format_duration
from lasgd.run_folder.status import HEARTBEAT_TIMEOUT_S, RunStatus, read_status

POLL_INTERVAL_S = 1.0


def show_status(display: ProgressDisplay, status: RunStatus, warnings: Sequence[str] = ()) -> None:
    """Updates the display with the state that was read from a run folder."""
    if not status.lines or "ranks" not in status.lines[-1]:
        display.status("waiting for the first local step")
        return
    display.show_lines(status.lines, warnings)
    if all(state == "left" for state in status.lines[-1]["ranks"]["state"]):
        display.status("the ranks are done; waiting for the results")
    elif status.silent_s > HEARTBEAT_TIMEOUT_S:
        display.status("no update from this run", f"for {format_duration(status.silent_s)}")
    else:
        display.status("")


class RunWatcher:
    """Polls the run folder `out` and shows its progress and `warnings` on a display."""

    def __init__(self, out: Path, display: ProgressDisplay, warnings: Sequence[str]):
        self._out, self._display, self._warnings = out, display, warnings
        self._polled_s = 0.0

    def poll(self) -> None:
        """Reads the run folder and updates the display, at most once a second."""
        if time.monotonic() - self._polled_s >= POLL_INTERVAL_S:
            self._polled_s = time.monotonic()
            show_status(self._display, read_status(self._out), self._warnings)
