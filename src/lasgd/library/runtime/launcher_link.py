"""Connects a rank to `lasgd run`, which replaces lost ranks and forwards stop signals."""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path

from lasgd.library.common.rank_state_file import INTERRUPTED, announce_process
from lasgd.library.common.signals import exit_on_sigint, signal_handler
from lasgd.library.core.run_state.run_state import EndReason
from lasgd.library.runtime.fallback_model import FallbackSaver
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.rank_runtime import RankRuntime

STARTUP_STEPS = 3
"""A program that fails within its first steps would fail again, so the launcher does not restart
it."""


class LauncherLink(RuntimeComponent):
    """Writes the rank's state to a file that the launcher reads.

    On SIGTERM or Ctrl-C, the rank leaves the run and exits, unless the script has its own handler.
    """

    def __init__(self, runtime: RankRuntime, state_file: Path):
        self._runtime = runtime
        self._state_file = state_file
        self._state = ""
        self._saver = FallbackSaver(runtime)
        self._signal = 0  # the stop signal that has arrived, if any
        self._pid = os.getpid()
        announce_process()
        self._handlers = contextlib.ExitStack()
        # In a command such as `python train.py`, SIGINT still has Python's default handler.
        self._handlers.enter_context(exit_on_sigint())
        signals = [signal.SIGTERM, signal.SIGINT]
        self._handlers.enter_context(signal_handler(self._on_signal, signals, signal.SIG_DFL))
        runtime.loop.on_iteration(self._after_iteration)

    def on_idle(self) -> None:
        """Leaves on a stop signal although no iteration follows."""
        self._after_iteration()

    def wait_finalized(self) -> None:
        """Reports the leader and the end of training, after which no rank is replaced."""
        self._report("finished", leader=self._runtime.run_state.members[0])
        self._saver.save_at_exit_if_needed()
        self.close()  # there is no run left to leave

    def close(self) -> None:
        """Restores the signal handlers, and reports it if the rank has left the run on purpose."""
        with contextlib.suppress(ValueError):  # not on the main thread
            self._handlers.close()
        if self._runtime.run_state.end is EndReason.DEPARTED:
            self._report("left")

    def _on_signal(self, signum: int, frame: object) -> None:
        """Records the signal. It may interrupt a step, so the rank exits after the iteration."""
        if os.getpid() != self._pid:  # a forked worker has inherited the handler
            signal.signal(signum, signal.SIG_DFL)
            signal.raise_signal(signum)
        self._signal = signum

    def _after_iteration(self) -> None:
        runtime = self._runtime
        if not self._state and runtime.counters.local_steps >= STARTUP_STEPS:
            self._report("training")
        if not self._signal:
            return
        if not runtime.finished:
            runtime.leave()
        # Leaving may take a few more steps. A run that has finished anyway ends normally.
        if runtime.counters.is_leaving:
            self._exit_after_leaving()

    def _exit_after_leaving(self) -> None:
        self._runtime.wait_end()
        if self._state == "finished":  # the run has finished before this rank could leave
            return
        # The rest of the script would take this replica for the trained model, so it must not run.
        self._runtime.close()
        if self._signal == signal.SIGINT:
            raise SystemExit(INTERRUPTED)
        self._saver.save_if_last_to_leave()
        raise SystemExit(0)

    def _report(self, state: str, leader: int | None = None) -> None:
        self._state = state
        text = state if leader is None else f"{state} {leader}"
        with contextlib.suppress(OSError):
            self._state_file.write_text(text, encoding="ascii")
