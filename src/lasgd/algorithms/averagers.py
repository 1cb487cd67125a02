"""Runs the coroutines of a baseline or of a custom algorithm on a real rank.

The script owns the training loop. So `compute` stays suspended at ComputeGradient and at
StepOptimizer until a hook reports that the script has done that work. Any other request, such as an
all-reduce, is answered within the hook, and blocks the training.
"""

from __future__ import annotations

import math
import queue
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from lasgd.algorithms.baselines.sync_sgd import read_gradients, write_gradients
from lasgd.algorithms.p2p_worker import P2PWorker
from lasgd.algorithms.registry import Algorithm
from lasgd.averaging.agreement.lifecycle import LifecyclePhase
from lasgd.averaging.agreement.run_state import EndReason
from lasgd.averaging.averager import Averager
from lasgd.averaging.communicator import Communicator, Rounds
from lasgd.averaging.interface.requests import (
    AllReduceMean,
    AllReduceResult,
    Answer,
    ComputeGradient,
    FailedResponse,
    Requests,
    StepOptimizer,
)
from lasgd.averaging.interface.status import RankStatusField, StepTimer
from lasgd.averaging.model.fragment_store import estimate_bytes
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.model.write_monitor import WriteMonitor
from lasgd.averaging.optimizer.inspection import optimizer_parameters
from lasgd.averaging.optimizer.overwrite_probe import OverwriteProbe
from lasgd.averaging.placement import MAX_USE, has_room, may_use_device
from lasgd.averaging.reducer import Reducer
from lasgd.averaging.round_options import RoundOptions
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.elastic.loop.run_plan import RunPlan
from lasgd.errors import ConfigurationError, InternalError
from lasgd.network.transport.base import P2PTransport
from lasgd.system.timeouts import POLL_INTERVAL_S, THREAD_TIMEOUT_S


class WholeModelAverager(Averager):
    """Averages the whole model in fp32, and leaves the optimizers and the script's writes alone."""

    def __init__(self, algorithm: Algorithm, plan: RunPlan, **keywords: Any):
        self._algorithm = algorithm
        self._timeout_s = plan.timeout_s
        self._start_timeout_s = plan.config.start_timeout_s
        steps_per_round = algorithm.steps_per_round(plan.config.steps_per_round)
        options = replace(plan.config, fragments=1, steps_per_round=steps_per_round)
        super().__init__(plan.role.module, plan.optimizers, plan.group, options, **keywords)

    def _create_parts(
        self, layout: FlatLayout, fragments: int, options: RoundOptions, warn: Callable[[str], None]
    ) -> None:
        self.replica = replica = Replica(
            layout,
            self.counters,
            keeps_mean=self.group.is_elastic,
            averages_on_host=_belongs_on_host(layout, options.averages_on),
        )
        self.write_monitor = WriteMonitor(replica, warn, is_enabled=False)
        self.reducer = Reducer(self.group, replica)
        self._compute = self._algorithm.compute(replica, self.run_state)
        communicate = self._algorithm.communicate
        self.communicator = self._create_communicator(
            None if communicate is None else communicate(replica, self.run_state),
            Rounds(self.reducer, self.run_state),
        )

    def _create_communicator(self, coroutine: Requests | None, rounds: Rounds) -> Communicator:
        return Communicator(coroutine, rounds, self.run_state, self.lifecycle)


def _belongs_on_host(layout: FlatLayout, averages_on: str) -> bool:
    """Places the averages for good, because several threads may use the replica."""
    if not may_use_device(layout.device, averages_on):
        return layout.device.type != "cpu"
    # Gradients and two moments stand in for the script's peak.
    n_bytes = estimate_bytes(layout, 1) + 3 * layout.size * layout.dtype.itemsize
    return averages_on == "auto" and not has_room(layout.device, n_bytes, MAX_USE)


class BlockingCommunicator(Communicator):
    """Also runs the all-reduces that the training thread requests, which may not use the group.

    It does so after the `communicate` coroutine, if there is one, has returned.
    """

    def __init__(self, timer: StepTimer, *arguments: Any):
        super().__init__(*arguments)
        self._timer = timer
        # None marks the end of the requests.
        self._requests: queue.SimpleQueue[AllReduceMean | None] = queue.SimpleQueue()
        self._results: queue.SimpleQueue[AllReduceResult | FailedResponse] = queue.SimpleQueue()

    def wait_mean(self, request: AllReduceMean) -> AllReduceResult | FailedResponse:
        """Waits for an all-reduce on the training thread. Every round has a timeout."""
        self._requests.put(request)
        lifecycle = self._lifecycle
        begin_s = time.perf_counter()
        is_training = self._run_state.end is None  # the final average does not count as waiting
        result = None
        while result is None:
            try:
                result = self._results.get(timeout=POLL_INTERVAL_S)
            except queue.Empty:
                # The thread may have put its result and ended since the timeout, so the queue is
                # checked again after the event.
                if self.ended.is_set() and self._results.empty():
                    ended = InternalError(f"{lifecycle.where}: the communicator has ended")
                    return FailedResponse(lifecycle.failure or ended)

        if is_training and lifecycle.failure is None:
            self._timer.record_wait(begin_s, time.perf_counter())
        return result

    def finish(self) -> None:
        """Signals that the training thread will make no more requests."""
        self._requests.put(None)

    def close(self) -> None:
        """Also ends the wait for a request."""
        super().close()
        self.finish()

    def _run_rounds(self) -> None:
        super()._run_rounds()
        self._enter_ending_if_agreed()
        for request in iter(self._requests.get, None):
            if self._is_active():
                self._enter_ending_if_agreed()
            # Even after a failure every request gets a result, because the training thread waits.
            self._results.put(self._wait_mean(request))


