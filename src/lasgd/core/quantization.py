"""Wire formats and the quantized all-reduce with error feedback.

    fp32   unquantized values (float64 for a float64 model), summed by an ordinary all-reduce
    bf16   differences from the latest mean, 2 bytes each
    int8   differences from the latest mean, 1 byte each, with a float32 absmax scale per BLOCK elements

A ring all-reduce of quantized values would round at every hop. Instead, each of n ranks splits its vector into n chunks
and sends chunk k to rank k, which averages them in full precision and sends the result to all ranks. That rounds twice
for any n, and moves as many elements over each link as a ring all-reduce.

Quantization error is not lost. Only what a rank actually sent counts as its contribution, so the error stays on the
rank and enters its next contribution. Source: Seide et al. (2014), "1-Bit Stochastic Gradient Descent".
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import torch
from torch import Tensor

from lasgd.core.communication_tuning import AUTO_WIRE
from lasgd.core.upload_shares import RoundShares
from lasgd.errors import unknown_name_error

BLOCK = 256
"""The number of elements that share one int8 quantization scale."""


class Codec(Protocol):
    """Quantizes tensors to bytes for transmission, and dequantizes them."""

    name: str

    def n_bytes(self, elements: int) -> int:
        """Returns the encoded size in bytes of `elements` values, which must be a multiple of BLOCK."""
        ...

    def encode(self, values: Tensor, codes: Tensor) -> None:
        """Quantizes the flat `values` into `codes` (uint8), and overwrites `values` with the dequantized result."""
        ...

    def decode(self, codes: Tensor, out: Tensor) -> None:
        """Dequantizes the first `out.numel()` elements of `codes` into `out`, bit-identically on every machine."""
        ...


class _BFloat16(Codec):
    """Encodes each element as bfloat16, in two bytes."""

    name = "bf16"

    def n_bytes(self, elements: int) -> int:
        return 2 * elements

    def encode(self, values: Tensor, codes: Tensor) -> None:
        rounded = codes.view(torch.bfloat16)[: values.numel()].copy_(values)
        values.copy_(rounded)

    def decode(self, codes: Tensor, out: Tensor) -> None:
        out.copy_(codes.view(torch.bfloat16)[: out.numel()])


class _Int8(Codec):
    """Encodes each element as int8, with one float32 absmax scale per block."""

    name = "int8"

    def n_bytes(self, elements: int) -> int:
        return elements + 4 * (elements // BLOCK)

    def encode(self, values: Tensor, codes: Tensor) -> None:
        scales, integers = self._split(codes)
        begin = 0
        for blocks in _blocks(values):
            block_scales = scales[begin // BLOCK : begin // BLOCK + len(blocks)]
            lowest, highest = torch.aminmax(blocks, dim=1)
            block_scales.copy_(torch.maximum(highest, -lowest).div_(127.0))
            divisors = torch.where(block_scales > 0, block_scales, 1.0).to(blocks.dtype).unsqueeze(1)
            # If a scale is denormal, a quotient may be rounded beyond the range.
            blocks.div_(divisors).round_().clamp_(-127.0, 127.0)
            integers[begin : begin + blocks.numel()].copy_(blocks.view(-1))
            blocks.mul_(divisors)
            begin += blocks.numel()

    def decode(self, codes: Tensor, out: Tensor) -> None:
        scales, integers = self._split(codes)
        out.copy_(integers[: out.numel()])
        begin = 0
        for blocks in _blocks(out):
            blocks.mul_(scales[begin // BLOCK : begin // BLOCK + len(blocks)].to(out.dtype).unsqueeze(1))
            begin += blocks.numel()

    @staticmethod
    def _split(codes: Tensor) -> tuple[Tensor, Tensor]:
        scale_bytes = codes.numel() // (BLOCK + 4) * 4
        return codes[:scale_bytes].view(torch.float32), codes[scale_bytes:].view(torch.int8)


def _blocks(values: Tensor) -> list[Tensor]:
    """Returns 2-D views of the flat `values`: one of all full quantization blocks and one of the shorter last block."""
    end = values.numel() // BLOCK * BLOCK
    views = [values[:end].view(-1, BLOCK), values[end:].view(1, -1)]
    return [view for view in views if view.numel()]


def chunk_bytes(codec: Codec, elements: int, members: int) -> int:
    """Returns the encoded size in bytes of one rank's chunk when `members` ranks average `elements` values."""
    return codec.n_bytes(_chunk_size(elements, members))


