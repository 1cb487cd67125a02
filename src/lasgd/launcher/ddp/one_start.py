"""One machine's part in one attempt: the folder before it, the ranks, and the folder after it."""

from __future__ import annotations

import signal
import time
from contextlib import ExitStack

from lasgd.errors import ConfigurationError, LasgdError, PeerError, escape_controls
from lasgd.launcher.control.heartbeat import Heartbeat
from lasgd.launcher.ddp.history import Start
from lasgd.launcher.ddp.offers import (
    REFUSED,
    RESTART_TIMEOUT_S,
    Assignment,
    AttemptReport,
    AttemptStatus,
    Outcome,
)
from lasgd.launcher.ddp.worker_group import Host, WorkerGroup, find_outcome, report_outcome, stopped
from lasgd.launcher.processes.command_main import SHELL_SIGNAL_OFFSET
from lasgd.launcher.processes.program_command import ProgramCommand
from lasgd.launcher.processes.progress_file import MachineProgress, Progress
from lasgd.launcher.sync.shared_folder import SharedFolder
from lasgd.network.backend.rank_environment import EarlierStarts
from lasgd.system.interrupts import signal_handler


class _Decided(Exception):
    """Ends a wait, because the attempt has an outcome."""


class OneStart:
    """Only the main thread may use it. The order of the calls is that of the public methods."""

    def __init__(
        self,
        heartbeat: Heartbeat[AttemptReport, AttemptStatus],
        assignment: Assignment,
        host: Host,
        folder: SharedFolder | None,
    ):
        self.assignment = assignment
        self.signum: int | None = None
        """The signal with which this machine has been asked to stop."""
        self.must_leave = False
        """Whether this machine cannot take part in further starts."""
        self.were_independent = False
        self.ended_s = time.perf_counter()
        """When the ranks have ended."""
        self._heartbeat = heartbeat
        self._host = host
        self._folder = folder
        self._timeout_s = assignment.settings.timeout_s or RESTART_TIMEOUT_S
        self._workers: WorkerGroup | None = None

    def wait_prepared(self, command: ProgramCommand) -> Outcome | None:
        """Gives the folder of --sync the newest checkpoint. Returns an outcome if that fails."""
        assignment = self.assignment
        name = assignment.name
        try:
            self._check_undecided()
            if self._folder:
                self._folder.wait_published(
                    f"{assignment.run_id}-{assignment.attempt}",
                    assignment.contacts,
                    command.words,
                    bool(assignment.history.starts),
                    self._check_undecided,
                    self._timeout_s,
                )
            return None
        except _Decided:
            return find_outcome(self._heartbeat, assignment)
        except SystemExit as request:
            self.signum = request.args[0] - SHELL_SIGNAL_OFFSET
            own = stopped(request.args[0] - SHELL_SIGNAL_OFFSET, name, assignment.survives_notice)
        except PeerError as error:
            own = Outcome(1, str(error), restarts=True, cause="machine")
        except (OSError, LasgdError) as error:
            # The others go on without this machine, or wait for its replacement.
            self.must_leave = True
            problem = error if isinstance(error, LasgdError) else f"--sync has failed: {error}"
            restarts = assignment.survives_notice and bool(assignment.history.starts)
            code = REFUSED if isinstance(error, ConfigurationError) else 1
            own = Outcome(code, f"on {name}, {problem}", restarts, "machine")
        finally:
            self.ended_s = time.perf_counter()
        report_outcome(self._heartbeat, own)
        decided = None if self.must_leave else find_outcome(self._heartbeat, assignment)
        return decided or own._replace(restarts=own.restarts and assignment.may_restart)

    def _check_undecided(self) -> None:
        if self._heartbeat.status.outcome:
            raise _Decided

    def wait_outcome(self, command: ProgramCommand, is_recorded: bool) -> Outcome:
        """Runs the ranks. With `is_recorded`, rank 0 continues the records of earlier starts."""
        assignment = self.assignment
        history = assignment.history
        earlier = None
        if is_recorded:
            elapsed_s = history.elapsed_s + assignment.idle_s * bool(history.starts)
            earlier = EarlierStarts(history.steps, elapsed_s, history.describe_starts())
        folder = self._folder
        read_saved = (lambda: folder.saved) if folder else None
        sync = str(folder.root) if folder else ""
        with ExitStack() as stack:
            workers = WorkerGroup(
                self._heartbeat, assignment, self._host, stack, read_saved, earlier, sync
            )
            self._workers = workers
            if folder:
                folder.watch(workers.read_progress)
            outcome = workers.wait_outcome(command)
            self.were_independent = workers.were_independent
        self.signum = workers.supervisor.first_signal
        self.ended_s = time.perf_counter()
        return outcome

    def summarize(self, outcome: Outcome, previous_end_s: float) -> Start:
        """Returns this start's entry in the history."""
        workers = self._workers
        progress = workers.read_progress() if workers else MachineProgress([Progress()])
        first_step_s = (workers and workers.first_step_s) or self.ended_s
        # The registry learns of a checkpoint only with the next heartbeat.
        saved = max(self._heartbeat.status.saved, self._folder.saved if self._folder else 0)
        if workers and workers.complete_at and progress.saved >= progress.latest - 1:
            saved = progress.latest  # the program has answered the signal with a save
        training_s = self.ended_s - first_step_s
        stepping_s = ((workers and workers.last_step_s) or self.ended_s) - first_step_s
        kept_s = stepping_s * min(1.0, saved / max(1, progress.latest))
        return Start(
            machines=len(self.assignment.ranks),
            ranks=sum(self.assignment.ranks.values()),
            steps=progress.steps,
            startup_s=max(0.0, first_step_s - previous_end_s),
            training_s=training_s,
            unsaved_s=max(0.0, training_s - kept_s) if outcome.restarts else 0.0,
            has_saved=saved > 0,
            cause=outcome.cause,
            exit_code=outcome.exit_code,
            message=escape_controls(outcome.message),
        )

    def wait_copied(self, outcome: Outcome) -> None:
        """After an orderly end, makes a version of what the ranks have left in the folder."""
        has_finished = outcome.exit_code == 0
        is_orderly = has_finished or outcome.cause in ("notice", "arrival", "signal")
        # A job that fails for good leaves its last checkpoint on all machines too.
        has_failed = outcome.cause == "program" and not outcome.restarts
        if not (self._folder and self._workers and (is_orderly or has_failed)):
            return

        def note_signal(signum: int, frame: object) -> None:
            self.signum = self.signum or signum

        # A machine that has got its notice gives its files away for as long as it lasts.
        with signal_handler(note_signal, [signal.SIGTERM] if outcome.restarts else []):
            is_leaving = self.signum is not None and outcome.restarts
            self._folder.wait_sealed(self._workers.complete_at, self._timeout_s, is_leaving)
        if has_finished:
            self._folder.publish_result()
