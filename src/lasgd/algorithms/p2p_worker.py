"""Handles point-to-point messages for gossip and parameter-server algorithms.

An algorithm's `compute` coroutine sends and receives on the training thread. Its `exchange`
coroutine, if it has one, runs on a second background thread. Each coroutine reads its own channel.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from lasgd.averaging.agreement.lifecycle import LifecyclePhase
from lasgd.averaging.averager import Averager
from lasgd.averaging.communicator import BackgroundThread
from lasgd.averaging.interface.requests import (
    Answer,
    MessageChannel,
    Receive,
    ReceivedMessage,
    Requests,
    Send,
    StopResponse,
    WaitGossipEnd,
    WaitNextGossip,
)
from lasgd.errors import InternalError, PeerError
from lasgd.network.transport.base import P2PMessage, P2PTransport
from lasgd.system.timeouts import POLL_INTERVAL_S


class P2PWorker(BackgroundThread):
    """Executes an algorithm's send and receive requests, and runs its `exchange` coroutine."""

    def __init__(
        self, averager: Averager, p2p: P2PTransport, exchange: Requests | None, timeout_s: float
    ):
        """Takes ownership of `p2p`."""
        super().__init__("p2p-worker", exchange, averager.lifecycle)
        self._run_state = averager.run_state
        self._averager = averager
        self._timeout_s = timeout_s
        self._p2p = p2p
        self._due_s: float | None = None  # when the latest gossip exchange was due

    # Called on the training thread. The background thread also uses `wait_receive` and `_send`.

    def request_handlers(self) -> dict[type, Callable[[Any], Answer]]:
        """Returns the handlers for the training thread's point-to-point requests."""
        return {
            Send: self._send,
            Receive: self._wait_compute_message,
            WaitGossipEnd: self._wait_ended,
        }

    def start(self) -> None:
        """Starts the background thread if the algorithm has an `exchange` coroutine."""
        if self._coroutine is None:
            self.ended.set()
        else:
            super().start()

    def wait_closed(self, timeout_s: float) -> None:
        """Waits for the background thread to exit, and then closes the channels."""
        super().wait_closed(timeout_s)
        if not self.is_alive:  # otherwise it may still be using them
            self._p2p.leave()

    def wait_receive(
        self, request: Receive, channel: MessageChannel = MessageChannel.COMPUTE
    ) -> ReceivedMessage | StopResponse:
        """Waits for a message.

        Raises PeerError if the message has the wrong size, or if a specific peer times out.
        Receiving from any rank has no timeout, because the communicator's rounds detect lost ranks.
        """
        begin_s = time.perf_counter()
        timeout_s = self._timeout_s
        while True:
            # The end is checked before the poll, so a message that arrived before it is delivered.
            has_ended = request.until_end and self._run_state.end is not None
            is_last_poll = has_ended or self._is_aborted()
            poll_s = 0.0 if is_last_poll else POLL_INTERVAL_S
            message = self._p2p.wait_receive(channel, request.peer, poll_s)
            if message is not None:
                if request.has_model:
                    self._check_model(message)
                return ReceivedMessage(message.source, message.values, message.weight, message.tag)
            if is_last_poll:
                return StopResponse()
            if request.peer is not None and time.perf_counter() - begin_s > timeout_s:
                raise PeerError(
                    f"{self._lifecycle.where}: no message from rank {request.peer} within "
                    f"{timeout_s:g} s, although it is alive. Raise timeout_s if it is that slow; "
                    "see docs/how-to/troubleshooting.md#silent-rank"
                )

    def _check_model(self, message: P2PMessage) -> None:
        layout = self._averager.replica.layout
        values = message.values
        count = 0
        if values is not None and values.dtype == layout.dtype:
            count = len(values)
        if count != layout.size:
            raise PeerError(
                f"{self._lifecycle.where}: rank {message.source} has sent {count:,} values, and "
                f"the model has {layout.size:,}"
            )

    def _send(self, request: Send) -> None:
        self._p2p.send(request.peer, request.to, request.values, request.weight, request.tag)

    def _wait_compute_message(self, request: Receive) -> ReceivedMessage | StopResponse:
        begin_s = time.perf_counter()
        is_training = self._run_state.end is None
        try:
            message = self.wait_receive(request)
        except PeerError as error:
            # The background threads stop only if the failure is stored.
            self._lifecycle.fail(error, "the training thread")
            raise
        if is_training and self._lifecycle.failure is None:
            self._averager.timer.record_wait(begin_s, time.perf_counter())
        return message

    def _wait_ended(self, request: WaitGossipEnd) -> None:
        """Waits for the background thread, which exits within a timeout once the run has ended."""
        while not self.ended.wait(POLL_INTERVAL_S):
            self._lifecycle.raise_failure()

    def _is_aborted(self) -> bool:
        return self._lifecycle.failure is not None or self._lifecycle.phase is LifecyclePhase.CLOSED

    # Called on the background thread

    def _run(self) -> None:
        assert self._coroutine is not None
        self._wait_begun()
        if not self._closing.is_set():
            self._drive(self._coroutine, self._handle)

    def _handle(self, request: Any) -> Answer:
        if isinstance(request, Send):
            return self._send(request)
        if isinstance(request, Receive):
            begin_s = time.perf_counter()
            message = self.wait_receive(request, MessageChannel.EXCHANGE)
            if isinstance(message, ReceivedMessage) and message.values is not None:
                self._averager.timer.record_background("exchange", begin_s, time.perf_counter())
            return message
        if isinstance(request, WaitNextGossip):
            return self._wait_due(request.not_before_s)
        raise InternalError(
            f"{self._lifecycle.where}: the p2p-worker cannot answer {type(request).__name__}"
        )

    def _wait_due(self, interval_s: float) -> StopResponse | None:
        """Waits until the next gossip exchange is due. Returns StopResponse if the run is over."""
        now_s = time.perf_counter()
        if self._due_s is None:
            self._due_s = now_s
        else:
            # A late exchange shifts the schedule, so that no burst of exchanges follows it.
            self._due_s = max(now_s, self._due_s + interval_s)
        while self._run_state.end is None and self._is_active():
            remaining_s = self._due_s - time.perf_counter()
            if remaining_s <= 0:
                return None
            self._closing.wait(min(remaining_s, POLL_INTERVAL_S))
        return StopResponse()
