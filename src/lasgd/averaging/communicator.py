"""The background thread that performs a rank's averaging rounds.

It runs the algorithm's `communicate` coroutine and answers its requests, so that the training
thread does not wait for the network:

    request         action                                          answer
    WaitNextRound   sleep until it is due, and change the members   None or StopResponse
    AllReduceMean   run one round (rounds.py)                       the mean or FailedResponse
    WaitLastStep    wait for the end of the training loop           None

A round passes through several layers, whose methods are all called `wait_mean`: each blocks until
the mean of all ranks has arrived. Blocking baselines have no `communicate` coroutine, and submit
their all-reduces from the training thread (`BlockingRounds` in rounds.py).

While the run lasts, only this thread uses the group, because collectives are matched by their
order. If the thread fails, it stores the error in the lifecycle, and the training thread raises it
at the next step boundary.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

from lasgd.averaging.interface.requests import (
    AllReduceMean,
    Answer,
    StopResponse,
    WaitLastStep,
    WaitNextRound,
)
from lasgd.elastic.membership.manager import MembershipManager
from lasgd.elastic.state.end_plan import EndReason
from lasgd.errors import DivergenceError, InternalError
from lasgd.runtime.engine.rank_context import RankContext
from lasgd.runtime.engine.rounds import BlockingRounds, RoundExecutor
from lasgd.runtime.lifecycle.component import BackgroundComponent

LOOP_END_TIMEOUT_S = 5.0
"""How long the final average waits for the training loop to end."""


class Communicator(BackgroundComponent):
    """The background thread that performs all averaging rounds of one rank.

    The base class owns the thread, which executes `_run`, and provides:

        _drive(coroutine, handler)   the loop that answers each request with `handler(request)`
        _wait_begun()                blocks until the first gradient, or until `close`
        _closing                     an event that `close` sets
        _is_active()                 False after a failure on any thread, or after `close`
        ended                        an event that is set when `_run` has returned or raised

    An exception from `_run` becomes the failure of the lifecycle (lifecycle/phase.py).
    """

    def __init__(
        self,
        context: RankContext,
        rounds: RoundExecutor,
        membership: MembershipManager,
        move_averages: Callable[[], None],
    ):
        coroutine = None
        if context.algorithm.communicate is not None:
            coroutine = context.algorithm.communicate(context.replica, context.run_state)
        super().__init__("communicator", coroutine, context.lifecycle)

        self.end_agreed_s: float | None = None
        """The `time.perf_counter()` of the round in which the ranks agreed to finish."""
        self.has_loop_ended = threading.Event()
        """Set by the training thread when it will take no more local steps."""
        self.blocking_rounds = BlockingRounds(context, rounds, communicator_ended=self.ended)
        """The component through which blocking baselines request all-reduces from this thread."""

        self._context = context
        self._run_state = context.run_state
        self._rounds = rounds
        self._membership = membership
        self._move_averages = move_averages
        self._is_first_round = True

    def close(self) -> None:
        """Asks the background thread to exit as soon as possible. The training thread calls it."""
        # Each of these calls ends a different wait of that thread.
        super().close()
        self.has_loop_ended.set()

    # The background thread

    def _run(self) -> None:
        if not self._context.is_member:  # the leader of this rank's node averages for it
            return

        if self._coroutine is not None:
            self._drive(self._coroutine, self._handle)

        # A point-to-point baseline also has blocking rounds. Its `communicate` coroutine only
        # exchanges the status, and its `compute` coroutine requests the final average afterwards.
        if self._coroutine is None or self._context.algorithm.uses_p2p:
            self._serve_blocking_rounds()

        if self._is_active():
            self._enter_ending_if_agreed()
            # The final average itself may have found that no rank has finite values.
            self._raise_if_diverged()
            self._rounds.wait_final_confirmed()
            self._lifecycle.move("average")

    def _handle(self, request: Any) -> Answer:
        """Answers one request of the `communicate` coroutine."""
        self._enter_ending_if_agreed()
        if isinstance(request, WaitNextRound):
            return self._wait_between_rounds(request.not_before_s)
        if isinstance(request, AllReduceMean):
            return self._rounds.wait_mean(request)
        if isinstance(request, WaitLastStep):
            return self._wait_last_step()
        raise InternalError(
            f"{self._lifecycle.where}: the communicator cannot answer {type(request).__name__}"
        )

    def _wait_between_rounds(self, pause_s: float) -> StopResponse | None:
        """Sleeps until the next round is due, and then applies any membership change.

        A failure or `close` may occur during any wait, so each is followed by a check. The result
        is then StopResponse, which makes the coroutine return.
        """
        if self._is_first_round:
            # Until training begins, the script may still load weights into the model.
            self._wait_begun()
            self._is_first_round = False
        if self._lifecycle.failure is not None:  # `close` needs no check: it ends the sleep below
            return StopResponse()

        self._move_averages()  # between the GPU and the host, if that is due
        due_at_s = self._rounds.schedule(pause_s)
        interval_s = self._run_state.pace.round_interval_s if pause_s else 0.0
        copy_schedule = self._context.replica.copy_schedule
        copy_schedule.expect_rounds(due_at_s, interval_s)
        self._closing.wait(max(0.0, due_at_s - time.perf_counter()))
        # This round begins now, so step boundaries during it copy for the following one.
        copy_schedule.expect_rounds(due_at_s + interval_s, interval_s)
        if not self._is_active():
            return StopResponse()

        # Ranks join and leave here. This rank may depart, or learn that the run has ended.
        self._membership.wait_between_rounds()
        self._enter_ending_if_agreed()
        if not self._is_active():
            return StopResponse()
        return None

    def _wait_last_step(self) -> None:
        """Waits for the training loop to end, so that the final average includes its last step."""
        replica = self._context.replica
        # The wait is short, because the other ranks must not time out while this rank's script is
        # busy with something else. The final average then uses the latest copies of the model.
        replica.copy_schedule.request_all()
        self.has_loop_ended.wait(min(LOOP_END_TIMEOUT_S, self._context.timeout_s / 3))

    def _serve_blocking_rounds(self) -> None:
        """Runs the all-reduces that a baseline requests on the training thread, until it ends."""
        self._enter_ending_if_agreed()
        for submitted in self.blocking_rounds.wait_requests():
            if self._is_active():
                self._enter_ending_if_agreed()
            self.blocking_rounds.answer(submitted)

    def _enter_ending_if_agreed(self) -> None:
        """Moves the lifecycle to its ending phase, the first time that the run state has an end.

        The algorithm and the membership manager set that end without telling this class. So call
        this method whenever either has run, before the next round or wait.

        Raises DivergenceError, which ends the thread, if the reason is that all ranks diverged.
        """
        if self._run_state.end is None or self.end_agreed_s is not None:
            return
        self.end_agreed_s = time.perf_counter()
        self._lifecycle.move("agree_end")
        self._raise_if_diverged()

    def _raise_if_diverged(self) -> None:
        if self._run_state.end is EndReason.DIVERGED:
            raise DivergenceError(
                f"{self._lifecycle.where}: every rank holds NaN or Inf, so no mean is left to "
                "recover from. Lower the learning rate, lengthen the warm-up or clip gradients, "
                "and resume from an earlier checkpoint"
            )
