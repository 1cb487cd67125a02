"""The state machine of one rank's averaging, from attach to close.

    ready ──start──> running ──agree_end──> ending ──average──> averaged ──close──> closed
      │                 │                      │                                      ^
      │                 └───────fail───────────┴──> failed ───────────close───────────┤
      └──────────────────────────────close─────────────────────────────────────────────┘

The training thread triggers `start` and `close`, the communicator thread triggers `agree_end` and
`average`, and any thread may trigger `fail`. Events that arrive after `close` have no effect.
"""

from __future__ import annotations

import threading
from enum import Enum

from lasgd.averaging.agreement.run_state import RunState
from lasgd.errors import ConfigurationError, InternalError, LasgdError, PeerError
from lasgd.system import devices


class LifecyclePhase(Enum):
    """The phases that the averaging of one rank passes through."""

    READY = "ready"
    RUNNING = "running"
    ENDING = "ending"
    AVERAGED = "averaged"
    FAILED = "failed"
    CLOSED = "closed"


MOVES: dict[tuple[LifecyclePhase, str], LifecyclePhase] = {
    (LifecyclePhase.READY, "start"): LifecyclePhase.RUNNING,
    (LifecyclePhase.READY, "close"): LifecyclePhase.CLOSED,
    (LifecyclePhase.RUNNING, "agree_end"): LifecyclePhase.ENDING,
    (LifecyclePhase.RUNNING, "fail"): LifecyclePhase.FAILED,
    (LifecyclePhase.RUNNING, "close"): LifecyclePhase.CLOSED,
    (LifecyclePhase.ENDING, "average"): LifecyclePhase.AVERAGED,
    (LifecyclePhase.ENDING, "fail"): LifecyclePhase.FAILED,
    (LifecyclePhase.ENDING, "close"): LifecyclePhase.CLOSED,
    (LifecyclePhase.AVERAGED, "close"): LifecyclePhase.CLOSED,
    (LifecyclePhase.FAILED, "close"): LifecyclePhase.CLOSED,
    (LifecyclePhase.CLOSED, "close"): LifecyclePhase.CLOSED,
    (LifecyclePhase.CLOSED, "agree_end"): LifecyclePhase.CLOSED,
    (LifecyclePhase.CLOSED, "average"): LifecyclePhase.CLOSED,
    (LifecyclePhase.CLOSED, "fail"): LifecyclePhase.CLOSED,
}
"""The legal lifecycle transitions: (phase, event) -> next phase."""


class RunLifecycle:
    """Tracks the phase of one rank's run and passes background errors to the training thread.

    Thread-safe.
    """

    def __init__(self, rank: int, run_state: RunState):
        self.failure: LasgdError | None = None
        """The first error of any thread, which the next step boundary raises."""
        self.raised_failure: LasgdError | None = None
        """The stored error, once it has been raised on the training thread; None until then."""
        self._rank = rank
        self._run_state = run_state
        self.phase = LifecyclePhase.READY
        """The current lifecycle phase of this rank. Change it only through `move`."""
        self._lock = threading.RLock()  # reentrant, because `fail` calls `move`

    @property
    def where(self) -> str:
        """A prefix for error messages, such as "rank 3 of 8: round 17"."""
        run_state = self._run_state
        return f"rank {self._rank} of {run_state.world_size}: round {run_state.round + 1}"

    def move(self, event: str) -> LifecyclePhase:
        """Makes the transition for `event` and returns the new phase.

        Raises InternalError if the transition is illegal.
        """
        with self._lock:
            if (self.phase, event) not in MOVES:
                raise InternalError(
                    f"{self.where}: {event!r} cannot happen when {self.phase.value}"
                )
            self.phase = MOVES[self.phase, event]
            return self.phase

    def fail(self, error: BaseException, source: str) -> None:
        """Stores `error` from `source` as this rank's failure, unless a failure is stored."""
        failure = error
        # Unexpected exceptions must reach the training thread too.
        if devices.is_out_of_memory(error):
            failure = ConfigurationError(
                f"{self.where}: the GPU has run out of memory in {source}. Set the environment "
                "variable LASGD_AVERAGES_ON=host, or averages_on='host', to keep averaging off "
                "the GPU, or use a smaller batch"
            )
            failure.__cause__ = error
        elif not isinstance(failure, LasgdError):
            failure = InternalError(
                f"{self.where}: {source} stopped: {type(error).__name__}: {error}"
            )
            failure.__cause__ = error
        with self._lock:
            if self.failure is not None:  # later errors are usually consequences of the first
                return
            self.failure = failure
            self.move("fail")

    def fail_by_peer(self, error: PeerError) -> None:
        """Stores a communication error as this rank's failure, prefixed with `where`."""
        # The message has the cause. The tracebacks of the transport would only bury it.
        error.__cause__ = None
        failure = PeerError(f"{self.where}: {error}")
        failure.__cause__ = error.with_traceback(None)
        self.fail(failure, "the group")

    def check_open(self) -> None:
        """Raises ConfigurationError after `close`."""
        if self.phase is LifecyclePhase.CLOSED:
            raise ConfigurationError(
                "this averaging is closed; call lasgd.attach again for another run"
            )

    def raise_failure(self) -> None:
        """Raises the stored background error, if there is one. Called by the training thread."""
        if self.failure is None:
            return
        if self.raised_failure is None:
            self.raised_failure = self.failure
        raise self.failure
