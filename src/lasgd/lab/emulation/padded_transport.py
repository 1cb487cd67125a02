"""A group whose collectives take as long as on slower links: it emulates them by sleeping, without root."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.errors import PeerError
from lasgd.transport import cost
from lasgd.transport.base import (
    GradientGroup,
    P2PMessage,
    P2PTransport,
    Transport,
)
from lasgd.transport.gloo_process_group import megabytes


class PaddedTransport:
    """Passes every call on to another group, and then sleeps until the call would have ended on the emulated link."""

    def __init__(
        self,
        group: Transport,
        link: EmulatedLink,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        """Takes over `group`."""
        self.link, self.clock, self._sleep = link, clock, sleep
        self._group, self.rank, self.world_size, self.address = group, group.rank, group.world_size, group.address
        self.wait_exchange, self.publish = group.wait_exchange, group.publish
        self.abort, self.leave = group.abort, group.leave

    @property
    def bytes_sent(self) -> int:
        """Payload bytes that this rank has sent, as the wrapped group counts them."""
        return self._group.bytes_sent

    def wait_all_reduce(self, header: Tensor, vector: Tensor, timeout_s: float) -> tuple[float, float]:
        """Sums header and vector over the members; the vector arrives as late as on the emulated link."""
        begin_s = self.clock()
        joined_s, arrived_s = self._group.wait_all_reduce(header, vector, timeout_s)
        # The emulated time begins when the last member has joined, as on a slow link. If it began when this rank
        # joined, a rank that waits long for a straggler would then get the mean for nothing.
        end_s = joined_s + self.link.all_reduce_s(vector.nbytes, header.nbytes)
        what = f"all-reduce of {megabytes(vector)}"
        return joined_s, self.wait_end(what, arrived_s, end_s, begin_s, timeout_s)

    def wait_all_to_all(
        self, header: Tensor, pieces: Tensor, received: Tensor, timeout_s: float
    ) -> tuple[float, float]:
        """Exchanges pieces between the members; they arrive as late as on the emulated link."""
        begin_s = self.clock()
        joined_s, arrived_s = self._group.wait_all_to_all(header, pieces, received, timeout_s)
        end_s = joined_s + self.link.pieces_s(pieces.nbytes, header.nbytes)
        what = f"all-to-all of {megabytes(pieces)}"
        return joined_s, self.wait_end(what, arrived_s, end_s, begin_s, timeout_s)

    def wait_all_gather(self, piece: Tensor, received: Tensor, timeout_s: float) -> float:
        """Brings every member's piece to all members, as late as on the emulated link.

        An all-gather follows an all-to-all, which ends when all members are there. So all begin when this one begins.
        """
        begin_s = self.clock()
        arrived_s = self._group.wait_all_gather(piece, received, timeout_s)
        end_s = begin_s + self.link.pieces_s(received.nbytes, 0)
        return self.wait_end(f"all-gather of {megabytes(received)}", arrived_s, end_s, begin_s, timeout_s)

    def wait_broadcast(self, tensor: Tensor, source: int, timeout_s: float) -> None:
        """Copies the tensor of rank `source` to all members, as late as on the emulated link."""
        begin_s = self.clock()
        self._group.wait_broadcast(tensor, source, timeout_s)
        # Nobody knows here when the last member joined, so the emulated time begins at the end of the real broadcast.
        # That makes the broadcast too long by the time that the real one took, and never too short.
        arrived_s = self.clock()
        end_s = arrived_s + self.link.broadcast_s(tensor.nbytes)
        self.wait_end(f"broadcast of {megabytes(tensor)}", arrived_s, end_s, begin_s, timeout_s)

    def wait_end(self, what: str, arrived_s: float, end_s: float, begin_s: float, timeout_s: float) -> float:
        """Sleeps until a collective that really arrived at `arrived_s` ends on the emulated link, at `end_s`.

        Returns when it was complete; a collective that took longer than on the emulated link is not padded. Raises
        PeerError after `timeout_s`, counted from `begin_s`.
        """
        if end_s <= arrived_s:
            return arrived_s
        deadline_s = begin_s + timeout_s
        self.wait_until(min(end_s, deadline_s))
        if end_s > deadline_s:
            others = ", ".join(str(member) for member in range(self.world_size) if member != self.rank)
            raise PeerError(
                f"{what} not finished after {timeout_s:.1f} s on the emulated link; it would have taken "
                f"{end_s - deadline_s:.1f} s more. Waited for ranks {others or 'none'}. Raise timeout_s, or choose a "
                "faster condition"
            )
        return self.clock()

    def wait_until(self, end_s: float) -> None:
        """Sleeps until the clock shows `end_s`."""
        while (left_s := end_s - self.clock()) > 0:
            self._sleep(left_s)

    def wait_gradient_group(self, timeout_s: float) -> PaddedGradientGroup:
        """Opens the wrapped group's lane, on the same emulated link."""
        return PaddedGradientGroup(self._group.wait_gradient_group(timeout_s), self)

    def wait_p2p(self, timeout_s: float) -> PaddedP2PTransport:
        """Opens the wrapped group's boxes, on the same emulated link."""
        return PaddedP2PTransport(self._group.wait_p2p(timeout_s), self.rank, self.link)


