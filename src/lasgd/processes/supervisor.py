"""Starts the ranks of one machine and watches them: if one fails, all end; Ctrl-C reaches each of them exactly once.

    starting -> running -> ended                    all ranks exit with 0 or 130
                running -> terminating -> ended     one fails: the others get SIGTERM, and some seconds later SIGKILL
                running -> interrupting -> ended    Ctrl-C: each gets SIGINT; after a second Ctrl-C, SIGKILL

Where ranks may be lost (`Supervisor.tolerate_failure`), a failure ends the others only if nothing else can follow from it.

Why not torch.distributed.elastic.multiprocessing? Its `SubprocessContext` takes every exit code but 0 for a failure, so
if a rank ended cleanly after Ctrl-C, the others would be terminated during their own clean end. It reports the first
failure that it sees, which is often a peer's "connection closed" and not the cause. It always waits 30 s before it
sends SIGKILL. A rank that is killed leaves its DataLoader workers behind, and a parent that is killed leaves the ranks.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType

from lasgd.processes.rank_process import ERROR_FILE, INTERRUPTED, SUPERVISOR_PID_VARIABLE, RecordedError, read_error

_POLL_S = 0.05
_CAUSE_GRACE_S = 2.0  # if a rank blames another one, the time in which that one's own error may appear


@dataclass(frozen=True)
class RankCommand:
    """How to start one rank."""

    argv: Sequence[str]
    environment: dict[str, str]
    """Variables beside the supervisor's own."""
    error_file: Path
    log: Path | None
    """The file for stdout and stderr; None if the rank shares the supervisor's."""


@dataclass(frozen=True)
class RankExit:
    """How one rank ended."""

    rank: int
    code: int
    """The exit code; if a signal killed the rank, minus the signal's number."""
    time_s: float
    """Wall-clock time of the error that the rank recorded; without one, the time at which its end was noticed."""
    error: RecordedError | None

    @property
    def blames_a_peer(self) -> bool:
        """Whether the rank's error only says that another rank is lost or late, or disagrees."""
        return self.error is not None and self.error.kind == "PeerError"

    @property
    def description(self) -> str:
        """The end of a sentence that begins with the rank."""
        if self.error is not None:
            return f"failed: {self.error.text.strip().partition(chr(10))[0] or self.error.kind}"
        return f"was killed by {_signal_name(-self.code)}" if self.code < 0 else f"exited with code {self.code}"


@dataclass
class SupervisorResult:
    """How all ranks ended."""

    ended: dict[int, RankExit] = field(default_factory=dict)
    cause: RankExit | None = None
    """The first failure that does not blame another rank, else the first of all; None if no rank failed."""
    interrupted: bool = False


