"""Starts and monitors the rank processes of one machine.

If a rank fails, the other ranks receive SIGTERM and, a few seconds later, SIGKILL, unless
`tolerate_failure` accepts the failure. The first Ctrl-C is forwarded to each rank exactly once, and
the second kills all ranks. docs/explanation/launcher.md#the-process-supervisor explains why
torch.distributed.elastic.multiprocessing is not used.
"""

from __future__ import annotations

import math
import os
import signal
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import lasgd.errors
from lasgd.launcher.processes.child import (
    ChildProcess,
    describe_exit,
    wait_stopped,
)
from lasgd.launcher.processes.rank_main import (
    ERROR_FILE,
    SUPERVISOR_PID_VARIABLE,
    RankErrorReport,
    read_error,
)
from lasgd.system import files
from lasgd.system.interrupts import InterruptCounter, signal_handler
from lasgd.system.launcher_protocol import STATE_FILE, pid_file
from lasgd.system.signals import INTERRUPTED, SIGKILL, STOP_SIGNALS, block_sigint, return_code
from lasgd.system.timeouts import POLL_INTERVAL_S

GRACE_S = 5.0
"""The time between SIGTERM and SIGKILL."""
ROOT_CAUSE_TIMEOUT_S = 2.0
"""After a PeerError, how long to wait for the error of the rank that caused it."""


@dataclass(frozen=True)
class StopRules:
    """How the ranks are stopped when the user asks for it."""

    as_sigterm: Collection[int] = ()
    """The signals that reach the ranks as SIGTERM. All others are treated like Ctrl-C."""
    grace_s: float = math.inf
    """How long the ranks may then take to save their state, before they are killed."""
    deferred: Collection[int] = ()
    """The signals that only set `first_signal`, until the owner calls `request_stop`."""
    abort_grace_s: float | None = None
    """The time between SIGTERM and SIGKILL after a failure, in the place of `GRACE_S`."""


LIKE_CTRL_C = StopRules()


@dataclass(frozen=True)
class RankCommand:
    """The command line, environment and output files of one rank process."""

    argv: Sequence[str]
    environment: dict[str, str]  # added to the supervisor's environment
    error_file: Path
    log: Path | None  # receives stdout and stderr; None inherits the supervisor's streams
    streams: Mapping[str, int | None] = field(default_factory=dict)  # overrides, as for `Popen`


@dataclass(frozen=True)
class RankExit:
    """The exit status of one rank process, with the exception that it recorded, if any."""

    rank: int
    code: int  # the negated signal number if a signal killed the rank
    time_s: float  # wall-clock time of the recorded error, or else of noticing the exit
    error: RankErrorReport | None

    @property
    def is_peer_error(self) -> bool:
        """Whether the rank failed only because a peer was lost, late or configured differently."""
        return self.error is not None and self.error.kind == "PeerError"

    @property
    def is_lasgd_error(self) -> bool:
        """Whether lasgd raised the exception, whose message then needs no traceback."""
        return self.error is not None and hasattr(lasgd.errors, self.error.kind)

    @property
    def description(self) -> str:
        """A phrase for messages, such as `was killed by SIGKILL` or `failed: out of memory`."""
        if self.error is None:
            return describe_exit(self.code)
        first_line = self.error.text.strip().partition("\n")[0]
        return f"failed: {first_line or self.error.kind}"


@dataclass
class SupervisorResult:
    """The exit statuses of all local ranks, and the root cause if the run failed."""

    ended: dict[int, RankExit] = field(default_factory=dict)
    cause: RankExit | None = None  # the earliest failure, preferring those that are not a PeerError
    interrupted: bool = False


