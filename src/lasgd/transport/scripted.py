"""Groups for tests, all in one process: a collective ends when the test says so, and as the test says.

    network = ScriptedNetwork(world_size=3)
    groups = [network.group(rank) for rank in range(3)]      one for each thread
    network.wait_joined()                                    returns when all ranks are in the same collective
    network.deliver()                                        lets the collective succeed, on all ranks
    network.fail(PeerError("..."))                           lets the collective fail, on all ranks

With `deliver_at_once=True` every collective succeeds as soon as all ranks have joined it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any, NoReturn

import torch
from torch import Tensor

from lasgd.errors import ConfigurationError, PeerError
from lasgd.transport.base import P2PMessage
from lasgd.transport.cost import pieces_bytes_sent, ring_bytes_sent


class ScriptedNetwork:
    """Connects `world_size` scripted groups."""

    def __init__(self, world_size: int, deliver_at_once: bool = False):
        self.world_size = world_size
        self.deliver_at_once = deliver_at_once
        self.collectives = 0
        """Number of finished collectives, failed ones included."""
        self.reasons: dict[int, str] = {}
        """Why ranks have left, by rank."""
        self._changed = threading.Condition()
        self._joined: dict[int, Any] = {}
        self._heard: set[int] = set()  # the ranks that joined the present collective, even if they gave up since
        self._result: Any = None
        self._error: Exception | None = None
        self._left: set[int] = set()
        self._letters: dict[tuple[int, int], list[P2PMessage]] = {}  # by rank and box, in the order of sending

    def group(self, rank: int) -> ScriptedTransport:
        """The group of all ranks, as `rank` sees it."""
        return ScriptedTransport(self, rank)

    def wait_joined(self, timeout_s: float = 10.0) -> None:
        """Waits until every rank has joined the next collective. Raises TimeoutError."""
        with self._changed:
            if not self._changed.wait_for(lambda: len(self._joined) == self.world_size, timeout_s):
                raise TimeoutError(f"only ranks {sorted(self._joined)} have joined after {timeout_s:g} s")

    def deliver(self) -> None:
        """Waits until every rank has joined the next collective, and lets it succeed."""
        self.wait_joined()
        with self._changed:
            self._finish(None)

    def fail(self, error: Exception) -> None:
        """Lets the present collective fail, on all ranks that have joined it."""
        with self._changed:
            self._finish(error)

    def _finish(self, error: Exception | None) -> None:
        self._error = error
        if error is None:
            _, combine, _ = next(iter(self._joined.values()))
            self._result = combine({rank: value for rank, (_, _, value) in sorted(self._joined.items())})
        self._joined.clear()
        self._heard.clear()
        self.collectives += 1
        self._changed.notify_all()

    def _wait_collective(self, rank: int, what: str, combine: Callable, value: Any, timeout_s: float) -> Any:
        with self._changed:
            number = self.collectives
            others = {there for there, _, _ in self._joined.values()} - {what}
            if others:
                raise PeerError(f"rank {rank} is in {what!r}, others are in {sorted(others)}: collectives out of order")
            self._joined[rank] = (what, combine, value)
            self._heard.add(rank)
            self._changed.notify_all()
            if self.deliver_at_once and len(self._joined) == self.world_size:
                self._finish(None)
            deadline_s = time.monotonic() + timeout_s
            while self.collectives == number:
                left = deadline_s - time.monotonic()
                if left <= 0 or self._left:
                    silent = sorted(set(range(self.world_size)) - self._heard)
                    self._joined.pop(rank, None)
                    why = "".join(f" Rank {r} left: {text}." for r, text in sorted(self.reasons.items()))
                    raise PeerError(f"{what} not finished (scripted network). Silent: {silent}.{why}")
                self._changed.wait(left)
            if self._error is not None:
                raise self._error
            return self._result

    def _leave(self, rank: int, reason: str | None) -> None:
        with self._changed:
            self._left.add(rank)
            if reason:
                self.reasons[rank] = reason
            self._changed.notify_all()


class ScriptedP2PTransport:
    """One rank's boxes in a ScriptedNetwork. Letters arrive at once."""

    def __init__(self, network: ScriptedNetwork, rank: int):
        self.bytes_sent = 0
        self._rank, self._letters, self._changed = rank, network._letters, network._changed

    def send(self, peer: int, box: int, values: Tensor | None, weight: float, note: int, due_s: float = 0.0) -> None:
        """Puts a letter into the other rank's box."""
        if peer != self._rank and values is not None:
            self.bytes_sent += values.nbytes
        copy = None if values is None else values.clone()
        with self._changed:
            self._letters.setdefault((peer, box), []).append(P2PMessage(self._rank, copy, weight, note, due_s))
            self._changed.notify_all()

    def wait_receive(self, box: int, peer: int | None, timeout_s: float) -> P2PMessage | None:
        """Takes the next letter out of this rank's box; None after the time-out."""

        def found() -> P2PMessage | None:
            letters = self._letters.get((self._rank, box), [])
            first = next((letter for letter in letters if peer in (None, letter.source)), None)
            if first is not None:
                letters.remove(first)
            return first

        with self._changed:
            return self._changed.wait_for(found, timeout_s)

    def leave(self) -> None:
        """Does nothing, because there is no connection to close."""


