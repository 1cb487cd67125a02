"""Connects a rank to `lasgd run --elastic`, which replaces lost ranks and forwards stop signals.

`LauncherLink` reports the rank's state and handles the signals. `FallbackSaver` saves the trained
model if no script can be expected to save it.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import signal
import time
from pathlib import Path

from lasgd.averaging.agreement.run_state import EndReason
from lasgd.elastic.loop.training_run import TrainingRun
from lasgd.elastic.monitoring.component import RunComponent
from lasgd.errors import LasgdError
from lasgd.records.folder.model_file import save_model
from lasgd.system.interrupts import exit_on_sigint, signal_handler
from lasgd.system.launcher_protocol import announce_process, exit_immediately
from lasgd.system.signals import INTERRUPTED


class FallbackSaver:
    """Saves the model if the run would otherwise succeed without leaving a model behind.

    That happens if the run has lost rank 0 and the script saves only on that rank, or if the last
    rank is preempted. A run with a run folder needs no fallback, because the model is saved there.
    """

    def __init__(self, runtime: TrainingRun, is_recorded: bool):
        self._is_recorded = is_recorded
        self._leadership = runtime.leadership
        self._run_state = runtime.run_state
        self._rendezvous = runtime.group.rendezvous
        self._is_member = runtime.role.is_member
        self._model = runtime.role.module
        self._rank = runtime.rank
        self._pid = os.getpid()

    def save_at_exit_if_needed(self) -> None:
        """Registers an exit handler if this rank leads a run that has lost rank 0."""
        if self._rank == self._run_state.members[0] != 0:
            atexit.register(self._save_if_leader_is_unused)

    def save_if_last_to_leave(self) -> None:
        """Saves the model of a preempted rank, if no other rank may be left to continue."""
        if self._leadership.is_leader() or (self._is_member and self._rendezvous.is_cut_off):
            self._save(
                f"no rank is known to continue at {self._run_state.progress:.0%} of the budget, "
                "and attach was given no run folder"
            )

    def _save_if_leader_is_unused(self) -> None:
        # A forked worker inherits the exit handlers.
        if os.getpid() == self._pid and not self._leadership.was_asked_at_end:
            self._save(
                "the run has finished without rank 0, so code under `if averaging.rank == 0:` has "
                "not run. Test `averaging.is_leader` after the training loop instead"
            )

    def _save(self, reason: str) -> None:
        if self._is_recorded:
            return
        logger = logging.getLogger("lasgd")
        name = f"lasgd-model-{time.strftime('%Y%m%d-%H%M%S')}-rank-{self._rank}.safetensors"
        try:
            save_model(Path.cwd(), self._model.state_dict(), name)
        except LasgdError as error:
            logger.warning(f"rank {self._rank}: {reason}. {error}")
            exit_immediately(1)  # an exit handler has no other way to change the exit code
        logger.warning(f"rank {self._rank}: {reason}. The model is in {Path.cwd() / name}")


STARTUP_STEPS = 3
"""The number of local steps after which a rank reports that it is training. A program that fails
earlier would fail again, so the launcher does not restart it."""


class LauncherLink(RunComponent):
    """Writes the rank's state to a file that the launcher reads.

    On SIGTERM or Ctrl-C, the rank leaves the run and exits, unless the script has its own handler.
    """

    def __init__(self, runtime: TrainingRun, state_file: Path, is_recorded: bool):
        self._runtime = runtime
        self._state_file = state_file
        self._state = ""
        self._saver = FallbackSaver(runtime, is_recorded)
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
        """Handles a stop signal while the rank has no samples, and so runs no iteration."""
        self._after_iteration()

    def wait_finalized(self) -> None:
        """Reports the leader and the end of training, after which no rank is replaced."""
        self._report("finished", leader=self._runtime.run_state.members[0])
        self._saver.save_at_exit_if_needed()
        self.close()  # there is no run left to leave

    def close(self) -> None:
        """Restores the signal handlers, and tells the launcher if the rank has left on purpose."""
        with contextlib.suppress(ValueError):  # not on the main thread
            self._handlers.close()
        if self._runtime.run_state.end is EndReason.DEPARTED:
            self._report("left")

    def _on_signal(self, signum: int, frame: object) -> None:
        """Records a stop signal. It may interrupt a step, so the rank exits after the iteration."""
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
