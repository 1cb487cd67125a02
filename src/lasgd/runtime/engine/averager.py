"""Computes the mean of one round over the transport, in full precision or quantized."""

from __future__ import annotations

import statistics
import time
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from lasgd.core.algorithm_requests import AllReduceMean, AllReduceResult
from lasgd.core.flat_layout import FlatLayout
from lasgd.core.quantization import Codec, QuantizedAllReduce
from lasgd.core.replica import Replica
from lasgd.core.run_state import SharedRunState
from lasgd.core.status_header import RankStatusField
from lasgd.core.stream_fences import StagingBuffer
from lasgd.core.upload_shares import RoundShares
from lasgd.rendezvous.group import RankGroup
from lasgd.runtime.membership.mean_transfer import MeanTransfer
from lasgd.runtime.monitoring.checksum import checksum_if_cheap
from lasgd.transport.base import Rows


class Averager:
    """Computes the weighted mean of all ranks' tensors with a full-precision all-reduce."""

    def __init__(self, group: RankGroup, replica: Replica):
        self._group, self._replica = group, replica
        self._buffer = StagingBuffer(replica.fences.host_buffer)
        self.mean_transfer: MeanTransfer | None = None

    def wait_mean(self, request: AllReduceMean, header: Tensor, timeout_s: float) -> tuple[AllReduceResult, float]:
        """Runs one all-reduce and returns the mean and its arrival time (time.monotonic()). Raises PeerError."""
        sent = request.sent
        if sent.values.numel():
            vector = self._buffer.view_like(sent.values, self._replica.max_fragment_size).copy_(sent.values)
        else:
            vector = torch.empty(0, dtype=self._replica.layout.dtype)
        if sent.weight != 1.0:
            vector.mul_(sent.weight)
        weight, arrived_s = self._wait_sum(header, vector, request.exact, timeout_s)
        self._replica.counters.checksum = checksum_if_cheap(vector, header)
        return AllReduceResult(vector.div_(weight) if weight else None, header), arrived_s

    def _wait_sum(self, header: Tensor, vector: Tensor, is_final: bool, timeout_s: float) -> tuple[float, float]:
        """Sums the header and the vector in place. Returns the total weight in that sum, and its arrival time."""
        _, arrived_s = self._group.wait_all_reduce(header, vector, timeout_s)
        return sum(_weights(header)), arrived_s

    def state(self) -> dict[str, Any]:
        """Returns the averager's checkpoint state, which is empty without quantization."""
        return {}

    def load_state(self, state: dict[str, Any]) -> None:
        """Restores the averager's checkpoint state, which must be equal on all ranks, before the first round."""

    def set_layout(self, layout: FlatLayout) -> None:
        """Adapts to a change of the averaged parameters."""

    def set_members(self, members: Sequence[int]) -> None:
        """Discards the checksum and the communication buffers after a membership change."""
        self._replica.counters.checksum = 0  # some members may have missed the latest round
        self._buffer.release()  # Gloo may still write into the buffer of a failed round


