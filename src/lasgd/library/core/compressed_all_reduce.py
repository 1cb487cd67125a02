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

import itertools
from collections.abc import Sequence

import torch
from torch import Tensor

from lasgd.library.common.errors import PeerError
from lasgd.library.core.algorithm_requests import AllReduceInput
from lasgd.library.core.codecs import Codec
from lasgd.library.core.upload_shares import RoundShares


def chunk_blocks(codec: Codec, elements: int, owners: int) -> int:
    """Returns the number of the codec's blocks in each chunk when `owners` ranks reduce `elements` values."""
    return -(-elements // (owners * codec.block))


def scales_within(
    scales: Sequence[tuple[int, int, float]], begin: int, elements: int
) -> list[tuple[slice, float]]:
    """Returns those `AllReduceInput.scales` that overlap with a range, as slices of that range with their factors."""
    return [
        (slice(max(0, first - begin), last - begin), factor)
        for first, last, factor in scales
        if first < begin + elements and begin < last
    ]


def add_update(
    codec: Codec, codes: Tensor, mean: Tensor, scales: Sequence[tuple[slice, float]]
) -> None:
    """Adds the encoded update `codes` (1, blocks, bytes per block) to `mean` in place, and undoes its `scales`."""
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
        """Sets the ranks of the following rounds, and frees the buffers, into which a failed round may still write."""
        self.members = members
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
        """Begins a round: compresses `sent.values`, overwriting them, in up to this many independent `segments`.

        Buffers are reserved for fragments of `capacity` elements, because growing them step by step
        fragments the heap. The segments are valid until the next call.
        """
        values = sent.values
        owners = shares.periods.count(0)
        if not values.numel():
            return []
        if sent.weight:
            values.sub_(self.latest[sent.begin : sent.begin + values.numel()])
            if sent.weight != 1.0:
                values.mul_(sent.weight)
            for begin, end, factor in sent.scales:
                values[begin:end].mul_(factor)
        blocks = chunk_blocks(codec, values.numel(), owners * segments)
        max_blocks = max(blocks, chunk_blocks(codec, capacity, owners * segments))
        rows = owners + len(self.members)
        if self.codes.numel() < (n_bytes := segments * rows * max_blocks * codec.block_bytes):
            self.codes = self.latest.new_zeros(n_bytes, dtype=torch.uint8)
        codes = self.codes[: segments * rows * blocks * codec.block_bytes].view(
            segments, rows, blocks, -1
        )
        offsets = range(0, values.numel(), owners * blocks * codec.block)
        return [
            CompressedSegment(self, codec, sent, shares, offset, each)
            for offset, each in zip(offsets, codes, strict=False)
        ]

    def store_mean(self, mean: Tensor, begin: int) -> Tensor:
        """Stores the `mean` of an uncompressed round at offset `begin` of the latest mean and returns that view."""
        return self.latest[begin : begin + mean.numel()].copy_(mean)


class CompressedSegment:
    """A range of one round's values.

    The caller moves its rows of bytes, of which there is one for each member:

    outgoing -> all-to-all -> incoming -> `reduce` -> all-gather -> gathered -> `check_gathered`,
    `finish`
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
        periods = shares.periods
        self._blocks = codes.shape[1]
        self._offset = offset
        self._position = all_reduce.members.index(all_reduce.rank)
        owners = periods.count(0)
        # by member
        self._chunks = [
            None if period else periods[:k].count(0) for k, period in enumerate(periods)
        ]
        self._values = sent.values[offset : offset + owners * self._blocks * codec.block]
        self._own_codes = codes[:owners]
        self._received = codes[owners:]
        if periods[self._position] > 1:
            self._values[max(0, shares.parameters - offset) :].zero_()
            for k in range(len(periods)):
                chunk = self._chunk(self._values, k)
                part = self._part(self._position, k)
                chunk[: part.start * codec.block] = 0.0
                chunk[part.stop * codec.block :] = 0.0
        rows = self._own_codes.flatten(0, 1)
        index = self._chunks[self._position]
        rows[self._values.numel() // codec.block :].zero_()  # instead of stale padding
        for first, last in [(0, owners)] if index is None else [(0, index), (index + 1, owners)]:
            blocks = slice(first * self._blocks, last * self._blocks)
            codec.encode(
                self._values[blocks.start * codec.block : blocks.stop * codec.block], rows[blocks]
            )
        members = range(len(periods))
        self.outgoing = [
            self._own_codes[self._chunks[k] or 0, self._part(self._position, k)].view(-1)
            for k in members
        ]
        self.incoming = [self._received[j, self._part(j, self._position)].view(-1) for j in members]
        self.gathered = [
            self._received[self._chunks[k] or 0, self._part(k, k)].view(-1) for k in members
        ]
        # the gathered rows as one tensor
        self._update = self._received[:owners].view(1, -1, codec.block_bytes)

    def reduce(self, weights: Sequence[float]) -> Tensor:
        """Averages the incoming rows and returns the encoded mean.

        Raises PeerError if a row is invalid.

        This rank's chunk of the values serves as the accumulator, and holds its effective
        contribution afterwards.
        """
        if (index := self._chunks[self._position]) is None:
            return self.incoming[self._position]  # which is empty
        periods = self._shares.periods
        total = self._chunk(self._values, self._position)
        weight = (
            sum(w for w, period in zip(weights, periods, strict=True) if period <= 1)
            or sum(weights)
            or 1.0
        )
        factors = [weight / (sum(weights) or 1.0) if period > 1 else 1.0 for period in periods]
        self._received[self._position].zero_()  # its own contribution is already in `total`
        for j in (j for j, period in enumerate(periods) if period > 1):
            part = self._part(j, self._position)
            self._received[j, : part.start] = 0
            self._received[j, part.stop :] = 0
        if self._codec.find_defect(self._received, total.numel()):
            self._raise_defect([(row, total.numel()) for row in self._received])
        self._codec.add_decoded(self._received, total, factors)
        total.div_(weight)
        gains = self._gains(total, self._offset + index * self._blocks * self._codec.block)
        for run, gain in gains:
            run.mul_(gain)
        self._codec.encode(total, self._own_codes[index])
        for run, gain in gains:
            run.div_(gain)
        # Decoding the incoming rows a second time saves a buffer.
        self._codec.add_decoded(self._received, total.mul_(weight), [-factor for factor in factors])
        return self._own_codes[index].view(-1)

    def check_gathered(self) -> None:
        """Raises PeerError if a gathered row is invalid."""
        if self._codec.find_defect(self._update, self._values.numel()):
            chunks = enumerate(self._chunks)
            self._raise_defect(
                [(self._received[i or 0], self._chunk(self._values, k).numel()) for k, i in chunks]
            )

    def finish(self) -> None:
        """Adds the gathered update to the latest mean.

        Leaves what this rank has effectively sent in its values.
        """
        values = self._values
        weight = self._sent.weight
        begin = self._sent.begin + self._offset
        latest = self._all_reduce.latest[begin : begin + values.numel()]
        scales = scales_within(self._sent.scales, self._offset, values.numel())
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
        runs = (
            itertools.pairwise([(0, 0.0), *self._sent.momenta])
            if self._codec.name == "sparse"
            else ()
        )
        return [
            (chunk[max(0, a - offset) : max(0, b - offset)], 1 / (1 - beta))
            for (a, _), (b, beta) in runs
        ]

    def _chunk(self, values: Tensor, owner: int) -> Tensor:
        index = self._chunks[owner]
        size = self._blocks * self._codec.block
        return values[:0] if index is None else values[index * size : (index + 1) * size]

    def _part(self, source: int, owner: int) -> slice:
        """Returns which blocks of the chunk of `owner` the member `source` sends."""
        blocks = 0 if self._chunks[owner] is None else self._blocks
        period = max(1, self._shares.periods[source])
        turn = self._shares.turn % period
        return slice(blocks * turn // period, blocks * (turn + 1) // period)