class ScriptedTransport:
    """The group of all ranks in a ScriptedNetwork, seen from one of them."""

    def __init__(self, network: ScriptedNetwork, rank: int):
        self.rank = rank
        self.world_size = network.world_size
        self.address = "127.0.0.1"
        self.bytes_sent = 0
        self._network = network

    def wait_all_reduce(self, header: Tensor, vector: Tensor, timeout_s: float) -> tuple[float, float]:
        """Sums header and vector over all ranks, in place and in the order of ranks."""

        def totals(values: dict[int, tuple[Tensor, Tensor]]) -> list:
            return [sum(tensors) for tensors in zip(*values.values(), strict=True)]

        what = f"all-reduce of {vector.numel()} elements"
        sums = self._wait(what, totals, (header.clone(), vector.clone()), timeout_s)
        header.copy_(sums[0])
        vector.copy_(sums[1])
        self.bytes_sent += ring_bytes_sent(vector.nbytes + header.nbytes, self.world_size)
        now_s = time.monotonic()
        return now_s, now_s

    def wait_all_to_all(
        self, header: Tensor, pieces: Tensor, received: Tensor, timeout_s: float
    ) -> tuple[float, float]:
        """Sends one piece to each rank, receives one from each, and sums the header."""

        def exchanged(values: dict[int, tuple[Tensor, Tensor]]) -> tuple:
            return sum(header for header, _ in values.values()), torch.stack([rows for _, rows in values.values()])

        what = f"all-to-all of {pieces.numel()} bytes"
        total, rows = self._wait(what, exchanged, (header.clone(), pieces.clone()), timeout_s)
        header.copy_(total)
        received.copy_(rows[:, self.rank])
        self.bytes_sent += ring_bytes_sent(header.nbytes, self.world_size)
        self.bytes_sent += pieces_bytes_sent(pieces.nbytes, self.world_size)
        now_s = time.monotonic()
        return now_s, now_s

    def wait_all_gather(self, piece: Tensor, received: Tensor, timeout_s: float) -> float:
        """Brings every rank's piece to all ranks."""
        what = f"all-gather of {received.numel()} bytes"
        received.copy_(self._wait(what, lambda values: torch.stack(list(values.values())), piece.clone(), timeout_s))
        self.bytes_sent += pieces_bytes_sent(received.nbytes, self.world_size)
        return time.monotonic()

    def wait_broadcast(self, tensor: Tensor, source: int, timeout_s: float) -> None:
        """Copies the tensor of rank `source` to all ranks."""
        tensor.copy_(self._wait("broadcast", lambda values: values[source], tensor.clone(), timeout_s))

    def wait_exchange(self, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        """Tells every rank's value to all ranks."""
        return list(self._wait(topic, lambda values: values.values(), value, timeout_s))

    def wait_p2p(self, timeout_s: float) -> ScriptedP2PTransport:
        """Opens this rank's boxes."""
        return ScriptedP2PTransport(self._network, self.rank)

    def publish(self, topic: str, value: bytes, timeout_s: float) -> NoReturn:
        """Raises ConfigurationError, because only an elastic rendezvous publishes values."""
        raise ConfigurationError("the scripted transport does not support elastic runs")

    def wait_gradient_group(self, timeout_s: float) -> NoReturn:
        """Raises ConfigurationError, because DDP needs a real process group."""
        raise ConfigurationError("ddp=True needs a transport with a process group, not the scripted one")

    def abort(self) -> None:
        """Makes the pending collective fail."""
        self.leave()

    def leave(self, reason: str | None = None) -> None:
        """Leaves the group, so that collectives without this rank fail."""
        self._network._leave(self.rank, reason)

    def _wait(self, what: str, combine: Callable, value: Any, timeout_s: float) -> Any:
        return self._network._wait_collective(self.rank, what, combine, value, timeout_s)
