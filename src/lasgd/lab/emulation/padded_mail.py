"""Letters between ranks that take as long as on slower links."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import replace

from torch import Tensor

from lasgd.lab.emulation.link_cost import EmulatedLink
from lasgd.transport.base import P2PMessage, P2PTransport

HEAD_BYTES = 64
"""Bytes that a letter has beside its values."""


class PaddedP2PTransport:
    """Passes letters on to another mail, and hands them out as late as they would arrive on emulated links.

    Letters pass the sender's link one after another, and then the receiver's link in the same way. A letter sent at t
    leaves at max(t, when the letter before it left) + the time it occupies a link. It arrives at max(when it left +
    latency, when the letter before it arrived + the time it occupies a link). Both ranks read time.time(), so between
    hosts this is as exact as their clocks. Letters from a rank to itself take no time.
    """

    def __init__(self, p2p: P2PTransport, rank: int, link: EmulatedLink, clock: Callable[[], float] = time.time):
        self._p2p, self._rank, self._link, self._clock = p2p, rank, link, clock
        self._up_free_s = self._down_free_s = 0.0  # when the last letter has passed this rank's link, out and in
        self._sending, self._taking_in = threading.Lock(), threading.Lock()
        self._waiting: dict[int, list[P2PMessage]] = {}  # by box, in the order in which they came in

    @property
    def bytes_sent(self) -> int:
        """Bytes of the letters that this rank has sent, as the wrapped mail counts them."""
        return self._p2p.bytes_sent

    def send(self, peer: int, box: int, values: Tensor | None, weight: float, note: int, due_s: float = 0.0) -> None:
        """Sends a letter at once, marked with the time at which it leaves the emulated link."""
        if peer != self._rank:
            with self._sending:
                begin_s = max(self._clock(), self._up_free_s)
                self._up_free_s = begin_s + self._link.message_s(_bytes(values))
                due_s = self._up_free_s + self._link.latency_s
        self._p2p.send(peer, box, values, weight, note, due_s)

    def wait_receive(self, box: int, peer: int | None, timeout_s: float) -> P2PMessage | None:
        """Takes the next letter out of this rank's box, once it has passed this rank's emulated link."""
        waiting = self._waiting.setdefault(box, [])
        deadline_s = self._clock() + timeout_s
        while True:
            while (letter := self._p2p.wait_receive(box, None, 0.0)) is not None:
                waiting.append(self._taken_in(letter))
            from_peer = (letter for letter in waiting if peer in (None, letter.source))
            first = min(from_peer, key=lambda letter: letter.due_s, default=None)
            now_s = self._clock()
            if first is not None and first.due_s <= now_s:
                waiting.remove(first)
                return first
            until_s = deadline_s if first is None else min(deadline_s, first.due_s)
            if now_s >= deadline_s:
                return None
            letter = self._p2p.wait_receive(box, None, max(0.0, until_s - now_s))
            if letter is not None:
                waiting.append(self._taken_in(letter))

    def _taken_in(self, letter: P2PMessage) -> P2PMessage:
        """The letter, marked with the time at which it has passed this rank's link, after those before it."""
        if letter.source == self._rank:
            return replace(letter, due_s=0.0)
        seconds = self._link.message_s(_bytes(letter.values))
        with self._taking_in:
            # The letter passes both links at the same time, so it has occupied this one since before `due_s`.
            self._down_free_s = max(letter.due_s, self._down_free_s + seconds)
            return replace(letter, due_s=self._down_free_s)

    def leave(self) -> None:
        """Closes the wrapped mail."""
        self._p2p.leave()


def _bytes(values: Tensor | None) -> int:
    return HEAD_BYTES + (0 if values is None else values.nbytes)