class Supervisor:
    """Runs the ranks within a `with` block. After the block none of their processes is left, whatever happened.

    Within the block, SIGINT, SIGTERM and SIGHUP to this process count as Ctrl-C, unless they were ignored, as SIGHUP is
    under nohup. This works in the main thread only. Each rank has its own process group, so a terminal's Ctrl-C reaches
    only this process.
    """

    def __init__(self, commands: Mapping[int, RankCommand], grace_s: float = 5.0) -> None:
        """`commands`: by rank. `grace_s` is the time between SIGTERM and SIGKILL."""
        self.poll_callbacks: list[Callable[[], None]] = []
        """Called some twenty times a second, as long as ranks run and none of them has failed."""
        self.tolerate_failure: Callable[[RankExit], bool] = lambda end: False
        """Asked once about each rank that is lost: whether the others go on without it. May `start` another one."""
        self.forwards_sigterm = False
        """SIGTERM to this process goes to the ranks, which may leave a run that others go on with."""
        self._commands, self._grace_s = dict(commands), grace_s
        self._running: dict[int, subprocess.Popen[bytes]] = {}
        self._outcome = SupervisorResult()
        self._outlived: set[int] = set()
        self._interrupts = 0
        self._is_leaving = False
        self._previous_handlers: dict[int, object] = {}

    def __enter__(self) -> Supervisor:
        self._catch_interrupts()
        try:
            for rank, command in self._commands.items():
                self._running[rank] = _start(command)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def wait_ended(self, timeout_s: float | None = None) -> SupervisorResult:
        """Waits until all ranks have ended. Raises TimeoutError; None sets no limit, as runs have none."""
        deadline_s = None if timeout_s is None else time.monotonic() + timeout_s
        first_failure_s: float | None = None
        while self._running:
            for end in self._reap():
                if end.code not in (0, INTERRUPTED) and self.tolerate_failure(end):
                    self._outlived.add(end.rank)
            if self._killed_by_hand() or self._nothing_to_wait_for():
                break
            failures = self._failures()
            if failures:
                first_failure_s = first_failure_s or time.monotonic()
                cause = min(failures, key=lambda end: (end.blames_a_peer, end.time_s))
                self._outcome.cause = cause
                if not cause.blames_a_peer or time.monotonic() - first_failure_s >= _CAUSE_GRACE_S:
                    break
            if deadline_s is not None and time.monotonic() > deadline_s:
                raise TimeoutError(f"ranks {sorted(self._running)} still run after {timeout_s} s")
            if self._running:
                for look in self.poll_callbacks:
                    look()
                time.sleep(_POLL_S)
        self._terminate()
        return self._outcome

    @property
    def is_ending(self) -> bool:
        """Whether Ctrl-C or SIGTERM has asked all ranks to end."""
        return self._interrupts > 0 or self._is_leaving

    def start(self, rank: int, command: RankCommand) -> None:
        """Starts one more rank, with a number that none has had, unless all are asked to end."""
        if not self.is_ending:
            self._commands[rank] = command
            self._running[rank] = _start(command)

    def signal_rank(self, rank: int, signum: int) -> bool:
        """Sends a signal to all processes of a rank. Returns False if it does not run."""
        process = self._running.get(rank)
        if process is None or process.poll() is not None:
            return False
        _signal_group(process.pid, signum)
        return True

    def close(self) -> None:
        """Kills ranks that still run; a second call does nothing."""
        self._kill()
        for signum, handler in self._previous_handlers.items():
            signal.signal(signum, handler)  # type: ignore[arg-type]
        self._previous_handlers.clear()

    def _catch_interrupts(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(signum) is not signal.SIG_IGN:
                self._previous_handlers[signum] = signal.signal(signum, self._count_interrupt)

    def _count_interrupt(self, signum: int, frame: FrameType | None) -> None:
        # Only Ctrl-C counts again: `timeout` sends SIGTERM twice, and a closed terminal SIGHUP.
        if signum == signal.SIGTERM and self.forwards_sigterm:
            if not self._is_leaving:
                self._is_leaving = True
                self._signal(signal.SIGTERM)
        elif signum == signal.SIGINT or not self._interrupts:
            self._interrupts += 1  # the loop in `wait_ended` does the rest

    def _killed_by_hand(self) -> bool:
        """Sends SIGINT to the ranks after the first interrupt. After the second, kills them and returns True."""
        if self._interrupts and not self._outcome.interrupted:
            self._outcome.interrupted = True
            self._signal(signal.SIGINT)
        if self._interrupts > 1 and self._running:
            self._kill()
            return True
        return False

    def _nothing_to_wait_for(self) -> bool:
        """Whether SIGINT killed a rank. It had not begun to train, so the others cannot agree on a clean end."""
        killed = {end.rank for end in self._outcome.ended.values() if end.code == -signal.SIGINT}
        return self._outcome.interrupted and bool(killed - self._outlived)

    def _failures(self) -> list[RankExit]:
        """Those that end the run: of ranks that the others do not outlive, or of all, if none has ended well."""
        ended = self._outcome.ended.values()
        failures = [end for end in ended if self._has_failed(end)]
        if self._running or len(failures) < len(ended):
            return [end for end in failures if end.rank not in self._outlived]
        return failures

    def _has_failed(self, end: RankExit) -> bool:
        """SIGINT and SIGTERM kill a rank that has not begun to train. That is no failure if this process sent them."""
        sent = -signal.SIGINT if self._outcome.interrupted else -signal.SIGTERM if self._is_leaving else 0
        return end.code not in (0, INTERRUPTED, sent)

    def _reap(self) -> list[RankExit]:
        """Notes the ranks that have ended since the last call, and returns them."""
        found = []
        for rank, process in list(self._running.items()):
            code = process.poll()
            if code is not None:
                del self._running[rank]
                # Kill the rank's DataLoader workers, if it left any. No other process can have this number: it is not
                # given away while the group has members, and without members it was free for microseconds only.
                _signal_group(process.pid, signal.SIGKILL)
                error = read_error(self._commands[rank].error_file)
                seen_s = time.time() if error is None else error.time_s
                found.append(RankExit(rank, code, seen_s, error))
                self._outcome.ended[rank] = found[-1]
        return found

    def _terminate(self) -> None:
        """Sends SIGTERM, and SIGKILL to ranks that still run after the grace period or after another Ctrl-C."""
        self._signal(signal.SIGTERM)
        deadline_s = time.monotonic() + self._grace_s
        interrupts = self._interrupts
        while self._running and time.monotonic() < deadline_s and self._interrupts == interrupts:
            self._reap()
            if self._running:
                time.sleep(_POLL_S)
        self._kill()

    def _kill(self) -> None:
        for process in self._running.values():
            _signal_group(process.pid, signal.SIGKILL)
        for process in self._running.values():
            with contextlib.suppress(subprocess.TimeoutExpired):  # a process may be stuck in the kernel
                process.wait(timeout=self._grace_s)
        self._reap()

    def _signal(self, signum: int) -> None:
        for process in self._running.values():
            process.send_signal(signum)


def _start(command: RankCommand) -> subprocess.Popen[bytes]:
    command.error_file.unlink(missing_ok=True)
    environment = os.environ | command.environment
    environment |= {SUPERVISOR_PID_VARIABLE: str(os.getpid()), ERROR_FILE: str(command.error_file)}
    # If SIGINT came while the rank's Python starts, it would end with a traceback. So the rank starts with the signal
    # blocked, until rank_process unblocks it.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        with open(command.log, "ab") if command.log else contextlib.nullcontext() as output:
            return subprocess.Popen(
                command.argv,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT if output else None,
                process_group=0,  # no new session, because Linux gives each session its own share of the cores
            )
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def _signal_group(leader: int, signum: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, signum)
