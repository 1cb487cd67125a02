"""Computes the mean of one round over the transport, in full precision or compressed.

compression/compressed_all_reduce.py has the arithmetic of compressed rounds. This module moves
their data.
"""

from __future__ import annotations

import itertools
import logging
import math
import zlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from lasgd.averaging.agreement.run_state import RunState
from lasgd.averaging.compression.codecs import Codec, tile_size
from lasgd.averaging.compression.compressed_all_reduce import CompressedAllReduce, CompressedRound
from lasgd.averaging.interface.requests import (
    AllReduceInput,
    AllReduceMean,
    AllReduceResult,
    RoundPurpose,
)
from lasgd.averaging.interface.status import RankStatusField, check_header
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.tensors.stream_fences import StagingBuffer
from lasgd.errors import PeerError
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.transport.base import Segment
from lasgd.system import devices

MAX_SEGMENTS = 8
PIPELINED_SEGMENT_BYTES = 2**17
SEQUENTIAL_SEGMENT_BYTES = 2**20
"""The minimum bytes per peer in each segment of a compressed round, for the pipelined ZeroMQ
transport and for Gloo. With ZeroMQ, segments keep the link busy. With Gloo, they limit the
temporary memory. Each segment takes about a millisecond of CPU time, however small it is."""


MIN_BUFFER_BLOCK = 1024
MAX_BUFFER_BLOCKS = 64
"""Sparse rounds compare a fragment's buffers with their latest mean in blocks. A block has at least
MIN_BUFFER_BLOCK elements, and there are at most about MAX_BUFFER_BLOCKS blocks."""


class Reducer:
    """Computes the weighted mean of all ranks' tensors with a full-precision all-reduce."""

    def __init__(self, group: RankGroup, replica: Replica):
        self.group = group
        self.replica = replica
        self._buffer = StagingBuffer(replica.fences.host_buffer)

    def wait_mean(
        self, request: AllReduceMean, header: Tensor, timeout_s: float
    ) -> tuple[AllReduceResult, float]:
        """Runs one all-reduce and returns the mean and its arrival time (time.perf_counter()).

        Raises PeerError.
        """
        sent = request.sent
        if sent.values.numel():
            # The all-reduce works in place, but the correction needs the sent values afterwards.
            # The scales of a tiny model may be larger than any fragment.
            capacity = max(self.replica.store.max_fragment_size, sent.values.numel())
            vector = self._buffer.view_like(sent.values, capacity).copy_(sent.values)
        else:
            vector = torch.empty(0, dtype=self.replica.layout.dtype)
        if sent.weight != 1.0:
            vector.mul_(sent.weight)
        _, arrived_s = self.group.wait_all_reduce(header, vector, timeout_s)
        self._check(header)
        weight = math.fsum(_weights(header))
        if not weight:  # no rank has contributed
            return AllReduceResult(None, header), arrived_s
        # A GPU may round the quotient differently, so it is computed on the host.
        return AllReduceResult(vector.div_(weight), header), arrived_s

    def _check(self, header: Tensor) -> None:
        """Raises MalformedMessageError for an invalid header. Call it before the mean changes."""
        check_header(header.numpy(), self.group.members)

    def follow_replica(self) -> None:
        """Called after the replica has replaced its memory."""
        self._buffer.release()

    def set_members(self, members: Sequence[int]) -> None:
        """Discards the communication buffers after a membership change."""
        self._buffer.release()  # Gloo may still write into the buffer of a failed round


class _AveragedBuffers(NamedTuple):
    """The result of averaging the model's buffers separately from a sparse round."""

    write: Callable[[Tensor], None]  # stores the means in the buffers' part of the latest mean
    sent_bytes: int
    arrived_s: float