class QuantizedAverager(Averager):
    """Computes means with a quantized all-reduce, or in full precision if the run or the request calls for fp32."""

    def __init__(self, wire: Codec, group: RankGroup, replica: Replica, run_state: SharedRunState):
        super().__init__(group, replica)
        self._run_state = run_state
        self._outgoing, self._incoming = (StagingBuffer(replica.fences.host_buffer) for _ in range(2))
        replica.fences.after_training()  # the initial broadcast may still be writing to the model
        with replica.fences.side_stream():
            replica.fences.before_reading()
            latest = replica.parameters(replica.share_mean())
        self._all_reduce = QuantizedAllReduce(wire, group.members.index(group.rank), len(group.members), latest)
        self._transfer = self.mean_transfer = MeanTransfer(self._all_reduce, group, replica, run_state)
        replica.sends_from_device = True
        if group.links():  # between sites, the rounds in fp32 that reveal a thin uplink could take minutes
            run_state.quantize()

    def wait_mean(self, request: AllReduceMean, header: Tensor, timeout_s: float) -> tuple[AllReduceResult, float]:
        """Runs one round, quantized as an all-to-all plus an all-gather, and returns the mean and its arrival time."""
        result = self._wait_round(request, header, timeout_s)
        self._measure_upload()
        return result

    def _measure_upload(self) -> None:
        links, thin = self._group.links(), self._run_state.shares.periods
        peers = [rank for rank in links if rank not in thin] or links  # nothing is reduced by thin ranks
        rate = statistics.median([links[rank].bytes_per_s for rank in peers] or [0.0])
        self._replica.counters.upload_s = rate and 2 * self._replica.layout.size / (self._group.world_size * rate)

    def _wait_sum(self, header: Tensor, vector: Tensor, is_final: bool, timeout_s: float) -> tuple[float, float]:
        """Leaves the ranks that send only parts out of the final average, unless no other rank contributes."""
        group, position, periods, empty = self._group, self._all_reduce.position, self._run_state.periods, vector[:0]
        if not (is_final and any(periods)):
            return super()._wait_sum(header, vector, is_final, timeout_s)
        group.wait_all_reduce(header, empty, timeout_s)
        weights = [weight * (period <= 1) for weight, period in zip(_weights(header), periods, strict=True)]
        weights = weights if any(weights) else _weights(header)
        parts = iter(vector.tensor_split(periods.count(0)))
        chunks = [empty if period else next(parts) for period in periods]
        received = [torch.empty_like(chunks[position]) if weight else empty for weight in weights]
        outgoing = chunks if weights[position] else [empty] * len(chunks)
        group.wait_all_to_all(header.new_zeros(len(chunks), 1), outgoing, received, timeout_s)
        total = sum((row for row in received if len(row)), torch.zeros_like(chunks[position]))
        return sum(weights), group.wait_all_gather(total, chunks, timeout_s)

    def _wait_round(self, request: AllReduceMean, header: Tensor, timeout_s: float) -> tuple[AllReduceResult, float]:
        sent, values = request.sent, request.sent.values
        if request.exact or not values.numel() or self._run_state.wire == "fp32":
            mean, arrived_s = super().wait_mean(request, header, timeout_s)
            if mean.values is not None and not request.exact:
                store = partial(self._all_reduce.store_mean, mean.values, sent.begin)
                mean = AllReduceResult(self._transfer.wait_updated(store, sent.begin, values.nbytes, timeout_s), header)
            return mean, arrived_s
        self._buffer.release()  # only fp32 rounds use it
        deadline_s = time.monotonic() + timeout_s
        position, turn = self._all_reduce.position, self._run_state.round // len(self._replica.fragments)
        shares = self._all_reduce.shares = RoundShares(self._run_state.periods, turn, values.numel() - sent.buffers)
        # Reserve for the largest fragment, because buffers that grow step by step fragment the heap.
        capacity = self._all_reduce.reserve_buffers(self._replica.max_fragment_size)[1].numel()
        is_on_host = self._replica.fences.is_on_host

        def to_host(codes: Tensor) -> Tensor:
            return codes if is_on_host else self._outgoing.view_like(codes, capacity).copy_(codes)

        def rows(codes: Tensor, **pair: int) -> Rows:
            if not any(shares.periods):
                return codes
            sizes = self._all_reduce.row_sizes(values.numel(), **pair)
            return [row[:size] for row, size in zip(codes, sizes, strict=True)]

        codes, received = self._all_reduce.encode_chunks(values, sent.weight, sent.begin)
        host_received = received if is_on_host else self._incoming.view_like(received, capacity)
        outgoing, incoming = rows(to_host(codes), source=position), rows(host_received, owner=position)
        _, arrived_s = self._group.wait_all_to_all(header, outgoing, incoming, timeout_s)
        if not any(weights := _weights(header)):
            return AllReduceResult(None, header), arrived_s
        received.copy_(host_received)  # a no-op if both are the same tensor
        chunk = to_host(self._all_reduce.reduce(values, received, weights))
        if any(shares.periods):
            host_received.zero_()  # the checksum includes the rows that stay empty
        arrived_s = self._group.wait_all_gather(chunk, rows(host_received), max(0.001, deadline_s - time.monotonic()))
        self._replica.counters.checksum = checksum_if_cheap(host_received, header)
        received.copy_(host_received)
        finish = partial(self._all_reduce.finish, values, sent.weight, sent.begin, received)
        mean = self._transfer.wait_updated(finish, sent.begin, received.nbytes, timeout_s)
        return AllReduceResult(mean, header, is_partial=shares.periods[position] > 1), arrived_s

    def set_layout(self, layout: FlatLayout) -> None:
        """Converts the latest mean to `layout`. Ranks have the same one after a cycle of full-precision rounds."""
        self._transfer.end()
        with self._replica.fences.side_stream():
            latest = self._all_reduce.latest
            self._all_reduce.latest = layout.convert(latest, layout.of(latest), self._replica.share_mean())

    def set_members(self, members: Sequence[int]) -> None:
        """Reassigns the chunks of the quantized all-reduce to `members`, and discards the communication buffers."""
        super().set_members(members)
        self._outgoing.release()
        self._incoming.release()
        self._all_reduce.set_members(members.index(self._group.rank), len(members))

    def state(self) -> dict[str, Any]:
        """Returns a flat CPU copy of the latest mean, against which differences are quantized, for a checkpoint."""
        with self._replica.fences.side_stream():
            return {"latest_mean": self._all_reduce.latest.to("cpu", copy=True)}

    def load_state(self, state: dict[str, Any]) -> None:
        """Restores the latest mean, against which differences are quantized, from a checkpoint."""
        if "latest_mean" in state:
            with self._replica.fences.side_stream():
                self._all_reduce.latest.copy_(state["latest_mean"])


def _weights(header: Tensor) -> list[float]:
    """Returns the ranks' weights in the weighted mean, read from the all-reduced status header."""
    return header.numpy()[:, RankStatusField.WEIGHT].tolist()
