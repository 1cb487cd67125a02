"""The phases of one rank's averaging, and the moves between them.

    ready ──start──> running ──agree_end──> ending ──average──> averaged ──close──> closed
      │                 │                      │                                      ^
      │                 └───────fail───────────┴──> failed ───────────close───────────┤
      └──────────────────────────────close─────────────────────────────────────────────┘

`start` and `close` are the training thread's, the others the communicator's: those may come late, when the training
thread has closed already, and then change nothing.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from enum import Enum

from lasgd.core.run_state import RunState
from lasgd.errors import LasgdError, PeerError, ProtocolError


class Phase(Enum):
    """The phases that the averaging of one rank passes through."""

    READY = "ready"
    RUNNING = "running"
    ENDING = "ending"
    AVERAGED = "averaged"
    FAILED = "failed"
    CLOSED = "closed"


MOVES: dict[tuple[Phase, str], Phase] = {
    (Phase.READY, "start"): Phase.RUNNING,
    (Phase.READY, "close"): Phase.CLOSED,
    (Phase.RUNNING, "agree_end"): Phase.ENDING,
    (Phase.RUNNING, "fail"): Phase.FAILED,
    (Phase.RUNNING, "close"): Phase.CLOSED,
    (Phase.ENDING, "average"): Phase.AVERAGED,
    (Phase.ENDING, "fail"): Phase.FAILED,
    (Phase.ENDING, "close"): Phase.CLOSED,
    (Phase.AVERAGED, "close"): Phase.CLOSED,
    (Phase.FAILED, "close"): Phase.CLOSED,
    (Phase.CLOSED, "close"): Phase.CLOSED,
    (Phase.CLOSED, "agree_end"): Phase.CLOSED,
    (Phase.CLOSED, "average"): Phase.CLOSED,
    (Phase.CLOSED, "fail"): Phase.CLOSED,
}
"""Every legal move; whatever is not here raises."""


class Lifecycle:
    """The present phase, and the failure that ended it, if one did. Any thread may move it."""

    def __init__(self, rank: int, run_state: RunState):
        self.failure: LasgdError | None = None
        """What the training thread is to meet at its next step boundary; the first failure counts."""
        self.raised_failure: LasgdError | None = None
        """The same, once the training thread has met it."""
        self.on_failure: Callable[[], None] = lambda: None
        """Called once, by the thread that fails: wakes whoever waits for what will not come now."""
        self._rank, self._run_state = rank, run_state
        self._phase = Phase.READY
        self._lock = threading.RLock()

    @property
    def phase(self) -> Phase:
        """The present phase."""
        return self._phase

    @property
    def where(self) -> str:
        """Rank and round, for error messages."""
        return f"rank {self._rank} of {self._run_state.world_size}: round {self._run_state.round + 1}"

    def move(self, event: str) -> Phase:
        """Makes a move and returns the new phase. An illegal move raises ProtocolError and changes nothing."""
        with self._lock:
            if (self._phase, event) not in MOVES:
                raise ProtocolError(f"{self.where}: {event!r} cannot happen when {self._phase.value}")
            self._phase = MOVES[self._phase, event]
            return self._phase

    def fail(self, error: BaseException, who: str) -> None:
        """Stores an error, which `who` (one of the rank's threads) has met, as the failure of this rank."""
        failure = error
        if not isinstance(failure, LasgdError):  # whatever it is, the training thread must hear of it
            failure = ProtocolError(f"{self.where}: {who} stopped: {type(error).__name__}: {error}")
            failure.__cause__ = error
        with self._lock:
            if self.failure is not None:
                return
            self.failure = failure
            self.move("fail")
        self.on_failure()

    def fail_by_peer(self, error: PeerError) -> None:
        """Stores an error of the group as the failure, with this rank and the round, which the group does not know."""
        self.fail(PeerError(f"{self.where}: {error}"), "the group")

    def raise_failure(self) -> None:
        """Raises the failure, if there is one. Called by the training thread."""
        if self.failure is not None:
            self.raised_failure = self.failure
            raise self.failure
