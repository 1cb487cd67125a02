"""The background thread that runs an algorithm's `communicate` coroutine and all-reduces for the training thread.

It owns the group, the round's flat buffer and the run state (the progress and schedule that all
ranks share).
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable
from typing import Any

from lasgd.library.common.errors import DivergenceError, InternalError, PeerError
from lasgd.library.core.algorithm_requests import (
    AllReduceMean,
    AllReduceResult,
    Answer,
    FailedResponse,
    StartAllReduce,
    StopResponse,
    WaitAllReduce,
    WaitHandOver,
    WaitNextRound,
)
from lasgd.library.core.run_state import EndReason
from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.engine.rounds import RoundExecutor
from lasgd.library.runtime.lifecycle.component import BackgroundComponent, RequestHandlers

POLL_INTERVAL_S = 1.0
"""How often a thread that waits on a queue checks whether the other thread or a peer has failed."""

HAND_OVER_STEPS = 3
MIN_HAND_OVER_S = 2.0
MAX_HAND_OVER_S = 5.0
"""At the end of the run, the final average waits this many steps for the training loop to end,
within these limits."""


class Communicator(BackgroundComponent):
    """The background thread that performs all averaging rounds of one rank."""

    def __init__(self, context: RankContext, rounds: RoundExecutor):
        communicate = context.algorithm.communicate
        self._run_state = context.run_state
        coroutine = communicate(context.replica, context.run_state) if communicate else None
        super().__init__("communicator", coroutine, context.lifecycle)
        self.end_agreed_s: float | None = None
        """The `time.monotonic()` of the round in which the ranks agreed to finish."""
        self.check_peers: Callable[[], None] = lambda: None
        """Called periodically while no round is requested. It raises PeerError if another rank has
        failed."""
        self.has_loop_ended = threading.Event()
        """Set by the training thread when it will hand over nothing more."""
        self._context = context
        self._rounds = rounds
        self._is_awake = False
        self._checkpoint = 0
        self._requests: queue.SimpleQueue[tuple[AllReduceMean, bool] | None] = queue.SimpleQueue()
        self._results: queue.SimpleQueue[AllReduceResult | FailedResponse] = queue.SimpleQueue()

    # Called on the training thread

    def request_handlers(self) -> RequestHandlers:
        """Returns the handlers for blocking and asynchronous all-reduce requests."""
        return {
            AllReduceMean: self.wait_mean,
            StartAllReduce: lambda request: self.submit(request.request, keeps_mean=True),
            WaitAllReduce: lambda request: self.wait_result(),
        }

    def finish(self) -> None:
        """Signals that the training thread will submit no more requests."""
        self._requests.put(None)

    def close(self) -> None:
        """Asks the thread to exit as soon as possible."""
        super().close()
        self.has_loop_ended.set()
        self.finish()

    def wait_mean(self, request: AllReduceMean) -> AllReduceResult | FailedResponse:
        """Submits an all-reduce to the background thread and waits for its result."""
        self.submit(request)
        return self.wait_result()

    def submit(self, request: AllReduceMean, keeps_mean: bool = False) -> None:
        """Queues an all-reduce; only one may be pending.

        With `keeps_mean`, its mean is collected for evaluation.
        """
        self._requests.put((request, keeps_mean))

    def wait_result(self) -> AllReduceResult | FailedResponse:
        """Waits for the result of the submitted all-reduce.

        The wait is bounded, because every round has a timeout.
        """
        if not self._results.empty():
            return self._results.get()
        lifecycle = self._lifecycle
        begin_s = time.monotonic()
        is_training = self._run_state.end is None
        while True:
            try:
                result = self._results.get(timeout=POLL_INTERVAL_S)
                break
            except queue.Empty:
                if self.ended.is_set() and self._results.empty():
                    return FailedResponse(
                        lifecycle.failure
                        or InternalError(f"{lifecycle.where}: the communicator has ended")
                    )
        if is_training and lifecycle.failure is None:
            self._context.step_timer.record_wait(begin_s, time.monotonic())
        return result

    # Called on the background thread

    def _run(self) -> None:
        if not self._context.is_member:
            return
        if self._coroutine is not None:
            self._drive(self._coroutine, self._handle)
        # `compute` requests the final average
        if self._coroutine is None or self._context.algorithm.uses_p2p:
            self._check_end()
            while (request := self._wait_request()) is not None:
                if self._is_active():
                    self._check_end()
                self._results.put(self._rounds.wait_mean(*request))
        if self._is_active():
            self._check_end()
            self._raise_if_diverged()
            self._rounds.wait_final_confirmed()
            self._lifecycle.move("average")

    def _handle(self, request: Any) -> Answer:
        self._check_end()
        if isinstance(request, WaitNextRound):
            return self._wait_due(request.not_before_s)
        if isinstance(request, WaitHandOver):
            return self._wait_hand_over()
        if isinstance(request, AllReduceMean):
            return self._rounds.wait_mean(request, keeps_mean=True)
        raise InternalError(
            f"{self._lifecycle.where}: the communicator cannot answer {type(request).__name__}"
        )

    def _wait_due(self, delay_s: float) -> StopResponse | None:
        if not self._is_awake:
            self._wait_begun()
            self._is_awake, self._checkpoint = True, self._run_state.checkpoint
        if self._lifecycle.failure is None:
            self._closing.wait(max(0.0, self._rounds.schedule(delay_s) - time.monotonic()))
            self._wait_saved()
        if self._is_active():
            self._rounds.membership.wait_between_rounds()
            self._check_end()
        return None if self._is_active() else StopResponse()

    def _wait_hand_over(self) -> None:
        """Waits briefly for the training loop to end, so that a rank that is busy otherwise delays nobody long."""
        replica = self._context.replica
        replica.request_all_copies()
        timeout_s = min(
            max(HAND_OVER_STEPS * replica.counters.step_s, MIN_HAND_OVER_S), MAX_HAND_OVER_S
        )
        self.has_loop_ended.wait(min(timeout_s, self._context.timeout_s / 3))

    def _wait_saved(self) -> None:
        """Postpones a sparse round for two local steps after a checkpoint has become due, in which it is saved.

        All shards then hold the same latest mean, so that resuming need not send it.
        """
        context = self._context
        counters = self._context.replica.counters
        has_changed = self._run_state.checkpoint > self._checkpoint
        self._checkpoint = self._run_state.checkpoint
        if (
            has_changed
            and self._run_state.wire == "sparse"
            and context.group.policy.shards_checkpoints
        ):
            last_step = counters.local_steps + 2
            deadline_s = time.monotonic() + context.timeout_s / 3
            while (
                counters.local_steps < last_step
                and not counters.has_left
                and time.monotonic() < deadline_s
            ):
                if self._closing.wait(min(POLL_INTERVAL_S, max(0.001, counters.step_s / 4))):
                    return

    def _wait_request(self) -> tuple[AllReduceMean, bool] | None:
        while True:
            try:
                return self._requests.get(timeout=POLL_INTERVAL_S)
            except queue.Empty:
                try:
                    if self._lifecycle.failure is None:
                        self.check_peers()
                except PeerError as error:
                    self._lifecycle.fail_by_peer(error)

    def _check_end(self) -> None:
        if self._run_state.end is not None and self.end_agreed_s is None:
            self.end_agreed_s = time.monotonic()
            self._lifecycle.move("agree_end")
            self._raise_if_diverged()

    def _raise_if_diverged(self) -> None:
        if self._run_state.end is EndReason.DIVERGED:
            raise DivergenceError(
                f"{self._lifecycle.where}: every rank holds NaN or Inf, so no mean is left to "
                "recover from. Lower the learning rate, lengthen the warm-up or clip gradients, "
                "and resume from an earlier checkpoint"
            )
