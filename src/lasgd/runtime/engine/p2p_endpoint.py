"""One activity's end of the mail: what it sends, and what it waits for."""

from __future__ import annotations

import time
from collections.abc import Callable

from lasgd.core.requests import Channel, Message, Receive, Send, Stop
from lasgd.core.run_state import RunState
from lasgd.errors import PeerError
from lasgd.transport.base import P2PTransport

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
