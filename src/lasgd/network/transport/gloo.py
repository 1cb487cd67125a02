"""The transport within a host or cluster, which runs PyTorch's Gloo backend on CPU memory.

Each transport has its own Gloo process group. Gloo matches collectives by their order, so the
background thread must never share a process group with the user's code.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.network.messaging.interfaces import LOOPBACK
from lasgd.network.messaging.messenger import LinkStatus
from lasgd.network.transport.base import P2PTransport, Rows
from lasgd.network.transport.gloo_process_group import (
    GlooProcessGroup,
    megabytes,
    with_timeout,
)
from lasgd.network.transport.p2p import ZmqP2PTransport
from lasgd.network.transport.peers import Peers, ring_bytes_sent


class GlooTransport:
    """Implements `Transport` with a dedicated Gloo process group.

    The class itself is a `TransportFactory`.
    """

    def __init__(self, peers: Peers, timeout_s: float):
        """Takes ownership of `peers`, and connects to all of them. Raises PeerError."""
        self.peers = peers
        self.rank = peers.rank
        self.world_size = peers.world_size
        self.wait_exchange = peers.wait_exchange
        self.abort = peers.abort
        self.is_local = peers.is_local
        """Whether all ranks are connected over loopback."""
        self._address = LOOPBACK if self.is_local else peers.messenger.host
        self._bytes_sent = 0
        self._process_group = GlooProcessGroup(peers, "gloo", self._address, timeout_s)

    def wait_all_reduce(
        self, header: Tensor, vector: Tensor, timeout_s: float
    ) -> tuple[float, float]:
        """Sums the status header and the vector over all ranks, in place.

        Returns the completion times of the header and of the vector.
        """
        operation = f"all-reduce of {megabytes(vector) if vector.numel() else 'a header'}"
        options = with_timeout(dist.AllreduceOptions(), timeout_s)

        def start(gloo: Any) -> list[dist.Work]:
            works = [self._start_header(gloo, header, timeout_s)]
            if vector.numel():
                works.append(gloo.allreduce([vector], options))
            return works

        times_s = self._wait_collectives(start, operation, timeout_s)
        self._bytes_sent += ring_bytes_sent(vector.nbytes + header.nbytes, self.world_size)
        return times_s[0], times_s[-1]

    def wait_all_to_all(
        self, header: Tensor, chunks: Rows, received: Rows, timeout_s: float
    ) -> tuple[float, float]:
        """Sends one chunk to each rank, receives one from each, and sums the status header."""
        header_s, arrived_s = self._wait_rows(header, chunks, received, timeout_s)
        self._bytes_sent += ring_bytes_sent(header.nbytes, self.world_size)
        return header_s, arrived_s

    def _wait_rows(
        self, header: Tensor | None, chunks: Rows, received: Rows, timeout_s: float
    ) -> list[float]:
        """Runs an all-to-all. Gloo needs contiguous buffers, so lists of rows are copied."""
        options = with_timeout(dist.AllToAllOptions(), timeout_s)
        output, output_sizes = _flatten(received)
        sent, sent_sizes = _flatten(chunks)

        def start(gloo: Any) -> list[dist.Work]:
            works = []
            if header is not None:
                works.append(self._start_header(gloo, header, timeout_s))
            works.append(gloo.alltoall_base(output, sent, output_sizes, sent_sizes, options))
            return works

        times_s = self._wait_collectives(start, f"all-to-all of {megabytes(sent)}", timeout_s)
        if output_sizes:  # `output` is a copy
            torch._foreach_copy_(list(received), output.split(output_sizes))
        self._bytes_sent += sent.nbytes - chunks[self.rank].nbytes
        return times_s

    def _start_header(self, gloo: Any, header: Tensor, timeout_s: float) -> dist.Work:
        """Starts summing the header, which has one row of status values per rank, over all ranks.

        If each rank fills only its own row, an all-to-all computes the sum in one step instead of
        2(n-1).
        """
        if header.dim() != 2 or len(header) != self.world_size:
            return gloo.allreduce([header], with_timeout(dist.AllreduceOptions(), timeout_s))
        local_rows = header[self.rank].expand_as(header).contiguous()
        return gloo.alltoall_base(
            header, local_rows, [], [], with_timeout(dist.AllToAllOptions(), timeout_s)
        )

    def wait_all_gather(self, chunk: Tensor, received: Rows, timeout_s: float) -> float:
        """Gathers every rank's chunk into `received` on all ranks. Returns the completion time."""
        if not isinstance(received, Tensor):
            # The rows may differ in size, which Gloo supports only in an all-to-all.
            return self._wait_rows(None, [chunk] * self.world_size, received, timeout_s)[0]
        options = with_timeout(dist.distributed_c10d.AllgatherOptions(), timeout_s)
        [arrived_s] = self._wait_collectives(
            lambda gloo: [gloo._allgather_base(received.view(-1), chunk, options)],
            f"all-gather of {megabytes(received)}",
            timeout_s,
        )
        self._bytes_sent += (self.world_size - 1) * chunk.nbytes
        return arrived_s

    def _wait_collectives(
        self, start: Callable[[Any], list[dist.Work]], name: str, timeout_s: float
    ) -> list[float]:
        """Starts collectives with `start(gloo)`, and returns the completion time of each."""
        begin_s = time.perf_counter()
        works = self._process_group.start(start, name, timeout_s)
        return self._process_group.wait_all(works, name, begin_s, timeout_s)

    def wait_p2p(self, timeout_s: float) -> P2PTransport:
        """Opens encrypted point-to-point channels."""
        return ZmqP2PTransport(self.peers)

    def links(self) -> dict[int, LinkStatus]:
        """Returns an empty dict, because Gloo does not measure its connections."""
        return {}

    @property
    def bytes_sent(self) -> int:
        """The payload bytes that this rank has sent for averaging."""
        return self._bytes_sent

    def leave(self, reason: str | None = None) -> None:
        """Closes the connections. The errors on other ranks quote `reason`. Idempotent."""
        self._process_group.leave()
        self.peers.leave(reason)


def _flatten(rows: Rows) -> tuple[Tensor, list[int]]:
    """Returns the rows as one flat tensor, and their sizes.

    A matrix yields a view and no sizes, which Gloo takes to mean equal rows. A list is copied.
    """
    if isinstance(rows, Tensor):
        return rows.view(-1), []
    return torch.cat(list(rows)), [len(row) for row in rows]
