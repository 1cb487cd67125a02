"""The agent, which runs the ranks of one machine and keeps the first machine informed."""

from __future__ import annotations

import os
import tempfile
from abc import ABC, abstractmethod
from contextlib import ExitStack
from pathlib import Path

from lasgd.launcher.control.heartbeat import Heartbeat, MachineReport, RunStatus
from lasgd.launcher.processes.supervisor import ProcessSupervisor, RankExit, StopRules
from lasgd.network.messaging.secret import Secret
from lasgd.system.host import usable_cores
from lasgd.system.launcher_protocol import STATE_FILE


class Agent[Report: MachineReport, Status: RunStatus](ABC):
    """Connects a process supervisor with a heartbeat. A subclass says what a failure restarts.

    Only the main thread may use it.
    """

    def __init__(
        self,
        heartbeat: Heartbeat[Report, Status],
        secret: Secret,
        rules: StopRules,
        stack: ExitStack,
    ):
        """`stack` removes the folder through which the ranks report."""
        self.supervisor = ProcessSupervisor(
            {}, on_poll=self._poll, tolerate_failure=self._tolerate_failure, rules=rules
        )
        """Starts the ranks when it is entered, and leaves none of them running on exit."""
        self._heartbeat = heartbeat
        self._secret = secret
        folder = tempfile.TemporaryDirectory(prefix="lasgd-", ignore_cleanup_errors=True)
        self._folder = Path(stack.enter_context(folder))

    @abstractmethod
    def _poll(self) -> object:
        """Reacts to the status of the run, about 20 times per second while ranks are running."""

    @abstractmethod
    def _tolerate_failure(self, status: RankExit) -> bool:
        """Reacts to a failed rank, and returns whether the other local ranks continue for now."""

    def _variables(self, rank: int) -> dict[str, str]:
        """Returns the environment variables that a rank gets under every policy."""
        return self._secret.environment() | {
            STATE_FILE: str(self._folder / str(rank)),
            "LASGD_INVITATION": "",
            # Unbuffered output keeps the log of a killed rank complete.
            "PYTHONUNBUFFERED": os.environ.get("PYTHONUNBUFFERED") or "1",
        }


def thread_variables(ranks: int) -> dict[str, str]:
    """Returns the variables that divide the cores between local `ranks`, unless the user has."""
    threads = os.environ.get("OMP_NUM_THREADS") or str(max(1, usable_cores() // ranks))
    return {"OMP_NUM_THREADS": threads}
