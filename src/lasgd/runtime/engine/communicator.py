"""The background thread: runs an algorithm's `communicate`, and carries out the rounds that its `compute` asks for.

It owns the group, the round's flat buffer and the agreement (`RunState`).
"""

from __future__ import annotations

import queue
import time
from collections.abc import Callable, Generator
from typing import Any

from lasgd.core.counters import StepTimer
from lasgd.core.requests import (
    AllReduceMean,
    Answer,
    Failure,
    Mean,
    NextRound,
    Request,
    StartAllReduce,
    Stop,
    WaitAllReduce,
)
from lasgd.core.run_state import EndReason, RunState
from lasgd.errors import DivergenceError, PeerError, ProtocolError
from lasgd.runtime.engine.rounds import Rounds
from lasgd.runtime.lifecycle.component import BackgroundComponent, RequestHandlers
from lasgd.runtime.lifecycle.phase import Lifecycle

POLL_INTERVAL_S = 1.0
"""While one of the two threads waits for the other, how often it looks whether that one, and the peers, are there."""


class Communicator(BackgroundComponent):
    """One rank's communicator."""

    def __init__(
        self,
        text: Generator[Request, Answer, None] | None,
        rounds: Rounds,
        run_state: RunState,
        lifecycle: Lifecycle,
        stopwatch: StepTimer,
        *,
        serves_after: bool,
        check_peers: Callable[[], None] | None = None,
    ):
        """`text`: the algorithm's `communicate`, where it has one. `stopwatch` is the training thread's.

        `serves_after`: when that has ended, `compute` still has something to ask for.
        `check_peers`: raises PeerError if another rank is in trouble, while nobody asks for a round that would tell.
        """
        super().__init__("communicator", text, lifecycle)
        self.end_agreed_s: float | None = None
        """time.monotonic() of the round in which the end was agreed."""
        self._rounds, self._run_state, self._stopwatch = rounds, run_state, stopwatch
        self._serves_after, self._check_peers = serves_after, check_peers
        self._is_awake = False
        self._asked: queue.SimpleQueue[tuple[AllReduceMean, bool] | None] = queue.SimpleQueue()
        self._answers: queue.SimpleQueue[Mean | Failure] = queue.SimpleQueue()

    # The training thread's side

    @property
    def arrived_s(self) -> float | None:
        """time.monotonic() when the latest mean arrived."""
        return self._rounds.arrived_s

    def answers(self) -> RequestHandlers:
        """Rounds, waited for or begun."""
        return {
            AllReduceMean: self.wait_mean,
            StartAllReduce: lambda request: self.ask(request.request, keeps_mean=True),
            WaitAllReduce: lambda request: self.wait_answer(),
        }

    def finish(self) -> None:
        """Nothing more is asked for."""
        self._asked.put(None)

    def close(self) -> None:
        """Leaves at the next opportunity."""
        super().close()
        self.finish()

    def wait_mean(self, request: AllReduceMean) -> Mean | Failure:
        """Has one round carried out."""
        self.ask(request)
        return self.wait_answer()

    def ask(self, request: AllReduceMean, keeps_mean: bool = False) -> None:
        """Has one round begun; one at a time. `keeps_mean`: see `Rounds.wait_mean`."""
        self._asked.put((request, keeps_mean))

    def wait_answer(self) -> Mean | Failure:
        """What came of the round that was asked for; counts as waiting where it is not there yet.

        Ends because rounds do, each within its time-out, and because the thread never dies without an answer.
        """
        if not self._answers.empty():
            return self._answers.get()
        begin_s, counts = time.monotonic(), self._run_state.end is None  # after the end there is nothing left to do
        while True:
            try:
                answer = self._answers.get(timeout=POLL_INTERVAL_S)
                break
            except queue.Empty:
                if self.ended.is_set() and self._answers.empty():
                    return Failure(
                        self._lifecycle.failure or ProtocolError(f"{self._lifecycle.where}: the communicator has ended")
                    )
        if counts and self._lifecycle.failure is None:
            self._stopwatch.record_wait(begin_s, time.monotonic())
        return answer

    # The thread

    def _run(self) -> None:
        if self._text is not None:
            self._drive(self._text, self._answer)
        if self._text is None or self._serves_after:
            self._note_end()
            self._serve()
        if self._is_active():
            self._note_end()
            self._raise_if_diverged()
            self._rounds.wait_all_done()
            self._lifecycle.move("average")

    def _answer(self, request: Any) -> Answer:
        self._note_end()
        if isinstance(request, NextRound):
            return self._wait_due(request.not_before_s)
        if isinstance(request, AllReduceMean):
            return self._rounds.wait_mean(request, keeps_mean=True)
        raise ProtocolError(f"{self._lifecycle.where}: the communicator cannot answer {type(request).__name__}")

    def _wait_due(self, not_before_s: float) -> Stop | None:
        if not self._is_awake:
            self._wait_begun()
            self._is_awake = True
        if self._lifecycle.failure is None:
            self._closing.wait(max(0.0, self._rounds.due_s(not_before_s) - time.monotonic()))
        if self._is_active():
            self._rounds.wait_members()
            self._note_end()
        return None if self._is_active() else Stop()

    def _serve(self) -> None:
        """Carries out what the training thread asks for, until it has nothing more."""
        while (asked := self._wait_asked()) is not None:
            if self._is_active():
                self._note_end()
            self._answers.put(self._rounds.wait_mean(*asked))

    def _wait_asked(self) -> tuple[AllReduceMean, bool] | None:
        while True:
            try:
                return self._asked.get(timeout=POLL_INTERVAL_S)
            except queue.Empty:
                if self._check_peers is not None and self._lifecycle.failure is None:
                    try:
                        self._check_peers()
                    except PeerError as error:
                        self._lifecycle.fail_by_peer(error)

    def _note_end(self) -> None:
        if self._run_state.end is None or self.end_agreed_s is not None:
            return
        self.end_agreed_s = time.monotonic()
        self._lifecycle.move("agree_end")
        self._raise_if_diverged()

    def _raise_if_diverged(self) -> None:
        if self._run_state.end is EndReason.DIVERGED:
            raise DivergenceError(
                f"{self._lifecycle.where}: every rank holds NaN or Inf, so no mean is left to recover from. "
                "Lower the learning rate, lengthen the warm-up or clip gradients; a checkpoint is of use only if it "
                "was saved before that"
            )