@dataclass(frozen=True)
class StartedPadded:
    """An all-reduce on its way, and a marker sent before it, which arrives when the last member has joined."""

    marker: Any
    inner: Any
    n_bytes: int
    begin_s: float
    timeout_s: float


class PaddedGradientGroup:
    """Passes all-reduces on to another lane, and makes them follow each other on the emulated link.

    Each begins when all members have joined it and the one before has ended, and takes its emulated time from then on.
    """

    def __init__(self, gradient_group: GradientGroup, group: PaddedTransport):
        self._gradient_group, self._group = gradient_group, group
        self._free_s = 0.0  # when the link has carried all that was sent before

    @property
    def process_group(self) -> dist.ProcessGroup:
        """The wrapped lane's process group. Its own collectives are not padded; see `wait_emulated_broadcast`."""
        return self._gradient_group.process_group

    @property
    def backend(self) -> dist.ProcessGroupGloo:
        """The Gloo group that carries `process_group`."""
        return self._gradient_group.backend

    def set_timeout(self, timeout_s: float) -> None:
        """Limits later collectives of `process_group`."""
        self._gradient_group.set_timeout(timeout_s)

    def start_all_reduce(self, tensor: Tensor, timeout_s: float, is_payload: bool = True) -> StartedPadded:
        """Begins to replace the tensor by its sum over the members, in place."""
        begin_s = self._group.clock()
        marker = self._gradient_group.start_all_reduce(torch.zeros(1), timeout_s, is_payload=False)
        inner = self._gradient_group.start_all_reduce(tensor, timeout_s, is_payload)
        return StartedPadded(marker, inner, tensor.nbytes, begin_s, timeout_s)

    def wait_all_reduce(self, started: StartedPadded) -> None:
        """Waits until the sum would be complete on the emulated link."""
        self._gradient_group.wait_all_reduce(started.marker)
        joined_s = self._group.clock()
        self._gradient_group.wait_all_reduce(started.inner)
        self._free_s = max(self._free_s, joined_s) + self._group.link.all_reduce_s(started.n_bytes, 0)
        what = f"all-reduce of gradients of {started.n_bytes / 1e6:.3g} MB"
        self._group.wait_end(what, self._group.clock(), self._free_s, started.begin_s, started.timeout_s)

    def wait_emulated_broadcast(self, n_bytes: int) -> None:
        """Sleeps for as long as a broadcast takes on the emulated link, after the real one has ended."""
        self._group.wait_until(self._group.clock() + self._group.link.broadcast_s(n_bytes))

    def failure(self, error: Exception, what: str, after_s: float) -> PeerError:
        """Closes the wrapped lane after an `error` of `process_group`, and returns the PeerError that explains it."""
        return self._gradient_group.failure(error, what, after_s)

    def check_peers(self) -> None:
        """Raises PeerError if another rank has reported a failure."""
        self._gradient_group.check_peers()

    def leave(self) -> None:
        """Closes the wrapped lane."""
        self._gradient_group.leave()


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


