"""What ranks write to each other: for `compute` on the training thread, and for `exchange` on a thread of its own.

The second background thread runs an algorithm's `exchange` and owns the box for exchanges.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator
from typing import Any

from lasgd.core.counters import IntervalCallback, StepTimer
from lasgd.core.requests import Answer, Channel, Message, NextExchange, Receive, Request, Send, Stop, WaitExchangeEnd
from lasgd.core.run_state import RunState
from lasgd.errors import PeerError, ProtocolError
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


POLL_INTERVAL_S = 0.05
"""While it waits for a message, how often it looks whether there is still something to wait for."""


class P2PEndpoint:
    """Sends and receives messages for one of a rank's threads."""

    def __init__(
        self,
        p2p: P2PTransport,
        box: Channel,
        size: int,
        run_state: RunState,
        is_over: Callable[[], bool],
        timeout_s: float,
        where: Callable[[], str],
    ):
        """`size`: how many values a message has, if it has any. `is_over` says whether this rank has failed or is
        closed; `where` gives rank and round for messages.
        """
        self._p2p, self._box, self._size, self._run_state = p2p, box, size, run_state
        self._is_over, self._timeout_s, self._where = is_over, timeout_s, where

    def send(self, request: Send) -> None:
        """Hands a message to the network."""
        self._p2p.send(request.peer, request.to, request.values, request.weight, request.note)

    def wait_receive(self, request: Receive) -> Message | Stop:
        """Waits for a message. Raises PeerError if the named peer has been silent for `timeout_s`, or sends nonsense.

        A message from any rank may take longer: whether the others are alive shows in their rounds.
        """
        begin_s = time.monotonic()
        while True:
            is_last_look = self._is_over() or (request.until_end and self._run_state.end is not None)
            letter = self._p2p.wait_receive(self._box, request.peer, 0.0 if is_last_look else POLL_INTERVAL_S)
            if letter is not None:
                if letter.values is not None and letter.values.shape != (self._size,):
                    raise PeerError(
                        f"{self._where()}: rank {letter.source} has sent {letter.values.numel():,} values, and the "
                        f"model has {self._size:,}"
                    )
                return Message(letter.source, letter.values, letter.weight, letter.note)
            if is_last_look:
                return Stop()
            if request.peer is not None and time.monotonic() - begin_s > self._timeout_s:
                raise PeerError(
                    f"{self._where()}: no message from rank {request.peer} within {self._timeout_s:g} s, whose process "
                    "still answers in rounds. Raise timeout_s if its local steps or its link are so slow; see "
                    "docs/how-to/troubleshooting.md#silent-rank"
                )
