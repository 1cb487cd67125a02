"""An all-reduce of stochastically rounded values, whose result has the same bits on all members.

It takes the two hops of compressed_all_reduce.py, but needs neither a latest mean nor error
feedback, because the rounding is unbiased. With Q for the codec:

    q_j = Q(v_j)         sent by member j, chunk k to member k
    Q(sum_j q_j)         sent to all members by the owner of the chunk

Two members exchange their whole q_j instead, which takes one hop and no more bytes. Products of
levels and scales are exact, so any device then finds the same q_0 + q_1.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from lasgd.averaging.compression.stochastic import StochasticCodec
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.transport.base import Segment
from lasgd.system.devices import CPU

PART_ELEMENTS = 2**21
"""Tensors are summed in parts of this size, so that one is encoded while another travels."""


def cut_into_parts(tensors: Iterable[Tensor]) -> Iterator[list[Tensor]]:
    """Yields flat views of contiguous `tensors`, in lists of up to PART_ELEMENTS on one device."""
    part: list[Tensor] = []
    elements = 0
    for tensor in tensors:
        # Writes to `data` do not make autograd reject a backward pass that is in progress.
        values = torch.view_as_real(tensor.data) if tensor.is_complex() else tensor.data
        for vector in values.view(-1).split(PART_ELEMENTS) if values.numel() else ():
            if part and (elements + len(vector) > PART_ELEMENTS or vector.device != part[0].device):
                yield part
                part = []
                elements = 0
            part.append(vector)
            elements += len(vector)
    if part:
        yield part


class Blocks:
    """A float32 copy of some vectors, in which each begins a new block.

    A small gradient, such as that of a bias, would drown in the rounding of a large neighbor.
    """

    def __init__(self, vectors: Sequence[Tensor], block: int, chunks: int = 1):
        """Pads the copy so that it has `chunks` equal chunks of whole blocks."""
        self._vectors = vectors
        self._sizes = []  # of each vector and of its padding, alternately
        for vector in vectors:
            self._sizes += [len(vector), -len(vector) % block]
        self._sizes[-1] += -sum(self._sizes) % (chunks * block)
        self.values = vectors[0].new_zeros(sum(self._sizes), dtype=torch.float32)
        self._views = self.values.split(self._sizes)[::2]
        torch._foreach_copy_(self._views, list(vectors))

    def write_back(self) -> None:
        """Overwrites the vectors with their part of `values`."""
        torch._foreach_copy_(list(self._vectors), self._views)


def wait_quantized_sum(
    group: RankGroup,
    codec: StochasticCodec,
    vectors: Sequence[Tensor],
    weight: float,
    random: np.random.Generator,
    timeout_s: float,
) -> None:
    """Replaces `vectors` with the sum over the members of `weight` times theirs. Raises PeerError.

    On a GPU, it synchronizes the current stream.
    """
    members = group.world_size
    chunks = 1 if members == 2 else members
    blocks = Blocks(vectors, codec.block, chunks)
    values = blocks.values.mul_(weight)
    outgoing = _wait_encoded(codec, values, random).view(chunks, -1)  # (chunks, bytes)
    incoming = outgoing.new_empty(members, outgoing.shape[1])
    header = torch.zeros(members, 1, dtype=torch.float64, device=CPU)

    if chunks == 1:
        group.wait_all_to_all(header, [outgoing[0]] * members, incoming.unbind(), timeout_s)
        _decode_sum(codec, incoming, values)
    else:
        gathered = torch.empty_like(outgoing)

        def reduce() -> None:
            total = values[: len(values) // chunks]
            _decode_sum(codec, incoming, total)
            gathered[group.transport.rank] = _wait_encoded(codec, total, random)

        segment = Segment(outgoing.unbind(), incoming.unbind(), reduce, gathered.unbind())
        group.wait_scatter_gather(header, [segment], timeout_s)
        _decode_sum(codec, gathered.view(1, -1), values)
    blocks.write_back()


def _wait_encoded(codec: StochasticCodec, values: Tensor, random: np.random.Generator) -> Tensor:
    """Returns the codes of `values` as flat bytes on the host."""
    codes = values.new_empty(len(values) // codec.block, codec.block_bytes, dtype=torch.uint8)
    codec.quantize(values, codes, random)
    return codes.to(CPU).view(-1)


def _decode_sum(codec: StochasticCodec, rows: Tensor, total: Tensor) -> None:
    """Overwrites `total` with the sum of what the `rows` of bytes on the host stand for."""
    codes = rows.to(total.device).view(len(rows), -1, codec.block_bytes)
    codec.add_decoded(codes, total.zero_(), [1.0] * len(rows))
