"""Reports a rank's state to `lasgd run`, which decides from it whether to replace the rank."""

from __future__ import annotations

import contextlib
from pathlib import Path

from lasgd.library.common.rank_state_file import announce_process
from lasgd.library.core.run_state import EndReason
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.rank_runtime import RankRuntime

STARTUP_STEPS = 3
"""A program that fails within its first steps would fail again, so the launcher does not restart
it."""


class LauncherLink(RuntimeComponent):
    """Writes the rank's state to a file that the launcher reads."""

    def __init__(self, runtime: RankRuntime, state_file: Path):
        self._runtime = runtime
        self._state_file = state_file
        self._state = ""
        announce_process()
        runtime.loop.on_iteration(self._after_iteration)

    @property
    def has_finished(self) -> bool:
        """Whether this rank has taken part in the run until its end."""
        return self._state == "finished"

    def wait_finalized(self) -> None:
        """Reports the leader and the end of training, after which no rank is replaced."""
        self._report("finished", leader=self._runtime.run_state.members[0])

    def close(self) -> None:
        """Reports that the rank has left the run on purpose, if it has."""
        if self._runtime.run_state.end is EndReason.DEPARTED:
            self._report("left")

    def _after_iteration(self) -> None:
        if not self._state and self._runtime.counters.local_steps >= STARTUP_STEPS:
            self._report("training")

    def _report(self, state: str, leader: int | None = None) -> None:
        self._state = state
        text = state if leader is None else f"{state} {leader}"
        with contextlib.suppress(OSError):
            self._state_file.write_text(text, encoding="ascii")
