"""Passes the all-reduces of blocking baselines from the training thread to the communicator.

A blocking algorithm, such as local SGD, requests all-reduces from its `compute` coroutine. Only the
communicator may use the group, so the training thread puts each request in one queue, and waits for
the result in another. LASGD makes no such requests.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Iterator

from lasgd.library.common.errors import InternalError, PeerError
from lasgd.library.core.collectives.algorithm_requests import (
    AllReduceMean,
    AllReduceResult,
    FailedResponse,
    StartAllReduce,
    WaitAllReduce,
)
from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.engine.rounds import RoundExecutor
from lasgd.library.runtime.lifecycle.component import RequestHandlers, RuntimeComponent

POLL_INTERVAL_S = 1.0
"""How often a thread that waits on a queue checks whether the other thread or a peer has failed."""


class BlockingRounds(RuntimeComponent):
    """The queues of requests and results between the training thread and the communicator."""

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
        return {
            AllReduceMean: self.wait_mean,
            StartAllReduce: lambda start: self.submit(start.request),
            WaitAllReduce: lambda request: self.wait_result(),
        }

    def wait_mean(self, request: AllReduceMean) -> AllReduceResult | FailedResponse:
        """Submits an all-reduce to the communicator and waits for its result."""
        self.submit(request)
        return self.wait_result()

    def submit(self, request: AllReduceMean) -> None:
        """Queues an all-reduce. Only one may be pending."""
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
        while True:
            submitted = self._wait_submitted()
            if submitted is None:
                return
            yield submitted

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
