"""Runs one averaging round: sends this rank's status and values, and returns the mean.

A round passes through three layers. The `MembershipManager` decides what happens if a rank is lost
in it, the `RoundExecutor` adds the status header and the timeout, and the `Averager` communicates.

Rounds run on the communicator thread. Blocking baselines request them from the training thread,
through `BlockingRounds`.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Iterator

from torch import Tensor

from lasgd.averaging.interface.rank_counters import RankRequestFlags
from lasgd.averaging.interface.requests import (
    AllReduceInput,
    AllReduceMean,
    AllReduceResult,
    FailedResponse,
    RoundPurpose,
)
from lasgd.averaging.interface.status import NO_SAMPLER, full_row, own_header
from lasgd.averaging.model.health import Health
from lasgd.averaging.reducer import Averager
from lasgd.elastic.membership.manager import MembershipManager
from lasgd.elastic.monitoring.round_warnings import RoundWarnings
from lasgd.errors import InternalError, PeerError
from lasgd.runtime.engine.rank_context import RankContext
from lasgd.runtime.lifecycle.component import RequestHandlers, RuntimeComponent

MAX_INTERPRETER_S = 0.005
"""The longest time for which a round is assumed to hold the GIL. If the model is on a GPU, the rest
of the round's CPU time delays no step."""


class RoundExecutor:
    """Runs and times the all-reduce of each round on the communicator thread."""

    def __init__(self, context: RankContext, averager: Averager, membership: MembershipManager):
        self.arrived_s: float | None = None
        """The `time.perf_counter()` at which the latest mean arrived."""
        self._context = context
        self._fences = context.replica.fences
        self._averager = averager
        self._membership = membership
        self._due_s: float | None = None  # None if the next round has not been scheduled
        # The next header reports these two values of the previous round, to measure the link.
        self._round_s = 0.0
        self._is_typical = False
        self._thread_s: float | None = None  # the thread's CPU time when the latest round began
        self._warnings = RoundWarnings(context.group.rank, context.run_state)

    def schedule(self, delay_s: float) -> float:
        """Returns the `time.perf_counter()` of the next round, `delay_s` after the latest mean."""
        previous_end_s = self.arrived_s or time.perf_counter()
        self._due_s = previous_end_s + delay_s
        return self._due_s

    def wait_mean(self, request: AllReduceMean) -> AllReduceResult | FailedResponse:
        """Runs one round and returns its result."""
        lifecycle = self._context.lifecycle
        if lifecycle.failure is not None:
            return FailedResponse(lifecycle.failure)
        try:
            with self._fences.side_stream():
                return self._membership.wait_mean(request, self._run_round)
        except PeerError as error:  # the manager raises only what the run cannot survive
            lifecycle.fail_by_peer(error)
            return FailedResponse(error)

    def wait_final_confirmed(self) -> None:
        """Waits until all members have the final average, if the run ends with one."""
        if self._context.run_state.has_final_average:
            self._membership.wait_final_confirmed(self._run_round)

    def _run_round(self, request: AllReduceMean) -> AllReduceResult:
        """Runs one all-reduce with the current members. Raises PeerError."""
        context = self._context
        sent = request.sent
        self._measure_cpu_time()
        header = self._own_header(sent)

        counters = context.replica.counters
        earlier_samples = counters.samples
        begin_s = time.perf_counter()
        timeout_s = context.timeout_s
        if self.arrived_s is None:
            # The first round also waits for the slowest rank to begin training.
            timeout_s = context.config.start_timeout_s
        # This sums the header in place, which fills in the rows of the other ranks.
        mean, arrived_s = self._averager.wait_mean(request, header, timeout_s)

        self._warnings.check_link(header.numpy())
        self._warnings.check_delay(arrived_s - begin_s, counters.samples - earlier_samples)
        context.peer_stats.update(header)
        if sent.values.numel():  # otherwise only the header was sent
            context.record_interval("round", begin_s, arrived_s)
        self._remember_duration(sent, mean, begin_s, arrived_s)
        return mean

    # The steps of a round

    def _measure_cpu_time(self) -> None:
        """Records the CPU time of this thread since the previous round began."""
        previous_s = self._thread_s
        self._thread_s = time.thread_time()
        if previous_s is None:
            return
        cpu_s = max(0.0, self._thread_s - previous_s)
        if self._context.replica.layout.device.type != "cpu":
            cpu_s = min(cpu_s, MAX_INTERPRETER_S)
        self._context.counters.add_round_cpu(cpu_s)

    def _own_header(self, sent: AllReduceInput) -> Tensor:
        """Returns the status header with this rank's row."""
        context = self._context
        counters = context.counters
        health = context.replica.health
        if not sent.weight and health == Health.HEALTHY:
            # A healthy rank sends weight 0 if it has just found NaN or Inf in these values.
            health = Health.NOT_FINITE
        # Only the encrypted transport reports links.
        counters.request(RankRequestFlags.ENCRYPTED, bool(context.group.links()))
        sampler_report = ()
        if context.shared_data is not None:
            sampler_report = context.shared_data.report(time.perf_counter())
        row = full_row(
            counters,
            sent.weight,
            health,
            self._round_s,
            self._is_typical,
            sampler_report or NO_SAMPLER,
        )
        return own_header(context.run_state.members, context.group.rank, row)

    def _remember_duration(
        self, sent: AllReduceInput, mean: AllReduceResult, begin_s: float, arrived_s: float
    ) -> None:
        """Stores this round's duration and whether it was typical, for the next round's header."""
        self.arrived_s = arrived_s
        # The duration includes waking up and taking the snapshot. Otherwise every round would start
        # late by that time.
        self._round_s = arrived_s - (self._due_s or begin_s)
        self._due_s = None

        # Sparse rounds omit buffers, so a fragment that consists mostly of them says little about
        # the link. The first fragment always counts, because it may be the only one.
        is_mostly_buffers = 2 * sent.buffers > sent.values.numel()
        is_too_small = mean.is_sparse and is_mostly_buffers and sent.begin > 0
        self._is_typical = sent.purpose is RoundPurpose.ORDINARY and not is_too_small


