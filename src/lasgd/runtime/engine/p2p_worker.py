"""What ranks write to each other: for `compute` on the training thread, and for `exchange` on a thread of its own.

The second background thread runs an algorithm's `exchange` and owns the box for exchanges.
"""

from __future__ import annotations

import time
from collections.abc import Generator
from typing import Any

from lasgd.core.counters import IntervalCallback, StepTimer
from lasgd.core.requests import Answer, Channel, Message, NextExchange, Receive, Request, Send, Stop, WaitExchangeEnd
from lasgd.core.run_state import RunState
from lasgd.errors import PeerError, ProtocolError
from lasgd.runtime.engine.p2p_endpoint import POLL_INTERVAL_S, P2PEndpoint
from lasgd.runtime.lifecycle.component import BackgroundComponent, RequestHandlers
from lasgd.runtime.lifecycle.phase import Lifecycle, Phase
from lasgd.transport.base import P2PTransport


class P2PWorker(BackgroundComponent):
    """One rank's mail."""

    def __init__(
        self,
        text: Generator[Request, Answer, None] | None,
        p2p: P2PTransport,
        size: int,
        run_state: RunState,
        lifecycle: Lifecycle,
        stopwatch: StepTimer,
        record: IntervalCallback,
        timeout_s: float,
    ):
        """Takes over `p2p`, whose letters have no values or `size` of them.

        `text`: the algorithm's `exchange`, if it has one; `stopwatch`: the training thread's.
        """
        super().__init__("exchanger", text, lifecycle)
        self._p2p, self._run_state, self._stopwatch, self._record = p2p, run_state, stopwatch, record
        self._of_compute, self._of_exchange = (
            P2PEndpoint(p2p, box, size, run_state, self._is_over, timeout_s, lambda: lifecycle.where) for box in Channel
        )
        self._due_s: float | None = None

    # The training thread's side

    def answers(self) -> RequestHandlers:
        """Messages to and from `compute`."""
        return {Send: self._of_compute.send, Receive: self._wait_message, WaitExchangeEnd: self._wait_ended}

    def start(self) -> None:
        """Starts the thread, if there is anything for it to do."""
        if self._text is None:
            self.ended.set()
        else:
            super().start()

    def wait_closed(self, timeout_s: float) -> None:
        """Gives the mail up when nobody reads it any more."""
        super().wait_closed(timeout_s)
        if not self.is_alive:
            self._p2p.leave()

    def _wait_message(self, request: Receive) -> Message | Stop:
        begin_s, counts = time.monotonic(), self._run_state.end is None
        try:
            answer = self._of_compute.wait_receive(request)
        except PeerError as error:
            self._lifecycle.fail(error, "the training thread")
            raise
        if counts and self._lifecycle.failure is None:
            self._stopwatch.record_wait(begin_s, time.monotonic())
        return answer

    def _wait_ended(self, request: WaitExchangeEnd) -> None:
        """Ends because the end is agreed, at which exchanges end, each within its time-out."""
        while not self.ended.wait(POLL_INTERVAL_S):
            self._lifecycle.raise_failure()

    def _is_over(self) -> bool:
        return self._lifecycle.failure is not None or self._lifecycle.phase is Phase.CLOSED

    # The thread

    def _run(self) -> None:
        assert self._text is not None
        self._wait_begun()
        if not self._closing.is_set():
            self._drive(self._text, self._answer)

    def _answer(self, request: Any) -> Answer:
        if isinstance(request, Send):
            return self._of_exchange.send(request)
        if isinstance(request, Receive):
            begin_s = time.monotonic()
            answer = self._of_exchange.wait_receive(request)
            if not isinstance(answer, Stop) and answer.values is not None:
                self._record("exchange", begin_s, time.monotonic())
            return answer
        if isinstance(request, NextExchange):
            return self._wait_due(request.not_before_s)
        raise ProtocolError(f"{self._lifecycle.where}: the exchanger cannot answer {type(request).__name__}")

    def _wait_due(self, not_before_s: float) -> Stop | None:
        now_s = time.monotonic()
        self._due_s = now_s if self._due_s is None else max(now_s, self._due_s + not_before_s)
        while self._run_state.end is None and not self._is_over() and not self._closing.is_set():
            left_s = self._due_s - time.monotonic()
            if left_s <= 0:
                return None
            self._closing.wait(min(left_s, POLL_INTERVAL_S))
        return Stop()
