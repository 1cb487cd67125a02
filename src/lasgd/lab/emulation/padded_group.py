"""A group whose collectives take as long as on slower links: it emulates them by sleeping, without root."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.errors import PeerError
from lasgd.lab.emulation.link_cost import EmulatedLink
from lasgd.lab.emulation.padded_mail import PaddedP2PTransport
from lasgd.transport.base import GradientGroup, SupportsAllToAll, SupportsGradientGroup, SupportsP2P, Transport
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
        self._group = group

    @property
    def rank(self) -> int:
        """This member's rank."""
        return self._group.rank

    @property
    def members(self) -> tuple[int, ...]:
        """The ranks that take part."""
        return self._group.members

    @property
    def world_size(self) -> int:
        """The number of ranks in the run."""
        return self._group.world_size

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
        joined_s, arrived_s = self._with_pieces().wait_all_to_all(header, pieces, received, timeout_s)
        end_s = joined_s + self.link.pieces_s(pieces.nbytes, header.nbytes)
        what = f"all-to-all of {megabytes(pieces)}"
        return joined_s, self.wait_end(what, arrived_s, end_s, begin_s, timeout_s)

    def wait_all_gather(self, piece: Tensor, received: Tensor, timeout_s: float) -> float:
        """Brings every member's piece to all members, as late as on the emulated link.

        An all-gather follows an all-to-all, which ends when all members are there. So all begin when this one begins.
        """
        begin_s = self.clock()
        arrived_s = self._with_pieces().wait_all_gather(piece, received, timeout_s)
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
            others = ", ".join(str(member) for member in self.members if member != self.rank)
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
        if not isinstance(self._group, SupportsGradientGroup):
            raise TypeError(f"{type(self._group).__name__} has no lane")
        return PaddedGradientGroup(self._group.wait_gradient_group(timeout_s), self)

    def wait_p2p(self, timeout_s: float) -> PaddedP2PTransport:
        """Opens the wrapped group's boxes, on the same emulated link."""
        if not isinstance(self._group, SupportsP2P):
            raise TypeError(f"{type(self._group).__name__} has no mail")
        return PaddedP2PTransport(self._group.wait_p2p(timeout_s), self.rank, self.link)

    def wait_exchange(self, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        """Tells every member's value to all members, without a delay: these are kilobytes at the start of a run."""
        return self._group.wait_exchange(topic, value, timeout_s)

    def leave(self, reason: str | None = None) -> None:
        """Leaves the wrapped group."""
        self._group.leave(reason)

    def _with_pieces(self) -> SupportsAllToAll:
        if not isinstance(self._group, SupportsAllToAll):
            raise TypeError(f"{type(self._group).__name__} moves no pieces")
        return self._group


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
