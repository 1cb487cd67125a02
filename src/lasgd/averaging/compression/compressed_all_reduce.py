"""The arithmetic of a compressed all-reduce with error feedback. The caller does the communication.

A ring all-reduce of compressed values would compress again at every hop. Instead, each of n ranks
splits its vector into n chunks and sends chunk k to rank k, its owner, which averages the n chunks
in full precision and sends the compressed result to all ranks. That compresses twice for any n, and
the bytes on each link do not grow with n.

Rank j contributes s_j with weight w_j, and W is the sum of the weights. c is the latest mean of
these elements, initially their common initial values. Q is the codec:

    q_j = Q(w_j (s_j - c))          sent by rank j; the owner's own q_j needs no compression
    a   = (1/W) sum_j q_j           computed by the owner of the chunk
    m   = c + Q(g a)                the mean, bit-identical on all ranks

Only what a rank has sent counts as its contribution, c + q_j / w_j. The rest stays in its
parameters and enters its next contribution (Seide et al., "1-Bit Stochastic Gradient Descent",
2014). The owner also subtracts the error of the mean, W (a - Q(g a) / g) / w_j. With g = 1, the
weighted contributions thus sum to W m, and correcting each rank by m minus its contribution
preserves the weighted sum of all replicas up to floating-point rounding. (A recovering rank has
weight 0, so the error of a chunk that it owns is lost.) That correction is Q(g a) - q_j / w_j, so
it follows from the codes, without a further pass over c or m (model/outer_optimizer.py).

The gain g is 1 with a dense codec. With the sparse codec it replaces outer momentum. Only the owner
applies the gain, so the ranks need not agree on it.

With a `decay` d, the sparse codec counts the share d of what it leaves out as sent. That share is
lost, so that old progress does not keep the replicas apart (`RoundFormat.decay`). Parameters
without outer momentum lose nothing, because their changes may be writes of the script.

A rank that would lose the error of the mean or hold it back owns no chunk, and the vector is then
split among the other ranks (`RoundFormat.owners`).

Parameters whose updates are far smaller or larger than those of their neighbours are multiplied by
a power of two before Q, and divided by it afterwards (scales.py).

Only m must be equal on all ranks. `CodedUpdate` computes it with exact products and single
additions, whose results IEEE 754 prescribes. Everything else is computed by one rank only, so
its device may divide, fuse and sum as it likes.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from lasgd.averaging.compression.codecs import Codec, SparseCodec, ceil_div, tile_size
from lasgd.averaging.compression.coded_update import (
    CodedUpdate,
    apply_scales,
    scales_within,
    undo_scales,
)
from lasgd.averaging.interface.requests import AllReduceInput
from lasgd.averaging.tensors.stream_fences import StreamFences
from lasgd.errors import PeerError

MIN_OMITTED_ELEMENTS = 2**15
"""The size of a chunk from which a CPU skips decoding the owner's row of zeros. Decoding that row
would take longer than the extra call of the codec."""


def chunk_blocks(codec: Codec, elements: int, owners: int) -> int:
    """Returns the number of blocks in each chunk when `owners` ranks reduce `elements` values."""
    return ceil_div(elements, owners * codec.block)


class CompressedAllReduce:
    """Holds one rank's latest mean and message buffers for compressed rounds.

    It keeps the flat mean of the whole model and two encoded copies of a fragment. On a GPU, both
    encoded copies also exist on the host.
    """

    def __init__(
        self, rank: int, members: Sequence[int], latest: Tensor, fences: StreamFences | None = None
    ):
        """Takes ownership of `latest`, which must be equal on all ranks.

        If it is on a GPU, all methods must run on the side stream of `fences`.
        """
        self.rank = rank
        self.latest = latest
        """The flat mean against which differences are encoded. Callers may set its values before
        the first round."""
        self.fences = fences or StreamFences()
        self.set_members(members)

    def set_members(self, members: Sequence[int]) -> None:
        """Sets the ranks of the following rounds."""
        self.members = members
        # A failed round may still write into the old buffers.
        self.free_buffers()

    def free_buffers(self) -> None:
        """Frees the buffers until the next compressed round."""
        self._codes = self._host_codes = torch.empty(0, dtype=torch.uint8)

    def encode(
        self, codec: Codec, sent: AllReduceInput, owners: Sequence[bool], capacity: int = 0
    ) -> CompressedRound:
        """Begins a round by compressing `sent.values`, which it overwrites.

        `owners` says for each member whether it reduces a chunk, and must be equal on all ranks.
        The values must not be empty, and the result is valid until the next call. Buffers are
        reserved for fragments of `capacity` elements, because growing them step by step fragments
        the heap.
        """
        values = sent.values
        # There is one row of codes for each chunk that this rank sends, and one for each member
        # from which it receives.
        chunks = sum(owners)
        rows = chunks + len(self.members)
        blocks = chunk_blocks(codec, values.numel(), chunks)
        max_blocks = max(blocks, chunk_blocks(codec, capacity, chunks))
        self._reserve(rows * max_blocks * codec.block_bytes)
        used_bytes = rows * blocks * codec.block_bytes
        codes = self._codes[:used_bytes].view(rows, blocks, -1)
        host_codes = self._host_codes[:used_bytes].view(rows, blocks, -1)
        return CompressedRound(self, codec, sent, owners, codes, host_codes)

    def _reserve(self, n_bytes: int) -> None:
        if self._codes.numel() >= n_bytes:
            return
        self._codes = self._host_codes = self.latest.new_zeros(n_bytes, dtype=torch.uint8)
        if not self.fences.is_on_host:
            self._host_codes = self.fences.host_buffer(n_bytes, torch.uint8).zero_()

    def replace_mean(self, latest: Tensor) -> None:
        """Makes the following rounds encode against `latest`, and update it in place."""
        self.latest = latest


class MessageRows(NamedTuple):
    """The bytes that travel for some blocks of every chunk, on the host, as one row per member."""

    outgoing: list[Tensor]
    incoming: list[Tensor]
    gathered: list[Tensor]


class CompressedRound:
    """One rank's part in a compressed round.

    The caller moves the `rows`, at once or for one range of blocks after the other:

    1. An all-to-all sends `outgoing` and fills `incoming`.
    2. `reduce` computes this rank's row of `gathered`, which is its chunk of the mean's update.
    3. An all-gather fills the other rows of `gathered`.

    Then `check_gathered` validates the whole update, and `finish` applies it. On a GPU, the
    constructor and each `reduce` synchronize once.

    Members are numbered by their position in `CompressedAllReduce.members`.
    """

    def __init__(
        self,
        all_reduce: CompressedAllReduce,
        codec: Codec,
        sent: AllReduceInput,
        owners: Sequence[bool],
        codes: Tensor,
        host_codes: Tensor,
    ):
        """Encodes the outgoing rows.

        `codes` has the shape (chunks + members, blocks per chunk, bytes per block). `host_codes`
        is the same memory, unless `codes` is on a GPU.
        """
        self.blocks = range(codes.shape[1])
        """The numbers of the blocks in each chunk."""
        self._all_reduce = all_reduce
        self._fences = all_reduce.fences
        self._codec = codec
        self._sent = sent
        self._values = sent.values
        self._latest = all_reduce.latest[sent.begin : sent.begin + sent.values.numel()]
        self._position = all_reduce.members.index(all_reduce.rank)

        # The index of each member's chunk, or None if it owns none.
        indices = itertools.count()
        self._chunks = [next(indices) if is_owner else None for is_owner in owners]

        chunks = sum(owners)
        self._encoded = codes[:chunks]
        self._received = codes[chunks:]
        self._host_encoded = host_codes[:chunks]
        self._host_received = host_codes[chunks:]
        # The incoming rows are no longer needed after `reduce`, so the gathered ones reuse their
        # memory.
        self._update = self._received[:chunks].view(1, -1, codec.block_bytes)
        self.gathered = self._host_received[:chunks].view(1, -1, codec.block_bytes)
        """The gathered rows as one tensor on the host."""

        self._encode_other_chunks()
        self._wait_on_host(self._encoded, self._host_encoded)

    def rows(self, blocks: range) -> MessageRows:
        """Returns the rows of a range of `blocks`. Disjoint ranges share no memory."""
        rows = MessageRows([], [], [])
        own_part = self._part(self._position, blocks)
        for member, chunk in enumerate(self._chunks):
            # The part of a member without a chunk is empty, so any row serves for it.
            row = chunk or 0
            part = self._part(member, blocks)
            rows.outgoing.append(self._host_encoded[row, part].view(-1))
            rows.incoming.append(self._host_received[member, own_part].view(-1))
            rows.gathered.append(self._host_received[row, part].view(-1))
        return rows

    def _encode_other_chunks(self) -> None:
        """Encodes all chunks except this rank's own, which it adds to the sum in full precision."""
        block = self._codec.block
        rows = self._encoded.flatten(0, 1)
        rows[self._values.numel() // block :].zero_()  # instead of stale padding

        own_chunk = self._chunks[self._position]
        all_blocks = range(len(rows))
        parts = [all_blocks]
        if own_chunk is not None:
            begin = own_chunk * len(self.blocks)
            parts = [all_blocks[:begin], all_blocks[begin + len(self.blocks) :]]
        for tile in itertools.chain.from_iterable(map(self._split, parts)):
            values = self._subtract_mean(tile)
            self._encode(values, rows[tile.start : tile.stop], tile.start * block)

    def _split(self, blocks: range) -> list[range]:
        """Cuts the fragment's `blocks` into tiles, which stay in a CPU's cache while in use."""
        block = self._codec.block
        used = range(blocks.start, min(blocks.stop, ceil_div(self._values.numel(), block)))
        length = max(1, tile_size(self._values) // block)
        return [used[first : first + length] for first in range(0, len(used), length)]

    def _subtract_mean(self, blocks: range) -> Tensor:
        """Turns the values in the fragment's `blocks` into w_j (s_j - c), and returns them."""
        sent = self._sent
        part = slice(blocks.start * self._codec.block, blocks.stop * self._codec.block)
        values = self._values[part]
        if sent.weight:  # otherwise they are zero already
            values.sub_(self._latest[part])
            if sent.weight != 1.0:
                values.mul_(sent.weight)
            apply_scales(values, scales_within(sent.scales, part.start, values.numel()))
        return values

    def _encode(self, values: Tensor, rows: Tensor, offset: int) -> None:
        """Encodes the `values` at `offset`, and overwrites them with what counts as sent."""
        codec = self._codec
        if not isinstance(codec, SparseCodec) or not self._sent.decay:
            codec.encode(values, rows)
            return
        codec.encode(values, rows, self._sent.decay)
        unamplified = [run for run, gain in self._runs(values, offset) if gain == 1]
        if unamplified:
            decoded = torch.zeros_like(values)
            codec.add_decoded(rows.unsqueeze(0), decoded)
            for run in unamplified:
                values[run].copy_(decoded[run])

    def reduce(self, weights: Sequence[float], blocks: range) -> None:
        """Averages the incoming rows of `blocks`, and encodes the update of the mean.

        This rank's chunk of the values serves as the accumulator, and holds its effective
        contribution afterwards. Raises PeerError if a row is invalid.
        """
        own_chunk = self._chunks[self._position]
        if own_chunk is None:
            return
        part = slice(blocks.start, blocks.stop)
        total = self._chunk(self._position, blocks)
        # A round without any weight has only zeros, which must not be divided by zero.
        weight = sum(weights) or 1.0

        host_received = self._host_received[:, part]
        # This rank's own contribution is in the accumulator. Zero bytes decode to zeros.
        host_received[self._position] = 0
        if self._codec.find_defect(host_received, total.numel()):
            self._raise_defect([(row, total.numel()) for row in host_received])
        received = self._to_device(host_received, self._received[:, part])
        first = own_chunk * len(self.blocks) + blocks.start
        for tile in self._split(range(first, first + len(blocks))):
            self._reduce_tile(tile, received[:, tile.start - first : tile.stop - first], weight)
        host_received[own_chunk].copy_(self._encoded[own_chunk, part], non_blocking=True)
        if not self._fences.is_on_host:
            self._fences.wait_side_stream()

    def _reduce_tile(self, blocks: range, received: Tensor, weight: float) -> None:
        total = self._subtract_mean(blocks)
        self._add_received(received, total, 1.0)
        total.div_(weight)

        # This leaves Q(g a) / g in `total`.
        offset = blocks.start * self._codec.block
        gains = self._gains(total, offset)
        for run, gain in gains:
            run.mul_(gain)
        self._encode(total, self._encoded.flatten(0, 1)[blocks.start : blocks.stop], offset)
        for run, gain in gains:
            run.div_(gain)

        # The owner's effective contribution is what remains of the compressed sum without those of
        # the other ranks. Decoding the incoming rows a second time saves a buffer.
        total.mul_(weight)
        self._add_received(received, total, -1.0)

    def _add_received(self, received: Tensor, total: Tensor, factor: float) -> None:
        """Adds the other members' rows to `total`, each multiplied by `factor`."""
        parts = [received]
        # Omitting this rank's row of zeros takes a second call, which is too costly on a GPU.
        if total.is_cpu and total.numel() >= MIN_OMITTED_ELEMENTS:
            parts = [received[: self._position], received[self._position + 1 :]]
        for rows in filter(len, parts):
            self._codec.add_decoded(rows, total, [factor] * len(rows))

    def check_gathered(self) -> None:
        """Raises PeerError if a gathered row is invalid."""
        if not self._codec.find_defect(self.gathered, self._values.numel()):
            return
        rows = []
        for member, chunk in enumerate(self._chunks):
            elements = self._chunk(member, self.blocks).numel()
            rows.append((self._host_received[chunk or 0], elements))
        self._raise_defect(rows)

    def finish(self) -> CodedUpdate:
        """Adds the gathered update to the latest mean, and returns it until the next round.

        Afterwards, the input's `values` hold what this rank has effectively sent: q_j / w_j for the
        parameters, and c + q_j / w_j for the model's buffers.
        """
        sent = self._sent
        if sent.weight:
            if sent.weight != 1.0:
                self._values.div_(sent.weight)
            undo_scales(self._values, sent.scales)
            if sent.buffers:
                self._values[-sent.buffers :].add_(self._latest[-sent.buffers :])
        self._to_device(self.gathered, self._update)
        add_update = CodedUpdate(self._codec, self._update, sent.scales)
        add_update(self._latest)
        return add_update

    def _wait_on_host(self, codes: Tensor, host_codes: Tensor) -> None:
        if not self._fences.is_on_host:
            host_codes.copy_(codes, non_blocking=True)
            self._fences.wait_side_stream()

    def _to_device(self, host_codes: Tensor, codes: Tensor) -> Tensor:
        """Copies without waiting. Each later write to `host_codes` follows a wait for the GPU."""
        if self._fences.is_on_host:
            return host_codes
        return codes.copy_(host_codes, non_blocking=True)

    def _raise_defect(self, rows: Sequence[tuple[Tensor, int]]) -> None:
        """Raises a PeerError that names the sender of the first invalid row.

        `rows` has the codes and the element count of every member.
        """
        for rank, (codes, elements) in zip(self._all_reduce.members, rows, strict=True):
            if defect := self._codec.find_defect(codes.unsqueeze(0), elements):
                raise PeerError(
                    f"rank {rank} has sent {defect} in the {self._codec.name} format, so the round "
                    "was discarded. Check that all ranks run the same version, and test that "
                    "machine's memory"
                )

    def _gains(self, chunk: Tensor, offset: int) -> list[tuple[Tensor, float]]:
        """Returns views of the `chunk` at `offset` of the fragment, each with its gain."""
        if self._codec.name != "sparse":
            return []
        return [(chunk[run], gain) for run, gain in self._runs(chunk, offset) if gain != 1]

    def _runs(self, chunk: Tensor, offset: int) -> Iterator[tuple[slice, float]]:
        """Yields the ranges of the `chunk` at `offset`, each with its gain."""
        begin = 0
        for end, gain in self._sent.gains:
            if begin < offset + len(chunk) and offset < end:
                yield slice(max(0, begin - offset), end - offset), gain
            begin = end

    def _chunk(self, owner: int, blocks: range) -> Tensor:
        """Returns the values in `blocks` of the member `owner`'s chunk; empty without a chunk."""
        index = self._chunks[owner]
        if index is None:
            return self._values[:0]
        first = index * len(self.blocks) + blocks.start
        return self._values[first * self._codec.block : (first + len(blocks)) * self._codec.block]

    def _part(self, owner: int, blocks: range) -> slice:
        """Returns the `blocks` as a slice, which is empty if the member `owner` has no chunk."""
        if self._chunks[owner] is None:
            return slice(0)
        return slice(blocks.start, blocks.stop)
