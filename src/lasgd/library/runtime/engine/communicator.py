"""The background thread that performs a rank's averaging rounds.

It serves two kinds of algorithms:

- A non-blocking algorithm, such as LASGD, has a `communicate` coroutine. This thread runs it and
  answers its requests, so the training thread never waits:

      WaitNextRound     sleep until the round is due, and apply any membership change
      AllReduceMean     run one round (rounds.py)
      WaitHandOver      wait for the last local step, before the final average

- A blocking algorithm, such as local SGD, requests all-reduces from its `compute` coroutine. The
  training thread puts each request in one queue, and waits for the result in another.

While the run lasts, only this thread uses the group, because collectives are matched by their
order. If it fails, it stores the error in the lifecycle, and the training thread raises it at the
next step boundary.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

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
from lasgd.library.runtime.membership.manager import MembershipManager

POLL_INTERVAL_S = 1.0
"""How often a thread that waits on a queue checks whether the other thread or a peer has failed."""

HAND_OVER_STEPS = 3
MIN_HAND_OVER_S = 2.0
MAX_HAND_OVER_S = 5.0
"""At the end of the run, the final average waits this many steps for the training loop to end,
within these limits."""

CHECKPOINT_STEPS = 2
"""The training thread saves a checkpoint within this many local steps after it has become due."""

MIN_STEP_POLL_S = 0.001
"""The shortest interval at which this thread checks whether those steps have been taken."""


class _SubmittedRound(NamedTuple):
    """An all-reduce that the training thread has requested."""

    request: AllReduceMean
    collects_mean: bool


class Communicator(BackgroundComponent):
    """The background thread that performs all averaging rounds of one rank."""

    def __init__(self, context: RankContext, rounds: RoundExecutor, membership: MembershipManager):
        coroutine = None
        if context.algorithm.communicate is not None:
            coroutine = context.algorithm.communicate(context.replica, context.run_state)
        super().__init__("communicator", coroutine, context.lifecycle)

        self.end_agreed_s: float | None = None
        """The `time.monotonic()` of the round in which the ranks agreed to finish."""
        self.has_loop_ended = threading.Event()
        """Set by the training thread when it will hand over nothing more."""

        self._context = context
        self._run_state = context.run_state
        self._rounds = rounds
        self._membership = membership
        self._check_peers: Callable[[], None] | None = None
        self._is_first_round = True
        self._seen_checkpoint = 0  # the newest checkpoint that was due before the previous round

        # Only blocking algorithms use these queues. None marks the end of the requests.
        self._requests: queue.SimpleQueue[_SubmittedRound | None] = queue.SimpleQueue()
        self._results: queue.SimpleQueue[AllReduceResult | FailedResponse] = queue.SimpleQueue()

    # The background thread

    def _run(self) -> None:
        if not self._context.is_member:  # the leader of this rank's node averages for it
            return

        if self._coroutine is not None:
            self._drive(self._coroutine, self._handle)

        # A point-to-point algorithm is of both kinds. Its `communicate` coroutine only exchanges
        # the status, and its `compute` coroutine requests the final average afterwards.
        if self._coroutine is None or self._context.algorithm.uses_p2p:
            self._serve_training_thread()

        if self._is_active():
            self._notice_end()
            # The final average itself may have found that no rank has finite values.
            self._raise_if_diverged()
            self._rounds.wait_final_confirmed()
            self._lifecycle.move("average")

    def _handle(self, request: Any) -> Answer:
        """Answers one request of the `communicate` coroutine."""
        # The coroutine updates the run state between two requests, which may end the run.
        self._notice_end()
        if isinstance(request, WaitNextRound):
            return self._wait_next_round(request.not_before_s)
        if isinstance(request, AllReduceMean):
            return self._rounds.wait_mean(request, collects_mean=True)
        if isinstance(request, WaitHandOver):
            return self._wait_hand_over()
        raise InternalError(
            f"{self._lifecycle.where}: the communicator cannot answer {type(request).__name__}"
        )

    def _wait_next_round(self, delay_s: float) -> StopResponse | None:
        """Waits until the next round is due. Returns StopResponse after a failure or `close`."""
        if self._is_first_round:
            # Until training begins, the script may still load a checkpoint into the model.
            self._wait_begun()
            self._is_first_round = False
            self._seen_checkpoint = self._run_state.checkpoint

        if self._lifecycle.failure is None:
            due_s = self._rounds.schedule(delay_s)
            self._closing.wait(max(0.0, due_s - time.monotonic()))  # a sleep that `close` ends
            self._wait_checkpoint_saved()

        if self._is_active():
            self._membership.wait_between_rounds()
            # This rank may have departed, or learned that the others have ended the run.
            self._notice_end()

        if not self._is_active():
            return StopResponse()
        return None

    def _wait_checkpoint_saved(self) -> None:
        """Postpones a sparse round until the training thread has saved a checkpoint that is due.

        All shards then hold the same latest mean, so that resuming need not send it over the slow
        link.
        """
        is_newly_due = self._run_state.checkpoint > self._seen_checkpoint
        self._seen_checkpoint = self._run_state.checkpoint
        if not is_newly_due or self._run_state.wire != "sparse":
            return
        if not self._context.group.policy.shards_checkpoints:  # one rank saves for all
            return

        counters = self._context.replica.counters
        last_step = counters.local_steps + CHECKPOINT_STEPS
        deadline_s = time.monotonic() + self._max_delay_s
        while counters.local_steps < last_step and not counters.has_left:
            if time.monotonic() >= deadline_s:
                return
            poll_s = min(POLL_INTERVAL_S, max(MIN_STEP_POLL_S, counters.step_s / 4))
            if self._closing.wait(poll_s):
                return

    def _wait_hand_over(self) -> None:
        """Waits for the training loop to end, so that the final average includes its last step."""
        replica = self._context.replica
        # The wait is short, because all ranks share it and this rank's script may be busy with
        # something else. If it times out, the final average uses the latest copies of the model.
        replica.request_all_copies()
        steps_s = HAND_OVER_STEPS * replica.counters.step_s
        timeout_s = min(max(steps_s, MIN_HAND_OVER_S), MAX_HAND_OVER_S)
        self.has_loop_ended.wait(min(timeout_s, self._max_delay_s))

    @property
    def _max_delay_s(self) -> float:
        """The longest delay of a round. The other ranks must not time out while they wait."""
        return self._context.timeout_s / 3

    def _serve_training_thread(self) -> None:
        """Runs the all-reduces that the training thread submits, until it calls `finish`."""
        self._notice_end()
        while True:
            submitted = self._wait_submitted()
            if submitted is None:
                return
            if self._is_active():
                self._notice_end()
            # Even after a failure every request gets a result, because the training thread waits.
            result = self._rounds.wait_mean(submitted.request, submitted.collects_mean)
            self._results.put(result)

    def _wait_submitted(self) -> _SubmittedRound | None:
        while True:
            try:
                return self._requests.get(timeout=POLL_INTERVAL_S)
            except queue.Empty:
                self._poll_peers()

    def _poll_peers(self) -> None:
        if self._check_peers is None or self._lifecycle.failure is not None:
            return
        try:
            self._check_peers()
        except PeerError as error:
            self._lifecycle.fail_by_peer(error)

    def _notice_end(self) -> None:
        """Moves the lifecycle to its ending phase, the first time that the run state has an end."""
        if self._run_state.end is None or self.end_agreed_s is not None:
            return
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

    # The training thread

    def watch_peers(self, check_peers: Callable[[], None]) -> None:
        """Has the background thread call `check_peers` periodically while it awaits a request.

        The function raises PeerError if another rank has failed. Call this before `start`.
        """
        self._check_peers = check_peers

    def request_handlers(self) -> RequestHandlers:
        """Returns the handlers for the all-reduce requests of a blocking algorithm."""
        return {
            # Evaluation reads this mean from the model afterwards (step_driver.py).
            AllReduceMean: self.wait_mean,
            # Here the model moves on during the round, so the round has to collect the mean.
            StartAllReduce: lambda start: self.submit(start.request, collects_mean=True),
            WaitAllReduce: lambda request: self.wait_result(),
        }

    def wait_mean(self, request: AllReduceMean) -> AllReduceResult | FailedResponse:
        """Submits an all-reduce to the background thread and waits for its result."""
        self.submit(request)
        return self.wait_result()

    def submit(self, request: AllReduceMean, collects_mean: bool = False) -> None:
        """Queues an all-reduce. Only one may be pending.

        With `collects_mean`, its mean is also collected for evaluation.
        """
        self._requests.put(_SubmittedRound(request, collects_mean))

    def wait_result(self) -> AllReduceResult | FailedResponse:
        """Waits for the result of the submitted all-reduce.

        The wait is bounded, because every round has a timeout.
        """
        if not self._results.empty():  # the round has overlapped with training completely
            return self._results.get()

        lifecycle = self._lifecycle
        begin_s = time.monotonic()
        is_training = self._run_state.end is None  # the final average does not count as waiting
        result = None
        while result is None:
            try:
                result = self._results.get(timeout=POLL_INTERVAL_S)
            except queue.Empty:
                # The thread may have put its result and ended since the timeout, so the queue is
                # checked again after `ended`.
                if self.ended.is_set() and self._results.empty():
                    ended = InternalError(f"{lifecycle.where}: the communicator has ended")
                    return FailedResponse(lifecycle.failure or ended)

        if is_training and lifecycle.failure is None:
            self._context.step_timer.record_wait(begin_s, time.monotonic())
        return result

    def finish(self) -> None:
        """Signals that the training thread will submit no more requests."""
        self._requests.put(None)

    def close(self) -> None:
        """Asks the background thread to exit as soon as possible."""
        # Each of these calls ends a different wait of that thread.
        super().close()
        self.has_loop_ended.set()
        self.finish()