class ProcessSupervisor:
    """A context manager that runs one process per rank and leaves none of them running on exit.

    Args:
        commands: The processes to start, by rank.
        on_poll: Called about 20 times per second while ranks are running.
        tolerate_failure: Called once per failed rank. It returns whether the other ranks continue,
            and may `start` a replacement. Without it, any failure ends all ranks.
        rules: What Ctrl-C, SIGTERM and SIGHUP do within the block.
    """

    def __init__(
        self,
        commands: Mapping[int, RankCommand],
        *,
        on_poll: Callable[[], object] = lambda: None,
        tolerate_failure: Callable[[RankExit], bool] | None = None,
        rules: StopRules = LIKE_CTRL_C,
    ) -> None:
        self.first_signal: int | None = None
        """The first signal with which this process has been asked to stop."""
        self._on_poll = on_poll
        self._tolerate_failure = tolerate_failure
        self._rules = rules
        self._commands = dict(commands)
        self._running: dict[int, ChildProcess] = {}
        self._result = SupervisorResult()
        self._tolerated: set[int] = set()
        self._signaled: set[int] = set()
        self._interrupts = InterruptCounter()
        self._is_leaving = False  # whether SIGTERM has been forwarded
        self._is_aborted = False
        self._is_entered = False
        self._kill_s = math.inf  # when the grace period after a request to stop ends

    def __enter__(self) -> ProcessSupervisor:
        with ExitStack() as stack:
            stack.enter_context(signal_handler(self._handle_signal, STOP_SIGNALS))
            stack.callback(self._wait_stopped, SIGKILL)
            for rank, command in self._commands.items():
                self._running[rank] = start_rank(command)
            # If a rank cannot be started, the stack kills the earlier ones. Otherwise it is kept.
            self._cleanup = stack.pop_all()
        self._is_entered = True
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def wait_ended(self, callbacks: Sequence[Callable[[], None]] = ()) -> SupervisorResult:
        """Waits until all ranks have exited and returns their statuses.

        The `callbacks` are called after each `on_poll`.
        """
        first_failure_s: float | None = None
        while self._running:
            self._handle_exits()
            if self._interrupts.count and not self._result.interrupted:
                self._result.interrupted = True
                self._signal_all(signal.SIGINT)
            if self._must_kill or self._is_aborted:
                break
            if self._was_interrupted_during_startup():
                break
            failures = self._fatal_failures()
            if failures:
                first_failure_s = first_failure_s or time.perf_counter()
                cause = min(failures, key=lambda status: (status.is_peer_error, status.time_s))
                self._result.cause = cause
                if not cause.is_peer_error:
                    break
                # A PeerError is usually a consequence of another failure, which may follow shortly.
                if time.perf_counter() - first_failure_s >= ROOT_CAUSE_TIMEOUT_S:
                    break
            if self._running:
                self._on_poll()
                for callback in callbacks:
                    callback()
                time.sleep(POLL_INTERVAL_S)
        if self._must_kill:
            self._wait_stopped(SIGKILL)
        else:
            self._wait_stopped(signal.SIGTERM)
        return self._result

    @property
    def _must_kill(self) -> bool:
        return self._interrupts.count > 1 or time.perf_counter() > self._kill_s

    @property
    def is_ending(self) -> bool:
        """Whether Ctrl-C or SIGTERM has requested all local ranks to stop."""
        return self.stop_signal is not None

    @property
    def stop_signal(self) -> int | None:
        """The signal, SIGINT or SIGTERM, with which the ranks are asked to stop, or None."""
        if self._interrupts.count:
            return signal.SIGINT
        if self._is_leaving:
            return signal.SIGTERM
        return None

    @property
    def exit_codes(self) -> dict[int, int | None]:
        """The exit code of every rank, or None for a rank that is not known to have exited."""
        known_codes = {rank: status.code for rank, status in self._result.ended.items()}
        return dict.fromkeys(self._commands) | known_codes

    def abort(self) -> None:
        """Makes `wait_ended` terminate all ranks and return, as after a failure."""
        self._is_aborted = True

    def start(self, rank: int, command: RankCommand) -> None:
        """Adds a rank with an unused number, which starts at once within the block.

        Does nothing if the ranks are stopping.
        """
        if self.is_ending:
            return
        self._commands[rank] = command
        if self._is_entered:
            self._running[rank] = start_rank(command)

    @property
    def running(self) -> dict[int, int]:
        """The process ID of every rank that is not known to have exited."""
        return {rank: process.pid for rank, process in self._running.items()}

    def signal_rank(self, rank: int, signum: int) -> bool:
        """Sends a signal to the process group of a rank.

        Returns False if the rank is not running.
        """
        process = self._running.get(rank)
        if process is None or process.poll() is not None:
            return False
        process.signal_group(signum)
        return True

    def _handle_signal(self, signum: int, frame: object) -> None:
        is_repeated = self.first_signal is not None
        self.first_signal = self.first_signal or signum
        if signum not in self._rules.deferred:
            self.request_stop(signum)
        elif is_repeated and signum == signal.SIGINT:
            self._kill_s = 0.0

    def request_stop(self, signum: int, signaled: Collection[int] = ()) -> None:
        """Asks the ranks to stop, as if this process had received the signal.

        The `signaled` ranks have got it already.
        """
        self._signaled.update(signaled)
        self._kill_s = min(self._kill_s, time.perf_counter() + self._rules.grace_s)
        if signum not in self._rules.as_sigterm:
            self._interrupts(signum, None)  # `wait_ended` acts on the count
        elif not self._is_leaving:
            self._is_leaving = True
            self._signal_all(signal.SIGTERM)

    def _handle_exits(self) -> None:
        """Records the ranks that have exited, and asks which of their failures are tolerated."""
        statuses = self._reap()
        # Causes come first: a killed process makes those that depend on it raise exceptions.
        statuses.sort(key=lambda status: (status.error is not None, status.time_s))
        for status in statuses:
            if status.code in (0, INTERRUPTED) or self._tolerate_failure is None:
                continue
            if self._tolerate_failure(status):
                self._tolerated.add(status.rank)

    def _was_interrupted_during_startup(self) -> bool:
        """Returns whether Ctrl-C has killed a rank before it started training.

        The other ranks then cannot stop gracefully.
        """
        killed = {
            status.rank for status in self._result.ended.values() if status.code == -signal.SIGINT
        }
        return self._result.interrupted and bool(killed - self._tolerated)

    def _fatal_failures(self) -> list[RankExit]:
        """Returns the failures that were not tolerated, or all of them if every rank has failed."""
        normal_codes = [0, INTERRUPTED]
        # A forwarded signal kills a rank that has not started training yet, which is not a failure.
        if self._result.interrupted:
            normal_codes.append(-signal.SIGINT)
        elif self._is_leaving:
            normal_codes.append(-signal.SIGTERM)
        ended = self._result.ended.values()
        failures = [status for status in ended if status.code not in normal_codes]
        if self._running or len(failures) < len(ended):
            return [status for status in failures if status.rank not in self._tolerated]
        return failures

    def _reap(self) -> list[RankExit]:
        """Records and returns the statuses of the ranks that have exited since the last call."""
        statuses = []
        for rank, process in list(self._running.items()):
            code = process.poll()
            if code is None:
                continue
            del self._running[rank]
            # Kill any children that the rank left. A process group ID is not reused while the
            # group has members.
            process.signal_group(SIGKILL)
            command = self._commands[rank]
            error = read_error(command.error_file)
            code = return_code(code, was_abrupt=error is None and _has_pid_file(command))
            time_s = time.time() if error is None else error.time_s
            status = RankExit(rank, code, time_s, error)
            self._result.ended[rank] = status
            statuses.append(status)
        return statuses

    def _wait_stopped(self, signum: int) -> None:
        """Sends `signum` to all ranks, and kills them after the grace period or another Ctrl-C."""
        count = self._interrupts.count
        grace_s = self._rules.abort_grace_s
        if grace_s is None or signum == SIGKILL:
            grace_s = GRACE_S
        wait_stopped(
            self._running.values(), signum, grace_s, lambda: self._interrupts.count > count
        )
        self._reap()

    def _signal_all(self, signum: int) -> None:
        for rank, process in self._running.items():
            if rank not in self._signaled:
                process.send_signal(signum)


def _has_pid_file(command: RankCommand) -> bool:
    """Returns whether a rank's training process has written its PID file and not removed it."""
    state_file = command.environment.get(STATE_FILE)
    return state_file is not None and pid_file(Path(state_file)).exists()


def start_rank(command: RankCommand) -> ChildProcess:
    """Starts a rank process, whose entry point makes it exit when the calling process dies."""
    files.remove(command.error_file)
    environment = os.environ | command.environment
    environment |= {SUPERVISOR_PID_VARIABLE: str(os.getpid()), ERROR_FILE: str(command.error_file)}
    # SIGINT during interpreter startup would print a traceback, so it stays blocked until
    # rank_main unblocks it. Ranks stay in this session because Linux divides CPU time between
    # sessions first.
    with block_sigint():
        return ChildProcess(command.argv, command.log, env=environment, **command.streams)
