"""Computes the mean of one round over the transport, in full precision or compressed."""

from __future__ import annotations

import logging
import statistics
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from lasgd.library.common.errors import PeerError
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.communication.transport.base import Segment
from lasgd.library.core.algorithm_requests import (
    AllReduceInput,
    AllReduceMean,
    AllReduceResult,
    RoundPurpose,
)
from lasgd.library.core.codecs import Codec
from lasgd.library.core.compressed_all_reduce import CompressedAllReduce, CompressedSegment
from lasgd.library.core.flat_layout import FlatLayout
from lasgd.library.core.replica import Replica
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.core.status_header import RankStatusField
from lasgd.library.core.stream_fences import StagingBuffer
from lasgd.library.core.upload_shares import RoundShares
from lasgd.library.runtime.membership.broadcast import Pieces
from lasgd.library.runtime.membership.mean_transfer import MeanTransfer
from lasgd.library.runtime.monitoring.checksum import checksum_if_cheap

MAX_SEGMENTS = 8
PIPELINED_SEGMENT_BYTES = 2**14
SEQUENTIAL_SEGMENT_BYTES = 2**20
"""A compressed round is split into segments of at least this many bytes per peer. Between sites,
that keeps the link busy. With Gloo, it limits the temporary memory."""
MIN_MEASURED_BYTES = 2**12
"""Smaller sparse messages say too little about the rate of an uplink."""
MIN_BUFFER_BLOCK = 1024
MAX_BUFFER_BLOCKS = 64
"""Sparse rounds compare a fragment's buffers with their latest mean in blocks of at least this many
elements."""


class Averager:
    """Computes the weighted mean of all ranks' tensors with a full-precision all-reduce."""

    def __init__(self, group: RankGroup, replica: Replica):
        self._group = group
        self._replica = replica
        self._buffer = StagingBuffer(replica.fences.host_buffer)
        self.mean_transfer: MeanTransfer | None = None

    def wait_mean(
        self, request: AllReduceMean, header: Tensor, timeout_s: float
    ) -> tuple[AllReduceResult, float]:
        """Runs one all-reduce and returns the mean and its arrival time (time.monotonic()).

        Raises PeerError.
        """
        sent = request.sent
        if sent.values.numel():
            # a survey may be larger
            capacity = max(self._replica.store.max_fragment_size, sent.values.numel())
            vector = self._buffer.view_like(sent.values, capacity).copy_(sent.values)
        else:
            vector = torch.empty(0, dtype=self._replica.layout.dtype)
        if sent.weight != 1.0:
            vector.mul_(sent.weight)
        weight, arrived_s = self._wait_sum(header, vector, request.exact, timeout_s)
        self._replica.counters.checksum = checksum_if_cheap([vector], header)
        return AllReduceResult(vector.div_(weight) if weight else None, header), arrived_s

    def _wait_sum(
        self, header: Tensor, vector: Tensor, is_final: bool, timeout_s: float
    ) -> tuple[float, float]:
        """Sums the header and the vector in place.

        Returns the total weight in that sum, and its arrival time.
        """
        _, arrived_s = self._group.wait_all_reduce(header, vector, timeout_s)
        return sum(_weights(header)), arrived_s

    def state(self, copies: bool = True) -> dict[str, Any]:
        """Returns the averager's checkpoint state, which is empty without compression."""
        return {}

    def load_state(self, state: dict[str, Any]) -> None:
        """Restores the averager's checkpoint state, which must be equal on all ranks, before the first round."""

    def set_layout(self, layout: FlatLayout) -> None:
        """Adapts to a change of the averaged parameters."""

    def set_members(self, members: Sequence[int]) -> None:
        """Discards the checksum and the communication buffers after a membership change."""
        self._replica.counters.checksum = 0  # some members may have missed the latest round
        self._buffer.release()  # Gloo may still write into the buffer of a failed round


