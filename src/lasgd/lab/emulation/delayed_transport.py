"""Emulates slow links without root, by padding collectives and messages with sleep."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import replace

from torch import Tensor

from lasgd.errors import PeerError, format_ranks
from lasgd.lab.emulation.cluster import cost
from lasgd.lab.emulation.cluster.network_model import MESSAGE_HEADER_BYTES
from lasgd.lab.emulation.cluster.spec import Link
from lasgd.network.transport.base import (
    P2PMessage,
    P2PTransport,
    Rows,
    Transport,
)
from lasgd.network.transport.gloo_process_group import megabytes
from lasgd.network.transport.peers import total_bytes


class EmulatedLink:
    """Computes how long collectives and messages take if all `world_size` ranks have `link`."""

    def __init__(self, link: Link, world_size: int):
        self.latency_s = link.latency_s
        self._bandwidth = link.down_bytes_per_s
        self._world_size = world_size

    def all_reduce_s(self, n_bytes: int, header_bytes: int) -> float:
        """Returns the duration of a ring all-reduce of `n_bytes` and the status header."""
        return cost.ring_all_reduce_s(
            header_bytes + n_bytes, self._world_size, self.latency_s, self._bandwidth
        )

    def all_to_all_s(self, n_bytes: int, header_bytes: int) -> float:
        """Returns the duration of an all-to-all or an all-gather."""
        # Either takes half an all-reduce. The header is sent whole, so it is doubled first.
        return self.all_reduce_s(n_bytes, 2 * header_bytes) / 2

    def message_s(self, values: Tensor | None) -> float:
        """Returns how long a message with this tensor occupies the link, without the latency."""
        n_bytes = MESSAGE_HEADER_BYTES
        if values is not None:
            n_bytes += values.nbytes
        return n_bytes / self._bandwidth


class DelayedTransport:
    """Wraps a transport and sleeps after each collective until it would end on the slow link."""

    def __init__(
        self,
        transport: Transport,
        link: EmulatedLink,
        clock: Callable[[], float] = time.perf_counter,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        """Wraps `transport` and takes ownership of it.

        Exchanges of small metadata are forwarded without delay.
        """
        self.link = link
        self.clock = clock
        self._sleep = sleep
        self._transport = transport
        self.rank = transport.rank
        self.world_size = transport.world_size
        self.wait_exchange = transport.wait_exchange
        self.abort = transport.abort
        self.leave = transport.leave
        self.links = transport.links

    @property
    def bytes_sent(self) -> int:
        """The payload bytes that this rank has sent through the wrapped transport."""
        return self._transport.bytes_sent

    def wait_all_reduce(
        self, header: Tensor, vector: Tensor, timeout_s: float
    ) -> tuple[float, float]:
        """All-reduces the header and the vector, and sleeps until the emulated end."""
        begin_s = self.clock()
        joined_s, arrived_s = self._transport.wait_all_reduce(header, vector, timeout_s)
        # The emulated time begins when the last member has joined, as on a slow link. If it began
        # when this rank joined, a rank that waits long for a straggler would then pay nothing for
        # the transfer.
        end_s = joined_s + self.link.all_reduce_s(vector.nbytes, header.nbytes)
        operation = f"all-reduce of {megabytes(vector)}"
        return joined_s, self.wait_end(operation, arrived_s, end_s, begin_s, timeout_s)

    def wait_all_to_all(
        self, header: Tensor, chunks: Rows, received: Rows, timeout_s: float
    ) -> tuple[float, float]:
        """Sends one chunk to each rank, and sleeps until the emulated end."""
        begin_s = self.clock()
        joined_s, arrived_s = self._transport.wait_all_to_all(header, chunks, received, timeout_s)
        n_bytes = max(total_bytes(chunks), total_bytes(received))
        end_s = joined_s + self.link.all_to_all_s(n_bytes, header.nbytes)
        operation = f"all-to-all of {n_bytes / 1e6:.3g} MB"
        return joined_s, self.wait_end(operation, arrived_s, end_s, begin_s, timeout_s)

    def wait_all_gather(self, chunk: Tensor, received: Rows, timeout_s: float) -> float:
        """All-gathers the ranks' chunks, and then sleeps for the rest of the emulated duration.

        The emulated time starts at this call, because the preceding all-to-all has synchronized the
        ranks.
        """
        begin_s = self.clock()
        arrived_s = self._transport.wait_all_gather(chunk, received, timeout_s)
        n_bytes = max(self.world_size * chunk.nbytes, total_bytes(received))
        end_s = begin_s + self.link.all_to_all_s(n_bytes, 0)
        return self.wait_end(
            f"all-gather of {n_bytes / 1e6:.3g} MB", arrived_s, end_s, begin_s, timeout_s
        )

    def wait_end(
        self, operation: str, arrived_s: float, end_s: float, begin_s: float, timeout_s: float
    ) -> float:
        """Sleeps until `end_s`, the emulated end of a collective that finished at `arrived_s`.

        Returns the completion time. Raises PeerError if the sleep extends beyond `timeout_s` after
        `begin_s`.
        """
        if end_s <= arrived_s:
            return arrived_s
        deadline_s = begin_s + timeout_s
        self.wait_until(min(end_s, deadline_s))
        if end_s > deadline_s:
            others = format_ranks([rank for rank in range(self.world_size) if rank != self.rank])
            raise PeerError(
                f"{operation} not finished after {timeout_s:.1f} s on the emulated link; it would "
                f"have taken {end_s - deadline_s:.1f} s more. Waited for {others}. Raise "
                "timeout_s, or choose a faster condition"
            )
        return self.clock()

    def wait_until(self, end_s: float) -> None:
        """Sleeps until the monotonic clock reaches `end_s`."""
        while (remaining_s := end_s - self.clock()) > 0:
            self._sleep(remaining_s)

    def wait_p2p(self, timeout_s: float) -> DelayedP2PTransport:
        """Opens point-to-point channels whose messages are slowed down to the emulated link."""
        return DelayedP2PTransport(self._transport.wait_p2p(timeout_s), self.rank, self.link)


class DelayedP2PTransport:
    """Wraps a point-to-point transport and withholds each message until its emulated arrival.

    A message sent at time t departs at max(t, the previous departure) + its transmission time. It
    arrives at max(its departure + latency, the previous arrival + its transmission time). Both
    ranks read time.time(), so between hosts the emulation is only as accurate as their clocks. A
    rank's messages to itself are not delayed.
    """

    def __init__(
        self,
        p2p: P2PTransport,
        rank: int,
        link: EmulatedLink,
        clock: Callable[[], float] = time.time,
    ):
        self._p2p = p2p
        self._rank = rank
        self._link = link
        self._clock = clock
        # The times at which this rank's link becomes free in each direction. Each has its own lock.
        self._up_free_s = 0.0
        self._down_free_s = 0.0
        self._send_lock = threading.Lock()
        self._receive_lock = threading.Lock()
        self._pending: dict[int, list[P2PMessage]] = {}  # by channel, in the order of arrival

    @property
    def bytes_sent(self) -> int:
        """The message bytes that this rank has sent through the wrapped transport."""
        return self._p2p.bytes_sent

    def send(
        self,
        peer: int,
        channel: int,
        values: Tensor | None,
        weight: float,
        tag: int,
        due_s: float = 0.0,
    ) -> None:
        """Sends a message at once, stamped with the earliest time at which it may be delivered."""
        if peer != self._rank:
            with self._send_lock:
                begin_s = max(self._clock(), self._up_free_s)
                self._up_free_s = begin_s + self._link.message_s(values)
                due_s = self._up_free_s + self._link.latency_s
        self._p2p.send(peer, channel, values, weight, tag, due_s)

    def wait_receive(self, channel: int, peer: int | None, timeout_s: float) -> P2PMessage | None:
        """Returns the next message on `channel` after its emulated arrival, or None on timeout."""
        pending = self._pending.setdefault(channel, [])
        deadline_s = self._clock() + timeout_s
        while True:
            # Messages from all peers are collected, because they share the emulated downlink.
            while (message := self._p2p.wait_receive(channel, None, 0.0)) is not None:
                pending.append(self._schedule_arrival(message))
            from_peer = (message for message in pending if peer in (None, message.source))
            earliest = min(from_peer, key=lambda message: message.due_s, default=None)
            now_s = self._clock()
            if earliest is not None and earliest.due_s <= now_s:
                pending.remove(earliest)
                return earliest
            if now_s >= deadline_s:
                return None
            until_s = deadline_s
            if earliest is not None:
                until_s = min(deadline_s, earliest.due_s)
            # Wait on the transport instead of sleeping, so that new messages are noticed.
            message = self._p2p.wait_receive(channel, None, max(0.0, until_s - now_s))
            if message is not None:
                pending.append(self._schedule_arrival(message))

    def _schedule_arrival(self, message: P2PMessage) -> P2PMessage:
        """Queues a message on this rank's downlink, and returns it with its arrival time."""
        if message.source == self._rank:
            return replace(message, due_s=0.0)
        seconds = self._link.message_s(message.values)
        with self._receive_lock:
            # The message crosses both links at the same time, so it has occupied the downlink since
            # before `due_s`.
            self._down_free_s = max(message.due_s, self._down_free_s + seconds)
            return replace(message, due_s=self._down_free_s)

    def leave(self) -> None:
        """Closes the wrapped point-to-point transport."""
        self._p2p.leave()