@dataclass(frozen=True, kw_only=True)
class EmulatedLink:
    """The links of `world_size` ranks, described by how long a round takes, by their speed, or by both.

    With both, the longer time counts. Raises ValueError if a size, a time or a bandwidth is not positive.
    """

    world_size: int
    vector_bytes: int
    """Size of the whole vector."""
    round_s: float | None = None
    """Seconds for an all-reduce of the whole vector; a part takes its share, and the header nothing."""
    bandwidth_bytes_per_s: float | None = None
    """Speed of every rank's link, each way; then headers cost time too."""
    latency_s: float = 0.0
    """Seconds that a message is on its way; needs a bandwidth."""

    def __post_init__(self) -> None:
        for name in ("vector_bytes", "round_s", "bandwidth_bytes_per_s"):
            value = getattr(self, name)
            if value is not None and not value > 0:
                raise ValueError(f"{name} is {value}; expected more than 0")
        if self.latency_s < 0 or (self.latency_s and self.bandwidth_bytes_per_s is None):
            raise ValueError(
                f"latency_s is {self.latency_s}; expected 0 or more, and more than 0 only with a bandwidth"
            )

    def all_reduce_s(self, n_bytes: int, header_bytes: int) -> float:
        """Seconds for an all-reduce of `n_bytes` of the vector, with its header."""
        seconds = self._share_of_round_s(n_bytes)
        if self.bandwidth_bytes_per_s is not None:
            link = self.world_size, self.latency_s, self.bandwidth_bytes_per_s
            seconds = max(seconds, cost.ring_all_reduce_s(header_bytes + n_bytes, *link))
        return seconds

    def pieces_s(self, n_bytes: int, header_bytes: int) -> float:
        """Seconds for an all-to-all or an all-gather whose pieces are `n_bytes` together, with its header.

        With `round_s` it takes half as long as an all-reduce of as many bytes.
        """
        seconds = self._share_of_round_s(n_bytes) / 2
        if self.bandwidth_bytes_per_s is not None:
            link_s = cost.pieces_s(n_bytes, self.world_size, self.latency_s, self.bandwidth_bytes_per_s)
            link_s += cost.ring_all_reduce_s(
                header_bytes, self.world_size, latency_s=0.0, bandwidth_bytes_per_s=self.bandwidth_bytes_per_s
            )
            seconds = max(seconds, link_s)
        return seconds

    def message_s(self, n_bytes: int) -> float:
        """Seconds for which a message of `n_bytes` occupies a link, without the latency.

        With `round_s`, the link is as fast as a ring all-reduce would need it.
        """
        seconds = 0.0
        if self.world_size > 1:
            seconds = self._share_of_round_s(n_bytes) * self.world_size / (2 * (self.world_size - 1))
        if self.bandwidth_bytes_per_s is not None:
            seconds = max(seconds, n_bytes / self.bandwidth_bytes_per_s)
        return seconds

    def broadcast_s(self, n_bytes: int) -> float:
        """Seconds for a broadcast; 0 without a bandwidth."""
        if self.bandwidth_bytes_per_s is None:
            return 0.0
        return cost.broadcast_s(n_bytes, self.world_size, self.latency_s, self.bandwidth_bytes_per_s)

    def _share_of_round_s(self, n_bytes: int) -> float:
        return 0.0 if self.round_s is None else self.round_s * n_bytes / self.vector_bytes