class CompressingAverager(Averager):
    """Computes means with the codec that the run has chosen, or in full precision if it has chosen fp32."""

    def __init__(self, group: RankGroup, replica: Replica, run_state: SharedRunState):
        super().__init__(group, replica)
        self._run_state = run_state
        self._host_codes = StagingBuffer(replica.fences.host_buffer)
        latest = replica.parameters(replica.store.share_mean())
        replica.fences.after_training()  # orders the communicator's first access after that copy
        self._all_reduce = CompressedAllReduce(group.rank, group.members, latest)
        self._transfer = self.mean_transfer = MeanTransfer(
            self._all_reduce, group, replica, run_state
        )

    def wait_mean(
        self, request: AllReduceMean, header: Tensor, timeout_s: float
    ) -> tuple[AllReduceResult, float]:
        """Runs one round and returns the mean and its arrival time. Raises PeerError."""
        sent = request.sent
        codec = self._run_state.codec
        if (
            request.exact
            and self._run_state.flush_cycles
            and (result := self._wait_verified(sent, header, timeout_s))
        ):
            return result
        if sent.purpose is RoundPurpose.STATUS:
            return super().wait_mean(request, header, timeout_s)
        if (
            codec is not None
            and sent.values.numel()
            and not request.exact
            and sent.purpose is RoundPurpose.ORDINARY
        ):
            mean, arrived_s = self._wait_compressed(codec, sent, header, timeout_s)
        else:
            self._all_reduce.free_buffers()
            mean, arrived_s = super().wait_mean(request, header, timeout_s)
            if mean.values is not None and not request.exact:
                store = partial(self._all_reduce.store_mean, mean.values, sent.begin)
                values = self._transfer.wait_updated(
                    store, sent.begin, sent.values.nbytes, timeout_s
                )
                mean = AllReduceResult(values, header)
        self._measure_upload()
        return mean, arrived_s

    def _measure_upload(self) -> None:
        codec = self._run_state.codec
        links = self._group.links()
        thin = self._run_state.shares.periods
        if (
            codec is not None
            and codec.name == "sparse"
            and self._row_bytes(codec) < MIN_MEASURED_BYTES
        ):
            links = {}
        # nothing is reduced by thin ranks
        peers = [rank for rank in links if rank not in thin] or links
        rate = statistics.median([links[rank].bytes_per_s for rank in peers] or [0.0])
        self._replica.counters.upload_s = rate and 2 * self._replica.layout.size / (
            self._group.world_size * rate
        )

    def _row_bytes(self, codec: Codec) -> int:
        return (
            self._replica.store.max_fragment_size
            * codec.block_bytes
            // (codec.block * self._group.world_size)
        )

    def _wait_sum(
        self, header: Tensor, vector: Tensor, is_final: bool, timeout_s: float
    ) -> tuple[float, float]:
        """Leaves the ranks that send only parts out of the final average, unless no other rank contributes."""
        group = self._group
        periods = self._run_state.periods
        empty = vector[:0]
        position = group.members.index(group.rank)
        if not (is_final and any(periods)):
            return super()._wait_sum(header, vector, is_final, timeout_s)
        group.wait_all_reduce(header, empty, timeout_s)
        weights = [
            weight * (period <= 1) for weight, period in zip(_weights(header), periods, strict=True)
        ]
        weights = weights if any(weights) else _weights(header)
        parts = iter(vector.tensor_split(periods.count(0)))
        chunks = [empty if period else next(parts) for period in periods]
        received = [torch.empty_like(chunks[position]) if weight else empty for weight in weights]
        outgoing = chunks if weights[position] else [empty] * len(chunks)
        group.wait_all_to_all(header.new_zeros(len(chunks), 1), outgoing, received, timeout_s)
        total = sum((row for row in received if len(row)), torch.zeros_like(chunks[position]))
        return sum(weights), group.wait_all_gather(total, chunks, timeout_s)

    def _wait_compressed(
        self, codec: Codec, sent: AllReduceInput, header: Tensor, timeout_s: float
    ) -> tuple[AllReduceResult, float]:
        """Runs a compressed round.

        The sparse codec leaves out buffers, because it could make a variance negative.
        """
        group = self._group
        replica = self._replica
        run_state = self._run_state
        all_reduce = self._all_reduce
        self._buffer.release()  # only fp32 rounds use it
        is_sparse = codec.name == "sparse"
        row_bytes = self._row_bytes(codec)
        end = sent.begin + sent.values.numel()
        parameters = sent.values.numel() - sent.buffers
        shares = RoundShares(
            run_state.periods, run_state.round // len(replica.fragments), parameters
        )
        min_segment_bytes = PIPELINED_SEGMENT_BYTES if group.links() else SEQUENTIAL_SEGMENT_BYTES
        count = min(MAX_SEGMENTS, max(1, row_bytes // min_segment_bytes))
        encoded = replace(sent, values=sent.values[:parameters]) if is_sparse else sent
        segments = all_reduce.encode(codec, encoded, shares, count, replica.store.max_fragment_size)
        arrived_s = self._wait_segments(segments, header, timeout_s)
        if not any(_weights(header)):
            return AllReduceResult(None, header), arrived_s

        gathered = [row for segment in segments for row in segment.gathered]
        write_buffers = None
        buffer_bytes = 0
        if is_sparse:
            if sent.buffers and run_state.sends_buffers:
                write_buffers, buffer_bytes, arrived_s = self._wait_buffers(sent, header, timeout_s)
            run_state.count_sparse_round(
                group.world_size * row_bytes, buffer_bytes, end == replica.layout.size
            )

        def update() -> Tensor:
            for segment in segments:
                segment.finish()
            mean = all_reduce.latest[sent.begin : end]
            if write_buffers is not None:
                write_buffers(mean[parameters:])
            if is_sparse:
                self._transfer.remember(sent.begin, parameters, gathered)
            return mean

        mean = self._transfer.wait_updated(
            update, sent.begin, sum(row.nbytes for row in gathered), timeout_s
        )
        is_partial = shares.periods[group.members.index(group.rank)] > 1
        has_buffers = not is_sparse or write_buffers is not None
        return AllReduceResult(mean, header, None, is_partial, is_sparse, has_buffers), arrived_s

    def _wait_segments(
        self, segments: Sequence[CompressedSegment], header: Tensor, timeout_s: float
    ) -> float:
        """Exchanges and checks the rows of all segments, through host memory if they are on a GPU."""
        if not segments:
            return self._group.wait_all_reduce(header, torch.empty(0), timeout_s)[1]
        codes = self._all_reduce.codes
        is_on_host = self._replica.fences.is_on_host
        mirror = codes if is_on_host else self._host_codes.view_like(codes, codes.numel())

        def on_host(rows: Sequence[Tensor], copies: bool = False) -> list[Tensor]:
            views = [mirror[row.storage_offset() : row.storage_offset() + len(row)] for row in rows]
            return (
                [view.copy_(row) for view, row in zip(views, rows, strict=True)]
                if copies and not is_on_host
                else views
            )

        def to_device(rows: Sequence[Tensor]) -> None:
            for row, view in zip(rows, on_host(rows), strict=True) if not is_on_host else ():
                row.copy_(view)

        def reduce(segment: CompressedSegment) -> Tensor:
            to_device(segment.incoming)
            return on_host([checked(partial(segment.reduce, _weights(header)))], copies=True)[0]

        def checked(step: Callable[[], Any]) -> Any:
            try:
                return step()
            except PeerError as error:
                # an elastic run continues, and would not report it otherwise
                logging.getLogger("lasgd").warning(
                    f"rank {self._group.rank}: round {self._run_state.round + 1}: {error}"
                )
                self._group.abort()
                raise

        rows = [
            Segment(
                on_host(each.outgoing, copies=True),
                on_host(each.incoming),
                partial(reduce, each),
                on_host(each.gathered),
            )
            for each in segments
        ]
        arrived_s = self._group.wait_scatter_gather(header, rows, timeout_s)
        self._replica.counters.checksum = checksum_if_cheap(
            [row for each in rows for row in each.gathered], header
        )
        for segment in segments:
            to_device(segment.gathered)
            checked(segment.check_gathered)
        return arrived_s

    def _wait_buffers(
        self, sent: AllReduceInput, header: Tensor, timeout_s: float
    ) -> tuple[Callable[[Tensor], None], int, float]:
        """Averages the blocks of the model's buffers that have changed on any rank, so constant masks cost nothing.

        Returns a function that writes them into the buffers' latest mean, the bytes sent, and the
        arrival time.
        """
        end = sent.begin + sent.values.numel()
        own = sent.values[-sent.buffers :]
        latest = self._all_reduce.latest[end - sent.buffers : end]
        size = max(MIN_BUFFER_BLOCK, sent.buffers // MAX_BUFFER_BLOCKS)
        no_status = header.new_zeros(len(header), 1)
        blocks = list(zip(own.split(size), latest.split(size), strict=True))
        votes = torch.tensor(
            [float(bool(sent.weight) and not torch.equal(*pair)) for pair in blocks]
        )
        _, arrived_s = self._group.wait_all_reduce(votes, torch.empty(0), timeout_s)
        changed = votes.nonzero().view(-1).tolist()
        total = (
            torch.cat([own[:0], *(blocks[index][0] for index in changed)]).cpu().mul_(sent.weight)
        )
        if changed:
            _, arrived_s = self._group.wait_all_reduce(no_status, total, timeout_s)

        def write(target: Tensor) -> None:
            for index, mean in zip(
                changed, total.div_(sum(_weights(header))).split(size), strict=False
            ):
                target[index * size : (index + 1) * size].copy_(mean)

        return write, votes.nbytes + total.nbytes, arrived_s

    def _wait_verified(
        self, sent: AllReduceInput, header: Tensor, timeout_s: float
    ) -> tuple[AllReduceResult, float] | None:
        """Returns the latest mean with freshly averaged buffers, or None unless it is equal on all ranks."""
        group = self._group
        own_status = header.clone()
        latest = self._all_reduce.latest[sent.begin : sent.begin + sent.values.numel()]
        digest = torch.frombuffer(bytearray(Pieces([latest]).summary.encode()), dtype=torch.uint8)
        digests = torch.empty(group.world_size, len(digest), dtype=torch.uint8)
        _, arrived_s = group.wait_all_to_all(
            header, digest.expand_as(digests).contiguous(), digests, timeout_s
        )
        if not any(_weights(header)) or not bool((digests == digest).all()):
            header.copy_(own_status)
            return None
        if sent.buffers:
            write, _, arrived_s = self._wait_buffers(sent, header, timeout_s)
            write(latest[-sent.buffers :])
        return AllReduceResult(latest, header), arrived_s

    def set_layout(self, layout: FlatLayout) -> None:
        """Converts the latest mean to `layout`.

        Ranks have the same one after a cycle of full-precision rounds.
        """
        self._transfer.end()
        with self._replica.fences.side_stream():
            latest = self._all_reduce.latest
            self._all_reduce.latest = layout.convert(
                latest, layout.of(latest), self._replica.store.share_mean()
            )

    def set_members(self, members: Sequence[int]) -> None:
        """Reassigns the chunks of the compressed all-reduce to `members`, and discards the communication buffers."""
        super().set_members(members)
        self._host_codes.release()
        self._all_reduce.set_members(members)

    def state(self, copies: bool = True) -> dict[str, Any]:
        """Returns a flat CPU copy of the latest mean, against which differences are encoded, for a checkpoint.

        Without `copies`, it returns the mean itself while rounds are sparse, because sending it
        again would be slow.
        """
        if not copies:
            is_needed = (
                self._run_state.wire == "sparse"
                and self._replica.layout is self._replica.initial_layout
            )
            return {"latest_mean": self._all_reduce.latest} if is_needed else {}
        with self._replica.fences.side_stream():
            return {"latest_mean": self._all_reduce.latest.to("cpu", copy=True)}

    def load_state(self, state: dict[str, Any]) -> None:
        """Restores the latest mean, against which differences are encoded, from a checkpoint."""
        if "latest_mean" in state:
            with self._replica.fences.side_stream():
                self._all_reduce.latest.copy_(state["latest_mean"])


def _weights(header: Tensor) -> list[float]:
    """Returns the ranks' weights in the weighted mean, read from the all-reduced status header."""
    return header.numpy()[:, RankStatusField.WEIGHT].tolist()