def _chunk_size(elements: int, members: int) -> int:
    return -(-elements // (members * BLOCK)) * BLOCK


_CODECS = {codec.name: codec for codec in (_BFloat16, _Int8)}

NAMES = ("auto", "fp32", *_CODECS)
"""The valid values of the `wire` option."""


def find_codec(name: str) -> Codec | None:
    """Returns the codec of a wire format: None for "fp32", and for "auto" the codec that a run may switch to.

    Raises ConfigurationError for an unknown name.
    """
    if name not in NAMES:
        raise unknown_name_error("wire format", name, NAMES)
    return None if name == "fp32" else _CODECS[AUTO_WIRE if name == "auto" else name]()


class QuantizedAllReduce:
    """One rank's arithmetic in a quantized all-reduce with error feedback. The caller does the communication.

        encode_chunks   returns the encoded chunks for an all-to-all, (n, bytes) uint8, row k for rank k
        reduce          averages the received chunks and returns the encoded result for an all-gather
        finish          decodes the gathered chunks and returns the mean

    Rank j contributes s_j with weight w_j, and W is the sum of the weights. c is the latest mean of these elements,
    initially their common initial values. Q quantizes:

        q_j = Q(w_j (s_j - c))          sent by rank j
        a   = (1/W) sum_j q_j           computed by the rank that owns the chunk
        m   = c + Q(a)                  the mean, bit-identical on all ranks

    Rank j's effective contribution is c + q_j / w_j. The owner of a chunk also subtracts W (a - Q(a)) / w_j, the
    quantization error of the mean, so the weighted effective contributions sum to W m. Correcting each rank by m minus
    its effective contribution therefore preserves the weighted sum of all replicas up to floating-point rounding. (A
    recovering rank has weight 0, so the quantization error of its chunk is lost.)

    A rank with a thin uplink owns no chunk, and its q_j is zero outside the part that it sends. The rest stays on the
    rank like a quantization error, and grows until its turn. Counting such a rank as standing still would slow down the
    mean and cancel outer momentum. So the other ranks, whose weights sum to V, are averaged among themselves:

        a   = (1/V) sum_others q_j + (1/W) sum_thin q_j

    Each local step of a thin rank thus enters the mean once, with its usual weight. It must not apply outer momentum.

    Memory: the D elements of c, plus two encoded copies and one chunk of the largest fragment.
    """

    def __init__(self, codec: Codec, position: int, members: int, latest: Tensor):
        """Takes ownership of `latest`, the flat reference mean, which must be equal on all ranks.

        `position` is this rank's index among the `members` ranks. Buffers are allocated on the device of `latest`.
        """
        self.codec = codec
        self.latest = latest
        """The flat mean against which differences are encoded. Callers may set its values before the first round."""
        self.set_members(position, members)

    def _free_buffers(self) -> None:
        self._codes = self._received = self._scratch = self.latest.new_empty(0)

    def set_members(self, position: int, members: int) -> None:
        """Sets this rank's index and the number of ranks for the following rounds, and frees the buffers."""
        self.position, self.members = position, members
        self.shares = RoundShares([0] * members)
        """Who sends and reduces what. Callers may replace it between rounds."""
        self._free_buffers()

    def encode_chunks(self, values: Tensor, weight: float, begin: int) -> tuple[Tensor, Tensor]:
        """Encodes `values`, which start at offset `begin`, and returns the chunks to send and a receive buffer.

        Overwrites `values` with the quantized differences. Both results are valid until the next call.
        """
        codes, received = self.reserve_buffers(values.numel())
        if weight:
            values.sub_(self.latest[begin : begin + values.numel()])
            if weight != 1.0:
                values.mul_(weight)
        is_partial = self.shares.periods[self.position] > 1
        if is_partial:
            values[self.shares.parameters :].zero_()
        for k in range(self.members):
            chunk, (part, n_bytes) = self._chunk(values, k), self._part(values.numel(), self.position, k)
            if is_partial:
                chunk[: part.start], chunk[part.stop :] = 0.0, 0.0
            self.codec.encode(chunk[part], codes[k, :n_bytes])
        return codes[: self.members], received

    def reduce(self, values: Tensor, received: Tensor, weights: Sequence[float]) -> Tensor:
        """Averages the `received` chunks and returns the encoded mean. The members' `weights` must not all be zero.

        This rank's chunk of `values` serves as the accumulator and is restored afterwards.
        """
        total = self._chunk(values, self.position)
        error = self._scratch[: total.numel()]
        total.zero_()
        periods = self.shares.periods
        weight = sum(w for w, period in zip(weights, periods, strict=True) if period <= 1) or sum(weights)
        for j in range(self.members):
            part, n_bytes = self._part(values.numel(), j, self.position)
            self.codec.decode(received[j, :n_bytes], error[part])
            total[part].add_(error[part], alpha=weight / sum(weights) if periods[j] > 1 else 1.0)
        total.div_(weight)
        error.copy_(total)
        codes = self.reserve_buffers(values.numel())[0]
        mean_codes = codes[(self.position + 1) % len(codes)]  # reuses a sent row; this rank's row is still needed
        self.codec.encode(total, mean_codes)
        error.sub_(total).mul_(weight)
        self.codec.decode(codes[self.position], total)
        return mean_codes[: self.row_sizes(values.numel(), self.position)[self.position]]

    def finish(self, values: Tensor, weight: float, begin: int, chunks: Tensor) -> Tensor:
        """Decodes the gathered `chunks` and returns the mean. Leaves what this rank effectively sent in `values`."""
        latest = self.latest[begin : begin + values.numel()]
        if weight:
            local_chunk = self._chunk(values, self.position)
            local_chunk.sub_(self._scratch[: local_chunk.numel()])
            if weight != 1.0:
                values.div_(weight)
            values.add_(latest)
        for k in range(self.members):
            chunk = self._chunk(latest, k)
            update = self._scratch[: chunk.numel()]
            self.codec.decode(chunks[k], update)
            chunk.add_(update)
        return latest

    def store_mean(self, mean: Tensor, begin: int) -> Tensor:
        """Stores the `mean` of an unquantized round at offset `begin` of the reference mean and returns that view."""
        if self._codes.numel():
            self._free_buffers()
        return self.latest[begin : begin + mean.numel()].copy_(mean)

    def _chunk(self, values: Tensor, k: int) -> Tensor:
        periods = self.shares.periods
        size, index = _chunk_size(values.numel(), periods.count(0)), periods[:k].count(0)
        return values[:0] if periods[k] else values[index * size : (index + 1) * size]

    def _part(self, elements: int, source: int, owner: int) -> tuple[slice, int]:
        """Returns which elements of the chunk of `owner` the member `source` sends, and their encoded size."""
        periods = self.shares.periods
        blocks = 0 if periods[owner] else _chunk_size(elements, periods.count(0)) // BLOCK
        period = max(1, periods[source])
        begin, end = (blocks * (self.shares.turn % period + i) // period * BLOCK for i in (0, 1))
        return slice(begin, end), self.codec.n_bytes(end - begin)

    def row_sizes(self, elements: int, source: int | None = None, owner: int | None = None) -> list[int]:
        """Returns the bytes that `source` sends to each member, that `owner` gets from each, or of each one's mean."""
        pairs = ((k if source is None else source, k if owner is None else owner) for k in range(self.members))
        return [self._part(elements, *pair)[1] for pair in pairs]

    def reserve_buffers(self, elements: int) -> tuple[Tensor, Tensor]:
        """Returns send and receive buffers for a fragment of `elements` values, growing them if necessary."""
        rows, chunk = max(2, self.members), _chunk_size(elements, self.shares.periods.count(0))  # `reduce` needs two
        n_bytes = self.codec.n_bytes(chunk)
        if self._codes.numel() < rows * n_bytes:
            self._codes = self.latest.new_zeros(rows * n_bytes, dtype=torch.uint8)
            self._received = self.latest.new_zeros(self.members * n_bytes, dtype=torch.uint8)
        if self._scratch.numel() < chunk:
            self._scratch = self.latest.new_empty(chunk)
        codes, received = self._codes[: rows * n_bytes], self._received[: self.members * n_bytes]
        return codes.view(rows, n_bytes), received.view(self.members, n_bytes)