POLL_INTERVAL_S = 1.0
"""How often a thread that waits on a queue checks whether the other thread or a peer has failed."""


class BlockingRounds(RuntimeComponent):
    """Passes the all-reduces of blocking baselines from the training thread to the communicator.

    A blocking algorithm, such as sync_sgd, requests all-reduces from its `compute` coroutine. Only
    the communicator may use the group, so the training thread puts each request in one queue, and
    waits for the result in another queue. LASGD makes no such requests.
    """

    def __init__(
        self, context: RankContext, rounds: RoundExecutor, communicator_ended: threading.Event
    ):
        self._context = context
        self._lifecycle = context.lifecycle
        self._run_state = context.run_state
        self._rounds = rounds
        self._communicator_ended = communicator_ended
        self._check_peers: Callable[[], None] | None = None
        # None marks the end of the requests.
        self._requests: queue.SimpleQueue[AllReduceMean | None] = queue.SimpleQueue()
        self._results: queue.SimpleQueue[AllReduceResult | FailedResponse] = queue.SimpleQueue()

    # The training thread

    def watch_peers(self, check_peers: Callable[[], None]) -> None:
        """Has the communicator call `check_peers` periodically while it awaits a request.

        The function raises PeerError if another rank has failed. Call this before `start`.
        """
        self._check_peers = check_peers

    def request_handlers(self) -> RequestHandlers:
        """Returns the handlers for the all-reduce requests of a blocking algorithm."""
        return {AllReduceMean: self.wait_mean}

    def wait_mean(self, request: AllReduceMean) -> AllReduceResult | FailedResponse:
        """Submits an all-reduce to the communicator and waits for its result."""
        self.submit(request)
        return self.wait_result()

    def submit(self, request: AllReduceMean) -> None:
        """Queues an all-reduce. Only one all-reduce may be pending at a time."""
        self._requests.put(request)

    def wait_result(self) -> AllReduceResult | FailedResponse:
        """Waits for the result of the submitted all-reduce.

        The wait is bounded, because every round has a timeout.
        """
        if not self._results.empty():  # the round has overlapped with training completely
            return self._results.get()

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
                if self._communicator_ended.is_set() and self._results.empty():
                    ended = InternalError(f"{lifecycle.where}: the communicator has ended")
                    return FailedResponse(lifecycle.failure or ended)

        if is_training and lifecycle.failure is None:
            self._context.step_timer.record_wait(begin_s, time.perf_counter())
        return result

    def finish(self) -> None:
        """Signals that the training thread will submit no more requests."""
        self._requests.put(None)

    def close(self) -> None:
        """Ends the communicator's wait for a request."""
        self.finish()

    # The communicator

    def wait_requests(self) -> Iterator[AllReduceMean]:
        """Yields each submitted all-reduce, until `finish` is called. Pass each one to `answer`."""
        return iter(self._wait_submitted, None)

    def answer(self, submitted: AllReduceMean) -> None:
        """Runs a submitted all-reduce, and passes its result to the training thread."""
        # Even after a failure every request gets a result, because the training thread waits.
        result = self._rounds.wait_mean(submitted)
        self._results.put(result)

    def _wait_submitted(self) -> AllReduceMean | None:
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
