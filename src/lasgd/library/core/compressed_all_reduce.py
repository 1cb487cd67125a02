"""The arithmetic of a compressed all-reduce with error feedback. The caller does the communication.

A ring all-reduce of compressed values would compress again at every hop. Instead, each of n ranks
splits its vector into n chunks and sends chunk k to rank k, its owner, which averages them in full
precision and sends the compressed result to all ranks. That compresses twice for any n, and the
bytes on each link do not grow with n.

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
weight 0, so the error of a chunk that it owns is lost.)

The gain g is 1 with a dense codec. With the sparse one it is 1 / (1 - beta), and replaces outer
momentum beta, which amplifies every update of the mean as much in the course of later rounds. Error
feedback already spreads an update over several rounds. Only the owner applies the gain, so the
ranks need not agree on it.

A rank with a thin uplink owns no chunk, and its q_j is zero outside the part that it sends. The
rest stays on the rank like a compression error, and grows until its turn. Counting such a rank as
standing still would slow down the mean and cancel outer momentum. So the other ranks, whose weights
sum to V, are averaged among themselves:

    a   = (1/V) sum_others q_j + (1/W) sum_thin q_j

Each local step of a thin rank thus enters the mean once, with its usual weight. It must not apply
outer momentum.

Parameters whose updates are far smaller or larger than those of their neighbours are multiplied by
a power of two before Q, and divided by it afterwards (update_scales.py).
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from lasgd.library.common.errors import PeerError
from lasgd.library.core.algorithm_requests import AllReduceInput
from lasgd.library.core.codec_implementations import ceil_div
from lasgd.library.core.codecs import Codec
from lasgd.library.core.upload_shares import RoundShares


def chunk_blocks(codec: Codec, elements: int, owners: int) -> int:
    """Returns the number of blocks in each chunk when `owners` ranks reduce `elements` values."""
    return ceil_div(elements, owners * codec.block)


def scales_within(
    scales: Sequence[tuple[int, int, float]], begin: int, elements: int
) -> list[tuple[slice, float]]:
    """Returns the `AllReduceInput.scales` within a range, as its slices and their factors."""
    return [
        (slice(max(0, first - begin), last - begin), factor)
        for first, last, factor in scales
        if first < begin + elements and begin < last
    ]


def add_update(
    codec: Codec, codes: Tensor, mean: Tensor, scales: Sequence[tuple[slice, float]]
) -> None:
    """Adds an encoded update to `mean` in place, and undoes its `scales`.

    `codes` has the shape (1, blocks, bytes per block).
    """
    if not scales:
        codec.add_decoded(codes, mean)
        return
    # Other threads read the mean, so it cannot be rescaled in place. Only a negative zero leaves
    # the bits of every number unchanged, which makes the result independent of how a round is split
    # into segments.
    update = torch.full_like(mean, -0.0)
    codec.add_decoded(codes, update)
    for part, factor in scales:
        update[part].div_(factor)
    mean.add_(update)


class CompressedAllReduce:
    """One rank's latest mean and buffers.

    Memory: D elements and two encoded copies of a fragment.
    """

    def __init__(self, rank: int, members: Sequence[int], latest: Tensor):
        """Takes ownership of `latest`, which must be equal on all ranks.

        Buffers are allocated on its device.
        """
        self.rank = rank
        self.latest = latest
        """The flat mean against which differences are encoded. Callers may set its values before
        the first round."""
        self.set_members(members)

    def set_members(self, members: Sequence[int]) -> None:
        """Sets the ranks of the following rounds."""
        self.members = members
        # A failed round may still write into the old buffers.
        self.free_buffers()

    def free_buffers(self) -> None:
        """Frees the buffers until the next compressed round."""
        self.codes = self.latest.new_empty(0)

    def encode(
        self,
        codec: Codec,
        sent: AllReduceInput,
        shares: RoundShares,
        segments: int = 1,
        capacity: int = 0,
    ) -> list[CompressedSegment]:
        """Begins a round by compressing `sent.values`, which it overwrites.

        It returns up to `segments` independent segments, which are valid until the next call.
        Buffers are reserved for fragments of `capacity` elements, because growing them step by step
        fragments the heap.
        """
        values = sent.values
        owners = shares.periods.count(0)
        if not values.numel():
            return []

        # The values become w_j (s_j - c). At weight 0 they are zero already.
        if sent.weight:
            values.sub_(self.latest[sent.begin : sent.begin + values.numel()])
            if sent.weight != 1.0:
                values.mul_(sent.weight)
            for begin, end, factor in sent.scales:
                values[begin:end].mul_(factor)

        # A segment has one row of codes for each chunk that it sends, and one for each member from
        # which it receives.
        rows = owners + len(self.members)
        blocks = chunk_blocks(codec, values.numel(), owners * segments)
        max_blocks = max(blocks, chunk_blocks(codec, capacity, owners * segments))
        reserved_bytes = segments * rows * max_blocks * codec.block_bytes
        if self.codes.numel() < reserved_bytes:
            self.codes = self.latest.new_zeros(reserved_bytes, dtype=torch.uint8)
        used_bytes = segments * rows * blocks * codec.block_bytes
        codes = self.codes[:used_bytes].view(segments, rows, blocks, -1)

        # Rounding up to whole blocks may leave the last segments without values.
        offsets = range(0, values.numel(), owners * blocks * codec.block)
        return [
            CompressedSegment(self, codec, sent, shares, offset, segment_codes)
            for offset, segment_codes in zip(offsets, codes, strict=False)
        ]

    def replace_mean(self, latest: Tensor) -> None:
        """Makes the following rounds encode against `latest`, and update it in place."""
        self.latest = latest

    def store_mean(self, mean: Tensor, begin: int) -> Tensor:
        """Stores an uncompressed `mean` at offset `begin` of the latest mean; returns that view."""
        return self.latest[begin : begin + mean.numel()].copy_(mean)


class CompressedSegment:
    """A range of one round's values, which is reduced independently of the others.

    The caller moves its rows of bytes, of which there is one for each member:

    1. An all-to-all sends `outgoing` and fills `incoming`.
    2. `reduce` returns this rank's chunk of the mean's update.
    3. An all-gather sends that and fills `gathered`.
    4. `check_gathered` validates the update, and `finish` applies it.

    Members are numbered by their position in `CompressedAllReduce.members`.
    """

    def __init__(
        self,
        all_reduce: CompressedAllReduce,
        codec: Codec,
        sent: AllReduceInput,
        shares: RoundShares,
        offset: int,
        codes: Tensor,
    ):
        """`codes` has the shape (owners + members, blocks per chunk, bytes per block)."""
        self._all_reduce = all_reduce
        self._codec = codec
        self._sent = sent
        self._shares = shares
        self._blocks = codes.shape[1]
        self._offset = offset
        self._position = all_reduce.members.index(all_reduce.rank)

        # The index of each member's chunk, or None if it owns none.
        self._chunks: list[int | None] = []
        owners = 0
        for period in shares.periods:
            if period:
                self._chunks.append(None)
            else:
                self._chunks.append(owners)
                owners += 1

        self._values = sent.values[offset : offset + owners * self._blocks * codec.block]
        self._own_codes = codes[:owners]
        self._received = codes[owners:]
        if shares.periods[self._position] > 1:
            self._zero_unsent_parts()
        self._encode_other_chunks()

        self.outgoing: list[Tensor] = []
        self.incoming: list[Tensor] = []
        self.gathered: list[Tensor] = []
        own = self._position
        for member, chunk in enumerate(self._chunks):
            # The parts of a member without a chunk are empty, so any row serves for it.
            row = chunk or 0
            self.outgoing.append(self._own_codes[row, self._part(own, member)].view(-1))
            self.incoming.append(self._received[member, self._part(member, own)].view(-1))
            # The incoming rows are no longer needed after `reduce`, so these reuse their memory.
            self.gathered.append(self._received[row, self._part(member, member)].view(-1))
        # The gathered rows as one tensor.
        self._update = self._received[:owners].view(1, -1, codec.block_bytes)

    def _zero_unsent_parts(self) -> None:
        """Zeroes the values that a thin rank leaves out of this round, including all buffers."""
        self._values[max(0, self._shares.parameters - self._offset) :].zero_()
        for owner in range(len(self._chunks)):
            chunk = self._chunk(self._values, owner)
            part = self._part(self._position, owner)
            chunk[: part.start * self._codec.block] = 0.0
            chunk[part.stop * self._codec.block :] = 0.0

    def _encode_other_chunks(self) -> None:
        """Encodes all chunks except this rank's own, which it adds to the sum in full precision."""
        block = self._codec.block
        rows = self._own_codes.flatten(0, 1)
        rows[self._values.numel() // block :].zero_()  # instead of stale padding

        owners = len(self._own_codes)
        own_chunk = self._chunks[self._position]
        chunk_ranges = [(0, owners)]
        if own_chunk is not None:
            chunk_ranges = [(0, own_chunk), (own_chunk + 1, owners)]
        for first, last in chunk_ranges:
            begin = first * self._blocks
            end = last * self._blocks
            self._codec.encode(self._values[begin * block : end * block], rows[begin:end])

    def reduce(self, weights: Sequence[float]) -> Tensor:
        """Averages the incoming rows, and returns the encoded update of the mean.

        This rank's chunk of the values serves as the accumulator, and holds its effective
        contribution afterwards. Raises PeerError if a row is invalid.
        """
        own_chunk = self._chunks[self._position]
        if own_chunk is None:
            return self.incoming[self._position]  # which is empty
        total = self._chunk(self._values, self._position)
        weight, factors = self._reduction_weights(weights)

        self._zero_unreceived_parts()
        if self._codec.find_defect(self._received, total.numel()):
            self._raise_defect([(row, total.numel()) for row in self._received])
        self._codec.add_decoded(self._received, total, factors)
        total.div_(weight)

        # This leaves Q(g a) / g in `total`.
        gains = self._gains(total, self._offset + own_chunk * self._blocks * self._codec.block)
        for run, gain in gains:
            run.mul_(gain)
        self._codec.encode(total, self._own_codes[own_chunk])
        for run, gain in gains:
            run.div_(gain)

        # The owner's effective contribution is what remains of the compressed sum without those of
        # the others. Decoding the incoming rows a second time saves a buffer.
        total.mul_(weight)
        self._codec.add_decoded(self._received, total, [-factor for factor in factors])
        return self._own_codes[own_chunk].view(-1)

    def _reduction_weights(self, weights: Sequence[float]) -> tuple[float, list[float]]:
        """Returns the divisor V of the sum, and the factor of each member's row in it."""
        periods = self._shares.periods
        # A round without any weight has only zeros, which must not be divided by zero.
        total_weight = sum(weights) or 1.0
        divisor = sum(w for w, period in zip(weights, periods, strict=True) if period <= 1)
        if not divisor:
            divisor = total_weight
        factors = [1.0] * len(periods)
        for member, period in enumerate(periods):
            if period > 1:
                factors[member] = divisor / total_weight  # 1 / W after the division
        return divisor, factors

    def _zero_unreceived_parts(self) -> None:
        """Clears the stale bytes where no member has sent any. Zero bytes decode to zeros."""
        self._received[self._position].zero_()  # its own contribution is in the accumulator
        for member, period in enumerate(self._shares.periods):
            if period > 1:
                part = self._part(member, self._position)
                self._received[member, : part.start] = 0
                self._received[member, part.stop :] = 0

    def check_gathered(self) -> None:
        """Raises PeerError if a gathered row is invalid."""
        if not self._codec.find_defect(self._update, self._values.numel()):
            return
        rows = []
        for member, chunk in enumerate(self._chunks):
            elements = self._chunk(self._values, member).numel()
            rows.append((self._received[chunk or 0], elements))
        self._raise_defect(rows)

    def finish(self) -> None:
        """Adds the gathered update to the latest mean.

        Leaves what this rank has effectively sent in its values.
        """
        values = self._values
        weight = self._sent.weight
        begin = self._sent.begin + self._offset
        latest = self._all_reduce.latest[begin : begin + values.numel()]
        scales = scales_within(self._sent.scales, self._offset, values.numel())
        # The values become c + q_j / w_j, so this must precede the update of the latest mean c.
        if weight:
            if weight != 1.0:
                values.div_(weight)
            for part, factor in scales:
                values[part].div_(factor)
            values.add_(latest)
        add_update(self._codec, self._update, latest, scales)

    def _raise_defect(self, rows: Sequence[tuple[Tensor, int]]) -> None:
        """Names the sender of the first invalid row.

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
        gains = []
        begin = 0
        for end, beta in self._sent.momenta:
            run = chunk[max(0, begin - offset) : max(0, end - offset)]
            gains.append((run, 1 / (1 - beta)))
            begin = end
        return gains

    def _chunk(self, values: Tensor, owner: int) -> Tensor:
        """Returns the view of `values` that the member `owner` reduces, which may be empty."""
        index = self._chunks[owner]
        if index is None:
            return values[:0]
        size = self._blocks * self._codec.block
        return values[index * size : (index + 1) * size]

    def _part(self, source: int, owner: int) -> slice:
        """Returns which blocks of the chunk of `owner` the member `source` sends."""
        if self._chunks[owner] is None:
            return slice(0, 0)
        period = max(1, self._shares.periods[source])
        turn = self._shares.turn % period
        return slice(self._blocks * turn // period, self._blocks * (turn + 1) // period)
