"""Wire formats: how the elements of an average travel between the ranks, and what happens to rounding errors.

    fp32   the elements as they are (float64 if the model is float64), added up on the way by an all-reduce
    bf16   their differences from the latest mean, 2 bytes each
    int8   these differences in 1 byte each, and a float32 scale for every BLOCK, in which the largest one is 127

If coarse numbers were added up on the way, they would be rounded at every hop. Instead, each of n ranks divides its
vector into n pieces and sends piece k to rank k. Rank k adds up the pieces in full precision and sends their mean to
all. That rounds twice, whatever n is, and moves as many numbers over every link as a ring all-reduce does.

What is rounded off is not lost (`QuantizedAllReduce`). Only what a rank has really sent counts as its contribution, so the rest
stays in its residual and is part of its next contribution. Source of the idea: error feedback, Seide et al. (2014),
"1-Bit Stochastic Gradient Descent".
"""

from __future__ import annotations

from typing import Protocol

import torch
from torch import Tensor

from lasgd.core.autotune import LOW_PRECISION
from lasgd.errors import unknown

BLOCK = 256
"""Number of elements that share a scale."""


class Codec(Protocol):
    """A wire format other than fp32."""

    name: str

    def n_bytes(self, elements: int) -> int:
        """Returns the bytes of the code of `elements` elements, a multiple of BLOCK."""
        ...

    def encode(self, values: Tensor, codes: Tensor) -> None:
        """Writes the code of `values` (d,) into `codes` (uint8), and rounds `values` in place to what it means."""
        ...

    def decode(self, codes: Tensor, out: Tensor) -> None:
        """Writes the first d elements of the code into `out` (d,), with the same bits on every machine."""
        ...


class _BFloat16(Codec):
    """Two bytes per element: the upper half of a float32."""

    name = "bf16"

    def n_bytes(self, elements: int) -> int:
        return 2 * elements

    def encode(self, values: Tensor, codes: Tensor) -> None:
        coded = codes.view(torch.bfloat16)[: values.numel()].copy_(values)
        values.copy_(coded)

    def decode(self, codes: Tensor, out: Tensor) -> None:
        out.copy_(codes.view(torch.bfloat16)[: out.numel()])