class BlockingAverager(WholeModelAverager):
    """Answers the all-reduces and the messages that `compute` requests on the training thread."""

    def __init__(self, algorithm: Algorithm, plan: RunPlan, **keywords: Any):
        """Opens the algorithm's connections. Collective."""
        super().__init__(algorithm, plan, **keywords)
        self.has_ended = False
        """Whether `compute` has returned."""
        self._handlers: dict[type, Callable[[Any], Answer]] = {
            AllReduceMean: self._blocking.wait_mean
        }
        self.p2p: P2PTransport | None = None
        self._p2p_worker: P2PWorker | None = None
        if algorithm.uses_p2p:
            self.p2p = self.group.transport.wait_p2p(self._start_timeout_s)
            exchange = algorithm.exchange and algorithm.exchange(self.replica, self.run_state)
            self._p2p_worker = P2PWorker(self, self.p2p, exchange, self._timeout_s)
            self._handlers |= self._p2p_worker.request_handlers()

    def _create_communicator(self, coroutine: Requests | None, rounds: Rounds) -> Communicator:
        arguments = coroutine, rounds, self.run_state, self.lifecycle
        self._blocking = BlockingCommunicator(self.timer, *arguments)
        return self._blocking

    def start(self) -> None:
        """Also starts the thread of the `exchange` coroutine."""
        super().start()
        if self._p2p_worker is not None:
            self._p2p_worker.start()

    def run_compute_to_end(self) -> None:
        """Runs `compute` without gradients, because other ranks depend on its communication."""
        self._begin_exchange()
        # If messages are sent in the background, no rank waits for `compute` until the run ends.
        if self._algorithm.exchange is not None:
            while self.run_state.end is None and not self.communicator.ended.wait(POLL_INTERVAL_S):
                self.lifecycle.raise_failure()
        while not self.has_ended:
            self.lifecycle.raise_failure()
            self._advance()

    def close(self, reason: str | None = None) -> None:
        """Also closes the point-to-point channels."""
        if self._p2p_worker is not None:
            self._p2p_worker.close()
        super().close(reason)
        if self._p2p_worker is not None:
            self._p2p_worker.wait_closed(THREAD_TIMEOUT_S)

    def _begin_exchange(self) -> None:
        if self._p2p_worker is not None:
            self._p2p_worker.begin()

    def _complete_gradient(self) -> None:
        if self.has_ended:
            # Such a step is harmless only if the stored final average will overwrite it.
            if not self.replica.store.is_frozen:
                raise ConfigurationError(
                    f"{self.lifecycle.where}: a local step after the run has finished, which this "
                    "algorithm cannot undo. Leave the loop when averaging.finished"
                )
            return
        self._begin_exchange()
        super()._complete_gradient()
        if not self.has_ended and not isinstance(self._request, StepOptimizer):
            raise InternalError(
                f"{self.lifecycle.where}: {self._request!r} was asked for between gradient and "
                "update"
            )

    def _advance(self) -> None:
        if self.has_ended:
            return
        try:
            request = next(self._compute)
            while not isinstance(request, ComputeGradient | StepOptimizer):
                request = self._compute.send(self._answer(request))
            self._request = request
        except StopIteration:
            self.has_ended = True
            self._blocking.finish()

    def _answer(self, request: Any) -> Answer:
        handler = self._handlers.get(type(request))
        if handler is None:
            raise InternalError(
                f"{self.lifecycle.where}: the training thread cannot answer "
                f"{type(request).__name__}"
            )
        answer = handler(request)
        # After a failure the answer has no values, so the algorithm must not continue with it.
        self.lifecycle.raise_failure()
        return answer


OVERFLOW_WEIGHT = 0.5
"""The weight by which a rank tells the others that its gradient holds NaN or Inf."""


class GradientAverager(BlockingAverager):
    """Runs synchronous SGD, whose average may also come at the end of a backward pass."""

    _spreads_overflows = False
    _has_overflowed = False

    def spread_overflows(self) -> None:
        """Makes NaN or Inf on one rank reach all gradients, as under DDP, for a GradScaler."""
        self._spreads_overflows = True

    def before_step(self) -> None:
        """Also ends the run if the script steps with an overflow, which all ranks have then."""
        super().before_step()
        if self._has_overflowed and not read_gradients(self.replica.store).weight:
            self.run_state.end_now(EndReason.DIVERGED)

    def _answer(self, request: Any) -> Answer:
        if not self._spreads_overflows or not request.sent.is_gradient:
            return super()._answer(request)
        # A weight of 0 on all ranks would end the run, although the script may skip the step.
        sent = replace(request.sent, weight=request.sent.weight or OVERFLOW_WEIGHT)
        outcome = super()._answer(AllReduceMean(sent))
        weights = outcome.header[:, RankStatusField.WEIGHT].tolist()
        self._has_overflowed = OVERFLOW_WEIGHT in weights
        if not self._has_overflowed:
            return outcome
        for parameter in optimizer_parameters(self.optimizers):
            if parameter.grad is not None:
                parameter.grad.fill_(math.nan)
        return replace(outcome, values=None)

    def average_gradients(self) -> None:
        """Replaces the gradients with their mean now, and not only before the optimizer's step."""
        if self.has_ended or not self.has_started or self.lifecycle.phase is LifecyclePhase.CLOSED:
            return
        if isinstance(self._request, ComputeGradient):
            self._complete_gradient()
        else:  # a further backward pass of the same step
            store = self.replica.store
            write_gradients(store, self._answer(AllReduceMean(read_gradients(store))))

    def _create_probes(self) -> list[OverwriteProbe]:
        return []  # no average is written to the weights, so an optimizer cannot discard one
