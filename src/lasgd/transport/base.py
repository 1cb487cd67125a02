"""The contract of a group: which ranks average together, and how bytes travel between them.

A group belongs to one thread. Every method that waits is named `wait_...` and is collective: all members call it, in
the same order. It ends within `timeout_s`; if other ranks did not take part in time, a PeerError names them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable

import torch.distributed as dist
from torch import Tensor

from lasgd.errors import PeerError


@runtime_checkable
class Transport(Protocol):
    """The ranks that average together, seen from one of them."""

    @property
    def rank(self) -> int:
        """This member's rank, which stays the same for the whole run."""
        ...

    @property
    def members(self) -> tuple[int, ...]:
        """The ranks that take part, ascending."""
        ...

    @property
    def world_size(self) -> int:
        """The number of ranks in the run."""
        ...

    @property
    def bytes_sent(self) -> int:
        """Payload bytes that this rank has sent to average vectors, by the formulas in cost.py."""
        ...

    def wait_all_reduce(self, header: Tensor, vector: Tensor, timeout_s: float) -> tuple[float, float]:
        """Replaces both CPU tensors by their sums over the members, in place; the sums are bit-identical everywhere.

        The header may be a table (world_size, columns) in which each member fills its own row and leaves the others
        at zero, so that the sum holds every member's row. An empty vector is not sent.

        Returns when the header and when the vector was complete here, in seconds of time.monotonic(). The header is
        never complete before all members have joined; on a loaded link it may be much later, because it travels
        together with the vector. Raises PeerError.
        """
        ...

    def wait_broadcast(self, tensor: Tensor, source: int, timeout_s: float) -> None:
        """Replaces the CPU tensor by that of rank `source`, in place. Raises PeerError."""
        ...

    def wait_exchange(self, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        """Returns every member's `value`, in the order of `members`. For kilobytes, not for models.

        Each `topic` can be used once in a run. Raises PeerError.
        """
        ...

    def leave(self, reason: str | None = None) -> None:
        """Leaves the group at once; a second call does nothing. The other ranks' errors quote the `reason`."""
        ...


@runtime_checkable
class SupportsAllToAll(Transport, Protocol):
    """A group that can move pieces of a vector without adding them up, as averages in a wire format need it."""

    def wait_all_to_all(
        self, header: Tensor, pieces: Tensor, received: Tensor, timeout_s: float
    ) -> tuple[float, float]:
        """Sends row k of `pieces` (n, bytes) to the k-th member, and fills row j of `received` with what the j-th sent.

        Both are CPU tensors of uint8. The header travels at the same time and becomes its sum over the members.
        Returns the same two times as `wait_all_reduce`. Raises PeerError.
        """
        ...

    def wait_all_gather(self, piece: Tensor, received: Tensor, timeout_s: float) -> float:
        """Fills row j of `received` (n, bytes) with the j-th member's `piece` (bytes,), this member's own included.

        Returns when `received` was complete here, in seconds of time.monotonic(). Raises PeerError.
        """
        ...


class GradientGroup(Protocol):
    """A second connection between the same members, for all-reduces that run beside the communicator's.

    The training thread starts the all-reduces, in the same order on all members; another thread waits for them, in
    that order.
    """

    @property
    def process_group(self) -> dist.ProcessGroup:
        """The process group for torch's DistributedDataParallel; `set_timeout` limits its own collectives."""
        ...

    @property
    def backend(self) -> dist.ProcessGroupGloo:
        """The Gloo group that carries `process_group`, and that must be released after it: see `gloo.release_process_group`."""
        ...

    def set_timeout(self, timeout_s: float) -> None:
        """Limits later collectives of `process_group`; before the first call the limit is that of `wait_gradient_group`."""
        ...

    def start_all_reduce(self, tensor: Tensor, timeout_s: float, is_payload: bool = True) -> Any:
        """Begins to replace the tensor by its sum over the members, in place; returns a handle to wait for.

        Only payload counts as bytes sent. Raises PeerError if the all-reduce cannot begin.
        """
        ...

    def wait_all_reduce(self, started: Any) -> None:
        """Waits until the sum is complete; it is bit-identical on all members. Raises PeerError."""
        ...

    def wait_emulated_broadcast(self, n_bytes: int) -> None:
        """After a broadcast over `process_group`: waits until it would have ended on the emulated link, if any."""
        ...

    def failure(self, error: Exception, what: str, after_s: float) -> PeerError:
        """Closes the lane after an `error` of `process_group`, and returns the PeerError that explains it."""
        ...

    def check_peers(self) -> None:
        """Raises PeerError if another rank has reported a failure."""
        ...

    def leave(self) -> None:
        """Ends all-reduces that are on their way, with errors. Any thread may call this, more than once."""
        ...


@runtime_checkable
class SupportsGradientGroup(Transport, Protocol):
    """A group over which gradients can be averaged during the backward pass."""

    def wait_gradient_group(self, timeout_s: float) -> GradientGroup:
        """Opens the lane. All members call this once, before the first local step. Leaving the group closes it."""
        ...


@dataclass(frozen=True)
class P2PMessage:
    """A message from one rank to another."""

    source: int
    values: Tensor | None  # (d,) on the CPU, owned by the receiver
    weight: float
    note: int
    due_s: float = 0.0
    """When the letter leaves the sender's emulated link, in seconds of time.time(); 0 if no link is emulated."""


class P2PTransport(Protocol):
    """Letters between ranks. Each rank has numbered boxes; one thread reads a box, and any thread may send."""

    @property
    def bytes_sent(self) -> int:
        """Bytes of the letters that this rank has sent to others, without what the network adds."""
        ...

    def send(self, peer: int, box: int, values: Tensor | None, weight: float, note: int, due_s: float = 0.0) -> None:
        """Copies the values and returns at once. Letters from one sender to one box arrive in the order of sending."""
        ...

    def wait_receive(self, box: int, peer: int | None, timeout_s: float) -> P2PMessage | None:
        """The next letter in this rank's `box`, from `peer` or, with None, from anybody; None after the time-out."""
        ...

    def leave(self) -> None:
        """Closes all boxes and drops letters that are on their way; a second call does nothing.

        No other thread may be reading a box at that time.
        """
        ...


@runtime_checkable
class SupportsP2P(Transport, Protocol):
    """A group whose ranks can write to each other."""

    def wait_p2p(self, timeout_s: float) -> P2PTransport:
        """Opens the boxes. All members call this once, before the first local step; the caller closes them."""
        ...
