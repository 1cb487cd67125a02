"""Shows on rank 0 what the logbook notes of the run."""

from __future__ import annotations

from lasgd.core.run_state import RunState
from lasgd.recipe.display.live import ProgressDisplay
from lasgd.recipe.display.progress_view import snapshot_of
from lasgd.recording.rank_recorder import line_of
from lasgd.runtime.monitoring.metrics_logger import LogEntry

MAX_LOSSES = 1000
"""Points of the loss curve; where there are more, every other one is dropped."""


class Shown:
    """Shows the entries of a rank's logbook, for which it is an output."""

    def __init__(self, display: ProgressDisplay, run_state: RunState, notes: list[str]):
        """`notes`: problems that did not end the run. Ranks that sit out are added to them."""
        self._display, self._run_state, self._notes = display, run_state, notes
        self._sicknesses = 0
        self._losses: list[tuple[float, float]] = []

    def add(self, entry: LogEntry) -> None:
        """Shows one entry."""
        for sickness in self._run_state.health_incidents[self._sicknesses :]:
            self._sicknesses += 1
            remedy = "" if sickness.health.is_joining else " and takes the mean instead"
            self._notes.append(f"rank {sickness.rank} {sickness.health.description} at round {sickness.round}{remedy}")
        if entry.stats.loss is not None:
            self._losses.append((entry.stats.samples, entry.stats.loss))
            if len(self._losses) > MAX_LOSSES:
                del self._losses[::2]
        self._display.update(snapshot_of(line_of(entry.stats), self._losses, self._notes))

    def close(self) -> None:
        """The display is closed by whoever has opened it."""
