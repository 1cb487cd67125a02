"""An in-process fake transport for tests, which control when and how each collective ends.

    network = ScriptedNetwork(world_size=3)
    groups = [network.group(rank) for rank in range(3)]  # one for each thread
    network.wait_joined()           # returns when all ranks are in the same collective
    network.deliver()               # lets the collective succeed, on all ranks
    network.fail(PeerError("..."))  # lets the collective fail, on all ranks

With `deliver_at_once=True` every collective succeeds as soon as all ranks have joined it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

from torch import Tensor

from lasgd.errors import PeerError
from lasgd.network.transport.base import P2PMessage, Rows
from lasgd.network.transport.peers import ring_bytes_sent, total_bytes


class ScriptedNetwork:
    """A fake network between `world_size` threads, whose collectives a test completes or fails."""

    def __init__(self, world_size: int, deliver_at_once: bool = False):
        self.world_size = world_size
        self.deliver_at_once = deliver_at_once
        self.collectives = 0
        """Number of finished collectives, failed ones included."""
        self.reasons: dict[int, str] = {}
        """The reason that each rank gave when it left the group."""
        self._changed = threading.Condition()
        self._joined: dict[int, Any] = {}
        # ranks that joined the current collective, even if they timed out
        self._arrived: set[int] = set()
        self._result: Any = None
        self._error: Exception | None = None
        self._departed: set[int] = set()
        # FIFO queues by rank and channel
        self._queues: dict[tuple[int, int], list[P2PMessage]] = {}

    def group(self, rank: int) -> ScriptedTransport:
        """Returns the transport through which `rank` uses this fake network."""
        return ScriptedTransport(self, rank)

    def wait_joined(self, timeout_s: float = 10.0) -> None:
        """Waits until every rank has joined the next collective. Raises TimeoutError."""
        with self._changed:
            if not self._changed.wait_for(lambda: len(self._joined) == self.world_size, timeout_s):
                raise TimeoutError(
                    f"only ranks {sorted(self._joined)} have joined after {timeout_s:g} s"
                )

    def deliver(self) -> None:
        """Waits until every rank has joined the next collective, and lets it succeed."""
        self.wait_joined()
        with self._changed:
            self._finish(None)

    def fail(self, error: Exception) -> None:
        """Makes the current collective raise `error` on all ranks that have joined it."""
        with self._changed:
            self._finish(error)

    def _finish(self, error: Exception | None) -> None:
        self._error = error
        if error is None:
            _, combine, _ = next(iter(self._joined.values()))
            self._result = combine(
                {rank: value for rank, (_, _, value) in sorted(self._joined.items())}
            )
        self._joined.clear()
        self._arrived.clear()
        self.collectives += 1
        self._changed.notify_all()

    def _wait_collective(
        self, rank: int, operation: str, combine: Callable, value: Any, timeout_s: float
    ) -> Any:
        with self._changed:
            index = self.collectives
            others = {name for name, _, _ in self._joined.values()} - {operation}
            if others:
                raise PeerError(
                    f"rank {rank} is in {operation!r}, others are in {sorted(others)}: collectives "
                    "out of order"
                )
            self._joined[rank] = (operation, combine, value)
            self._arrived.add(rank)
            self._changed.notify_all()
            if self.deliver_at_once and len(self._joined) == self.world_size:
                self._finish(None)
            deadline_s = time.perf_counter() + timeout_s
            while self.collectives == index:
                remaining_s = deadline_s - time.perf_counter()
                if remaining_s <= 0 or self._departed:
                    silent = sorted(set(range(self.world_size)) - self._arrived)
                    self._joined.pop(rank, None)
                    reasons = "".join(
                        f" Rank {r} left: {text}." for r, text in sorted(self.reasons.items())
                    )
                    raise PeerError(
                        f"{operation} not finished (scripted network). Silent: {silent}.{reasons}"
                    )
                self._changed.wait(remaining_s)
            if self._error is not None:
                raise self._error
            return self._result

    def _leave(self, rank: int, reason: str | None) -> None:
        with self._changed:
            self._departed.add(rank)
            if reason:
                self.reasons[rank] = reason
            self._changed.notify_all()


def _check_row(sender: int, row: Tensor, target: Tensor) -> Tensor:
    """Returns `row`. Raises PeerError if it does not have the size of `target`."""
    if row.nbytes != target.nbytes:
        raise PeerError(
            f"rank {sender} has sent {row.nbytes:,} bytes, and {target.nbytes:,} were expected"
        )
    return row


class ScriptedP2PTransport:
    """A fake point-to-point transport, which delivers messages immediately within one process."""

    def __init__(self, network: ScriptedNetwork, rank: int):
        self.bytes_sent = 0
        self._rank = rank
        self._queues = network._queues
        self._changed = network._changed

    def send(
        self,
        peer: int,
        channel: int,
        values: Tensor | None,
        weight: float,
        tag: int,
        due_s: float = 0.0,
    ) -> None:
        """Appends a message with a copy of `values` to the queue of rank `peer`."""
        if peer != self._rank and values is not None:
            self.bytes_sent += values.nbytes
        copy = None if values is None else values.clone()
        with self._changed:
            self._queues.setdefault((peer, channel), []).append(
                P2PMessage(self._rank, copy, weight, tag, due_s)
            )
            self._changed.notify_all()

    def wait_receive(self, channel: int, peer: int | None, timeout_s: float) -> P2PMessage | None:
        """Returns the next message on `channel` from `peer` (None: any), or None on timeout."""

        def pop_message() -> P2PMessage | None:
            queue = self._queues.get((self._rank, channel), [])
            first = next((message for message in queue if peer in (None, message.source)), None)
            if first is not None:
                queue.remove(first)
            return first

        with self._changed:
            return self._changed.wait_for(pop_message, timeout_s)

    def leave(self) -> None:
        """Does nothing, because there is no connection to close."""


class ScriptedTransport:
    """One rank's fake transport for tests.

    Its collectives block until the `ScriptedNetwork` completes them.
    """

    def __init__(self, network: ScriptedNetwork, rank: int):
        self.rank = rank
        self.world_size = network.world_size
        self.bytes_sent = 0
        self._network = network

    def wait_all_reduce(
        self, header: Tensor, vector: Tensor, timeout_s: float
    ) -> tuple[float, float]:
        """Sums the status header and the vector over all ranks, in place and in rank order."""

        def sum_tensors(values: dict[int, tuple[Tensor, Tensor]]) -> list:
            return [sum(tensors) for tensors in zip(*values.values(), strict=True)]

        operation = f"all-reduce of {vector.numel()} elements"
        sums = self._wait(operation, sum_tensors, (header.clone(), vector.clone()), timeout_s)
        header.copy_(sums[0])
        vector.copy_(sums[1])
        self.bytes_sent += ring_bytes_sent(vector.nbytes + header.nbytes, self.world_size)
        now_s = time.perf_counter()
        return now_s, now_s

    def wait_all_to_all(
        self, header: Tensor, pieces: Rows, received: Rows, timeout_s: float
    ) -> tuple[float, float]:
        """Sends one piece to each rank, receives one from each, and sums the status header."""

        def combine(values: dict[int, tuple[Tensor, Rows]]) -> tuple:
            headers, rows = zip(*values.values(), strict=True)
            return sum(headers), rows

        contribution = (header.clone(), [row.clone() for row in pieces])
        total, rows = self._wait("all-to-all", combine, contribution, timeout_s)
        header.copy_(total)
        for rank, row in enumerate(received):
            row.copy_(_check_row(rank, rows[rank][self.rank], row).view_as(row))
        self.bytes_sent += ring_bytes_sent(header.nbytes, self.world_size)
        self.bytes_sent += total_bytes(pieces) - pieces[self.rank].nbytes
        now_s = time.perf_counter()
        return now_s, now_s

    def wait_all_gather(self, piece: Tensor, received: Rows, timeout_s: float) -> float:
        """Gathers one tensor from every rank into `received` and returns the completion time."""
        pieces = self._wait(
            f"all-gather of {total_bytes(received)} bytes", dict, piece.clone(), timeout_s
        )
        for rank, row in enumerate(received):
            row.copy_(_check_row(rank, pieces[rank], row).view_as(row))
        self.bytes_sent += (self.world_size - 1) * piece.nbytes
        return time.perf_counter()

    def wait_exchange(self, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        """All-gathers one byte string per rank and returns them in rank order."""
        return list(self._wait(topic, lambda values: values.values(), value, timeout_s))

    def wait_p2p(self, timeout_s: float) -> ScriptedP2PTransport:
        """Returns this rank's point-to-point transport."""
        return ScriptedP2PTransport(self._network, self.rank)

    def links(self) -> dict[int, Any]:
        """Returns an empty dict, because nothing is measured."""
        return {}

    def abort(self) -> None:
        """Makes the pending collective fail."""
        self.leave()

    def leave(self, reason: str | None = None) -> None:
        """Leaves the group, so that collectives without this rank fail."""
        self._network._leave(self.rank, reason)

    def _wait(self, operation: str, combine: Callable, value: Any, timeout_s: float) -> Any:
        return self._network._wait_collective(self.rank, operation, combine, value, timeout_s)