class _Int8(Codec):
    """One byte per element, in units of its block's scale."""

    name = "int8"

    def n_bytes(self, elements: int) -> int:
        return elements + 4 * (elements // BLOCK)

    def encode(self, values: Tensor, codes: Tensor) -> None:
        scales, numbers = self._parts(codes)
        begin = 0
        for blocks in _blocks(values):
            of_blocks = scales[begin // BLOCK : begin // BLOCK + len(blocks)]
            lowest, highest = torch.aminmax(blocks, dim=1)
            of_blocks.copy_(torch.maximum(highest, -lowest).div_(127.0))
            divisors = torch.where(of_blocks > 0, of_blocks, 1.0).to(blocks.dtype).unsqueeze(1)
            # If a scale is denormal, a quotient may be rounded beyond the range.
            blocks.div_(divisors).round_().clamp_(-127.0, 127.0)
            numbers[begin : begin + blocks.numel()].copy_(blocks.view(-1))
            blocks.mul_(divisors)
            begin += blocks.numel()

    def decode(self, codes: Tensor, out: Tensor) -> None:
        scales, numbers = self._parts(codes)
        out.copy_(numbers[: out.numel()])
        begin = 0
        for blocks in _blocks(out):
            blocks.mul_(scales[begin // BLOCK : begin // BLOCK + len(blocks)].to(out.dtype).unsqueeze(1))
            begin += blocks.numel()

    @staticmethod
    def _parts(codes: Tensor) -> tuple[Tensor, Tensor]:
        of_scales = codes.numel() // (BLOCK + 4) * 4
        return codes[:of_scales].view(torch.float32), codes[of_scales:].view(torch.int8)


def _blocks(values: Tensor) -> list[Tensor]:
    """Returns views (blocks, elements) of `values` (d,): the whole blocks, and the shorter one at the end."""
    whole = values.numel() // BLOCK * BLOCK
    parts = [values[:whole].view(-1, BLOCK), values[whole:].view(1, -1)]
    return [part for part in parts if part.numel()]


def chunk_bytes(wire: Codec, elements: int, members: int) -> int:
    """Returns the bytes of one piece's code when `members` ranks average `elements` elements."""
    return wire.n_bytes(_piece(elements, members))


def _piece(elements: int, members: int) -> int:
    return -(-elements // (members * BLOCK)) * BLOCK


_WIRES = {wire.name: wire for wire in (_BFloat16, _Int8)}

NAMES = ("auto", "fp32", *_WIRES)
"""The names that `--wire` takes."""


def wire(name: str) -> Codec | None:
    """Returns a wire format by name: None for fp32, and for `auto` the one that it may change to.

    Raises ConfigurationError with the nearest known name.
    """
    if name not in NAMES:
        raise unknown("wire format", name, NAMES)
    return None if name == "fp32" else _WIRES[LOW_PRECISION if name == "auto" else name]()


class QuantizedAllReduce:
    """One rank's share in averaging a vector of D elements in a wire format. A driver moves the bytes in between.

        outgoing   returns codes to send, (n, bytes) uint8, row k for rank k
        reduce     takes what has arrived, row j from rank j, and returns the code of this rank's piece of the mean
        finish     takes the codes of all pieces, row k from rank k, and returns the mean

    Rank j contributes s_j with weight w_j, and W is the sum of the weights. c is the latest mean of these elements, at
    first their common initial values. Q rounds to the wire format:

        q_j = Q(w_j (s_j - c))          what rank j sends
        a   = (1/W) sum_j q_j           computed by the rank that the piece belongs to
        m   = c + Q(a)                  the mean, equal on all ranks bit for bit

    What counts as rank j's contribution is c + q_j / w_j. On the rank that the piece belongs to, it is reduced by
    W (a - Q(a)) / w_j, the rounding error of the mean. So the sum of w_j times what counted is W m. Correcting by m
    minus what counted then changes the weighted sum of all z only by rounding errors of the vector's own precision.
    (A rank that sits out has weight 0 and nothing that counts, so the rounding error of its piece is lost.)

    Memory: the D elements of c, and two codes and one piece for the most elements that are averaged at once.
    """

    def __init__(self, wire: Codec, position: int, members: int, latest: Tensor):
        """`position` is this rank's index among the members. Takes over `latest` (D,), equal on all ranks.

        All codes are made where `latest` lies.
        """
        self.wire, self.position, self.members = wire, position, members
        self.latest = latest
        """c, (D,). It changes with every round; others may set its values before the first one."""
        self._codes = latest.new_empty(0, dtype=torch.uint8)
        self._received = latest.new_empty(0, dtype=torch.uint8)
        self._rest = latest.new_empty(0)

    def set_members(self, position: int, members: int) -> None:
        """From the next round on, so many ranks take part, and this one is at `position` among them."""
        self.position, self.members = position, members
        self._codes, self._received = self._codes.new_empty(0), self._received.new_empty(0)
        self._rest = self._rest.new_empty(0)

    def outgoing(self, values: Tensor, weight: float, begin: int) -> tuple[Tensor, Tensor]:
        """Returns the codes of `values` (d,), which begin at `begin` in the vector, and a buffer for what will arrive.

        Leaves q_j in `values`. Both results are valid until the next call.
        """
        codes, received = self.room(values.numel())
        if weight:
            values.sub_(self.latest[begin : begin + values.numel()])
            if weight != 1.0:
                values.mul_(weight)
        for k in range(self.members):
            self.wire.encode(self._piece_of(values, k), codes[k])
        return codes[: self.members], received

    def reduce(self, values: Tensor, received: Tensor, weight: float) -> Tensor:
        """Returns the code of this rank's piece of the mean, valid until the next call. `weight` is W, which is not 0.

        Uses this rank's piece of `values` to add up the others', and restores it from its code.
        """
        total = self._piece_of(values, self.position)
        rest = self._rest[: total.numel()]
        total.zero_()
        for k in range(self.members):
            self.wire.decode(received[k], rest)
            total.add_(rest)
        total.div_(weight)
        rest.copy_(total)
        codes = self.room(values.numel())[0]
        of_mean = codes[(self.position + 1) % len(codes)]  # it has been sent; the own piece's code is still needed
        self.wire.encode(total, of_mean)
        rest.sub_(total).mul_(weight)
        self.wire.decode(codes[self.position], total)
        return of_mean

    def finish(self, values: Tensor, weight: float, begin: int, pieces: Tensor) -> Tensor:
        """Returns the mean, a view of `latest`, and leaves in `values` what counted. `weight` is this rank's own."""
        latest = self.latest[begin : begin + values.numel()]
        if weight:
            own = self._piece_of(values, self.position)
            own.sub_(self._rest[: own.numel()])
            if weight != 1.0:
                values.div_(weight)
            values.add_(latest)
        for k in range(self.members):
            piece = self._piece_of(latest, k)
            moved = self._rest[: piece.numel()]
            self.wire.decode(pieces[k], moved)
            piece.add_(moved)
        return latest

    def note(self, mean: Tensor, begin: int) -> Tensor:
        """Copies a `mean` that has travelled as it is, of the elements from `begin` on, and returns the copy.

        Frees the codes' memory.
        """
        if self._codes.numel():
            self._codes, self._received = self._codes.new_empty(0), self._received.new_empty(0)
            self._rest = self._rest.new_empty(0)
        return self.latest[begin : begin + mean.numel()].copy_(mean)

    def _piece_of(self, values: Tensor, k: int) -> Tensor:
        piece = _piece(values.numel(), self.members)
        return values[k * piece : (k + 1) * piece]

    def room(self, elements: int) -> tuple[Tensor, Tensor]:
        """Returns buffers for the codes to send, of two pieces at least, and for the codes received."""
        rows, piece = max(2, self.members), _piece(elements, self.members)
        n_bytes = chunk_bytes(self.wire, elements, self.members)
        if self._codes.numel() < rows * n_bytes:
            self._codes = self.latest.new_zeros(rows * n_bytes, dtype=torch.uint8)
            self._received = self.latest.new_zeros(self.members * n_bytes, dtype=torch.uint8)
        if self._rest.numel() < piece:
            self._rest = self.latest.new_empty(piece)
        codes, received = self._codes[: rows * n_bytes], self._received[: self.members * n_bytes]
        return codes.view(rows, n_bytes), received.view(self.members, n_bytes)
