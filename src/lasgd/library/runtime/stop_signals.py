"""Makes a rank under `lasgd run` leave the run and exit on SIGTERM or Ctrl-C."""

from __future__ import annotations

import contextlib
import os
import signal

from lasgd.library.common.rank_state_file import INTERRUPTED
from lasgd.library.common.signals import exit_on_sigint, signal_handler
from lasgd.library.runtime.fallback_model import FallbackSaver
from lasgd.library.runtime.launcher_link import LauncherLink
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.rank_runtime import RankRuntime


class StopSignalHandler(RuntimeComponent):
    """Handles the stop signals for which the script has no handler of its own."""

    def __init__(self, runtime: RankRuntime, launcher: LauncherLink, saver: FallbackSaver):
        self._runtime = runtime
        self._launcher = launcher
        self._saver = saver
        self._signal = 0  # the stop signal that has arrived, if any
        self._pid = os.getpid()
        self._handlers = contextlib.ExitStack()
        # In a command such as `python train.py`, SIGINT still has Python's default handler.
        self._handlers.enter_context(exit_on_sigint())
        signals = [signal.SIGTERM, signal.SIGINT]
        self._handlers.enter_context(signal_handler(self._on_signal, signals, signal.SIG_DFL))
        runtime.loop.on_iteration(self._after_iteration)

    def on_idle(self) -> None:
        """Leaves on a stop signal although no iteration follows."""
        if self._runtime.role.is_alone:
            self._after_iteration()

    def wait_finalized(self) -> None:
        """Restores the signal handlers, because there is no run left to leave."""
        self.close()

    def close(self) -> None:
        """Restores the signal handlers."""
        with contextlib.suppress(ValueError):  # not on the main thread
            self._handlers.close()

    def _on_signal(self, signum: int, frame: object) -> None:
        """Records the signal. It may interrupt a step, so the rank exits after the iteration."""
        if os.getpid() != self._pid:  # a forked worker has inherited the handler
            signal.signal(signum, signal.SIG_DFL)
            signal.raise_signal(signum)
        self._signal = signum
        if not self._runtime.role.is_alone:  # the ranks of a node must leave together
            self._runtime.leave()

    def _after_iteration(self) -> None:
        if not self._signal:
            return
        if not self._runtime.finished:
            self._runtime.leave()
        # A node leaves only after a few more steps. A run that has finished anyway ends normally.
        if self._runtime.counters.is_leaving and self._runtime.finished:
            self._exit_after_leaving()

    def _exit_after_leaving(self) -> None:
        self._runtime.wait_end()
        if self._launcher.has_finished:  # the run has finished before this rank could leave
            return
        # The rest of the script would take this replica for the trained model, so it must not run.
        self._runtime.close()
        if self._signal == signal.SIGINT:
            raise SystemExit(INTERRUPTED)
        self._saver.save_if_last_to_leave()
        raise SystemExit(0)