class CompressingReducer(Reducer):
    """Computes means in the wire format that the run has chosen for each round."""

    def __init__(self, group: RankGroup, replica: Replica, run_state: RunState):
        super().__init__(group, replica)
        self._run_state = run_state
        self._format = run_state.round_format
        # Values are compressed where the residual is, so only the codes pass through the host.
        assert replica.sends_from_device
        latest = replica.parameters(self._latest_mean)
        replica.fences.after_training()  # orders the communicator's first access after that copy
        self._all_reduce = CompressedAllReduce(group.rank, group.members, latest, replica.fences)

    @property
    def _latest_mean(self) -> Tensor:
        """The replica's own vector, which compressed rounds update in place."""
        assert self.replica.latest_mean is not None
        return self.replica.latest_mean.values

    def wait_mean(
        self, request: AllReduceMean, header: Tensor, timeout_s: float
    ) -> tuple[AllReduceResult, float]:
        """Runs one round and returns the mean and its arrival time. Raises PeerError."""
        sent = request.sent
        codec = self._run_state.codec
        if request.exact and self._run_state.uses_latest_mean:
            # The link is too slow for an exact final average, so the latest mean replaces it.
            verified = self._wait_verified(sent, header, timeout_s)
            if verified is not None:
                return verified
        if sent.purpose is RoundPurpose.STATUS:  # it has no weights, so the latest mean stays
            return super().wait_mean(request, header, timeout_s)

        if codec is not None and not request.exact and sent.values.numel():
            return self._wait_compressed(codec, sent, header, timeout_s)
        self._all_reduce.free_buffers()
        return super().wait_mean(request, header, timeout_s)

    # Compressed rounds

    def _wait_compressed(
        self, codec: Codec, sent: AllReduceInput, header: Tensor, timeout_s: float
    ) -> tuple[AllReduceResult, float]:
        """Encodes and exchanges the values, and adds the resulting update to the latest mean."""
        group = self.group
        self._buffer.release()  # only fp32 rounds use it
        is_sparse = codec.name == "sparse"
        end = sent.begin + sent.values.numel()
        parameters = sent.values.numel() - sent.buffers

        encoded = self._encode(codec, sent)
        if encoded is None:
            _, arrived_s = group.wait_all_reduce(header, torch.empty(0), timeout_s)
        else:
            arrived_s = self._wait_exchanged(codec, encoded, header, timeout_s)
        self._check(header)
        if not any(_weights(header)):
            return AllReduceResult(None, header), arrived_s

        buffers = None
        if is_sparse:
            buffer_bytes = 0
            if sent.buffers and self._format.sends_buffers:
                buffers = self._wait_buffers(sent, header, timeout_s)
                buffer_bytes = buffers.sent_bytes
                arrived_s = buffers.arrived_s
            payload_bytes = group.world_size * self._row_bytes(codec)
            ends_cycle = end == self.replica.layout.size
            self._format.count_sparse_round(payload_bytes, buffer_bytes, ends_cycle)

        # The latest mean changes only after the last communication that can fail, so that a failed
        # round leaves it as it was.
        add_update = None if encoded is None else encoded.finish()
        mean = self._all_reduce.latest[sent.begin : end]
        if buffers is not None:
            buffers.write(mean[parameters:])
        has_buffers = not is_sparse or buffers is not None
        return AllReduceResult(mean, header, is_sparse, has_buffers, add_update), arrived_s

    def _encode(self, codec: Codec, sent: AllReduceInput) -> CompressedRound | None:
        """Encodes the values. Returns None for a sparse round of a fragment with only buffers."""
        if codec.name == "sparse":
            # This codec leaves out the model's buffers, because it could make a variance negative.
            parameters = sent.values.numel() - sent.buffers
            sent = replace(sent, values=sent.values[:parameters], buffers=0)
        if not sent.values.numel():
            return None
        capacity = self.replica.store.max_fragment_size
        return self._all_reduce.encode(codec, sent, self._format.owners, capacity)

    def _row_bytes(self, codec: Codec) -> int:
        """Returns the encoded size of one rank's share of the largest fragment."""
        elements = self.replica.store.max_fragment_size
        return elements * codec.block_bytes // (codec.block * self.group.world_size)

    def _split_blocks(self, codec: Codec, blocks: range) -> list[range]:
        """Returns the blocks of each segment."""
        is_pipelined = bool(self.group.links())  # Gloo reports no links
        min_bytes = PIPELINED_SEGMENT_BYTES if is_pipelined else SEQUENTIAL_SEGMENT_BYTES
        count = min(MAX_SEGMENTS, len(blocks), max(1, self._row_bytes(codec) // min_bytes))
        boundaries = [len(blocks) * index // count for index in range(count + 1)]
        return list(itertools.starmap(range, itertools.pairwise(boundaries)))

    def _wait_exchanged(
        self, codec: Codec, encoded: CompressedRound, header: Tensor, timeout_s: float
    ) -> float:
        """Scatters, reduces and gathers the rows of a round. Returns the arrival time."""
        # A CPU reduces one segment while the next travels. A GPU reduces all of them at once,
        # because it is fast, and each result costs kernel launches and a synchronization.
        is_batched = not self.replica.fences.is_on_host

        def reduce(blocks: range) -> None:
            if not is_batched:
                self._abort_on_error(partial(encoded.reduce, _weights(header), blocks))
            elif blocks.start == 0:
                self._abort_on_error(partial(encoded.reduce, _weights(header), encoded.blocks))

        segments = []
        for blocks in self._split_blocks(codec, encoded.blocks):
            outgoing, incoming, gathered = encoded.rows(blocks)
            reduce_segment = partial(reduce, blocks)
            segments.append(Segment(outgoing, incoming, reduce_segment, gathered, is_batched))
        arrived_s = self.group.wait_scatter_gather(header, segments, timeout_s)

        self._abort_on_error(encoded.check_gathered)
        return arrived_s

    def _abort_on_error(self, check: Callable[[], object]) -> None:
        """Calls a function that validates received rows, and ends the generation if it raises."""
        try:
            check()
        except PeerError as error:
            # An elastic run continues, and would not report the error otherwise.
            where = f"rank {self.group.rank}: round {self._run_state.round + 1}"
            logging.getLogger("lasgd").warning(f"{where}: {error}")
            self.group.abort()
            raise

    def _wait_buffers(
        self, sent: AllReduceInput, header: Tensor, timeout_s: float
    ) -> _AveragedBuffers:
        """Averages the blocks of the model's buffers that have changed on any rank, in fp32."""
        end = sent.begin + sent.values.numel()
        # On a GPU, one copy is cheaper than a synchronization for each block.
        both = [sent.values[-sent.buffers :], self._all_reduce.latest[end - sent.buffers : end]]
        if not self.replica.fences.is_on_host:
            both = torch.stack(both).cpu()
        own, latest = both
        block_size = max(MIN_BUFFER_BLOCK, sent.buffers // MAX_BUFFER_BLOCKS)
        own_blocks = own.split(block_size)

        # The ranks first vote on the blocks, so that constant buffers such as masks cost nothing.
        own_votes = []
        for block, latest_block in zip(own_blocks, latest.split(block_size), strict=True):
            has_changed = bool(sent.weight) and not torch.equal(block, latest_block)
            own_votes.append(float(has_changed))
        votes = torch.tensor(own_votes)
        _, arrived_s = self.group.wait_all_reduce(votes, torch.empty(0), timeout_s)
        changed = votes.nonzero().view(-1).tolist()

        changed_blocks = [own_blocks[index] for index in changed]
        total = torch.cat([own[:0], *changed_blocks])  # `cat` rejects an empty list
        total.mul_(sent.weight)
        if changed:
            placeholder = header.new_zeros(len(header), 1)  # `header` has been summed already
            _, arrived_s = self.group.wait_all_reduce(placeholder, total, timeout_s)

        def write(target: Tensor) -> None:
            means = total.div_(math.fsum(_weights(header)))
            means = devices.to_device(means, target.device)
            # An empty tensor splits into one block, so the lengths may differ.
            for index, mean in zip(changed, means.split(block_size), strict=False):
                target[index * block_size : (index + 1) * block_size].copy_(mean)

        return _AveragedBuffers(write, votes.nbytes + total.nbytes, arrived_s)

    def _wait_verified(
        self, sent: AllReduceInput, header: Tensor, timeout_s: float
    ) -> tuple[AllReduceResult, float] | None:
        """Returns the latest mean with newly averaged buffers, if it is equal on all ranks."""
        group = self.group
        own_header = header.clone()
        latest = self._all_reduce.latest[sent.begin : sent.begin + sent.values.numel()]
        digest = torch.frombuffer(bytearray(_crc32(latest).to_bytes(4)), dtype=torch.uint8)
        digests = torch.empty(group.world_size, len(digest), dtype=torch.uint8)
        outgoing = digest.expand_as(digests).contiguous()
        _, arrived_s = group.wait_all_to_all(header, outgoing, digests, timeout_s)
        self._check(header)

        if not any(_weights(header)) or not bool((digests == digest).all()):
            # The caller falls back to an exact average, which sums the header again.
            header.copy_(own_header)
            return None
        if sent.buffers:
            buffers = self._wait_buffers(sent, header, timeout_s)
            buffers.write(latest[-sent.buffers :])
            arrived_s = buffers.arrived_s
        return AllReduceResult(latest, header), arrived_s

    # Changes of the layout or the members

    def follow_replica(self) -> None:
        """Switches to the replica's new latest mean, after a change of its layout or its device.

        With a new layout, a cycle of full-precision rounds makes that mean equal on all ranks.
        """
        super().follow_replica()
        self._all_reduce.free_buffers()
        self._all_reduce.replace_mean(self._latest_mean)

    def set_members(self, members: Sequence[int]) -> None:
        """Reassigns the chunks to `members`, and discards the communication buffers."""
        super().set_members(members)
        self._all_reduce.set_members(members)


def _weights(header: Tensor) -> list[float]:
    """Returns the ranks' weights in the weighted mean, read from the all-reduced status header."""
    return header.numpy()[:, RankStatusField.WEIGHT].tolist()


def _crc32(values: Tensor) -> int:
    """Returns a checksum that detects accidental differences, several times as fast as SHA-256."""
    checksum = 0
    for part in values.split(tile_size(values)):
        checksum = zlib.crc32(part.cpu().numpy().data, checksum)
    return checksum
