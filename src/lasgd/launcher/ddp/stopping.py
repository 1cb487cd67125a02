"""Stops the ranks of all machines at the same step, where none is in the middle of a save.

A program that saves on a signal then writes one checkpoint, and the files of a program that does
not are complete. step_boundaries.py has the rank's side.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Collection, Sequence

from lasgd.launcher.control.heartbeat import Heartbeat
from lasgd.launcher.ddp.offers import AttemptReport, AttemptStatus
from lasgd.launcher.processes.command_main import SHELL_SIGNAL_OFFSET
from lasgd.launcher.processes.progress_file import HOLD, ProgressFile, StopRequest
from lasgd.launcher.processes.supervisor import ProcessSupervisor, RankExit
from lasgd.system.signals import SIGKILL

MAX_WAIT_S = 10.0
"""Ranks that take no step for this long get the signal where they are. Notices are short."""


class OrderlyStop:
    """One request to stop. Only the main thread may use it."""

    def __init__(
        self,
        signum: int,
        files: Sequence[ProgressFile],
        heartbeat: Heartbeat[AttemptReport, AttemptStatus],
        supervisor: ProcessSupervisor,
    ):
        """Makes the local ranks wait at their next step, and tells the registry where they are."""
        self._signum = signal.SIGINT if signum == signal.SIGINT else signal.SIGTERM
        self._files = files
        self._heartbeat = heartbeat
        self._supervisor = supervisor
        self._deadline_s = time.perf_counter() + MAX_WAIT_S
        self._write(StopRequest(self._signum, HOLD))
        heartbeat.update(held_at=max(file.read_progress().position for file in files))

    def poll(self) -> None:
        """Passes the agreed step on to the ranks, or sends the signal if none follows."""
        heartbeat = self._heartbeat
        if self._supervisor.is_ending:
            return
        if heartbeat.status.stop_at is None and heartbeat.is_reachable:
            heartbeat.wait_reported(heartbeat.report.reason)
        stop_at = heartbeat.status.stop_at
        if stop_at:
            self._write(StopRequest(self._signum, stop_at))
        # Before the first step there is nothing to save.
        is_late = stop_at == 0 or time.perf_counter() > self._deadline_s
        if is_late or not heartbeat.is_reachable:
            self._write(StopRequest())
        elif not all(file.read_progress().stopped for file in self._files):
            return
        ranks = zip(self._supervisor.exit_codes, self._files, strict=True)
        signaled = [rank for rank, file in ranks if file.read_progress().stopped]
        self._supervisor.request_stop(self._signum, signaled)

    def find_position(self, exits: Collection[RankExit]) -> int | None:
        """Returns the position at which all local ranks have ended with complete files, if any."""
        progress = [file.read_progress() for file in self._files]
        positions = {each.position for each in progress}
        has_stopped = len(positions) == 1 and all(each.stopped > 0 for each in progress)
        return positions.pop() if has_stopped and all(map(self._is_orderly, exits)) else None

    def _is_orderly(self, status: RankExit) -> bool:
        if status.error is not None:
            return status.error.kind == "KeyboardInterrupt"
        if status.code < 0:
            return status.code == -self._signum
        return status.code != SHELL_SIGNAL_OFFSET + SIGKILL

    def _write(self, request: StopRequest) -> None:
        for file in self._files:
            file.write_request(request)
