"""The update of the mean in a compressed round, which stays encoded until it is added."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from lasgd.averaging.compression.codecs import Codec, ceil_div, tile_size
from lasgd.averaging.interface.requests import Momenta

Scales = Sequence[tuple[int, int, float]]
"""The first offset, the end offset and the factor of each range that is rescaled."""

MIN_TILES = 4
"""A GPU decodes a rescaled update in at least this many parts, to save memory."""


@dataclass(frozen=True)
class CodedUpdate:
    """Implements `AddUpdate` for the codes of one fragment."""

    codec: Codec
    codes: Tensor  # (1, blocks, bytes per block)
    scales: Scales = ()
    """The ranges that were multiplied before they were encoded."""

    def tiles(self, like: Tensor, begin: int = 0) -> list[slice]:
        """Returns tiles of whole blocks that cover `like` from the offset `begin` on."""
        block = self.codec.block
        length = ceil_div(tile_size(like), block) * block
        firsts = range(begin - begin % block, len(like), length)
        return [slice(first, min(first + length, len(like))) for first in firsts]

    def __call__(self, target: Tensor, factors: Momenta = (), begin: int = 0) -> None:
        """Adds the update times `factors` to `target`, which begins at the offset of a tile."""
        ranges = []
        first = 0
        for end, factor in factors:
            ranges.append((first, end, factor))
            first = end
        if factors:
            target = target[: first - begin]  # the model's buffers follow, and have no factor
        self._add_scaled(target, scales_within(ranges, begin, len(target)), begin)

    def _add_scaled(self, target: Tensor, factors: Scales, begin: int) -> None:
        codec = self.codec
        codes = self.codes[:, begin // codec.block :]
        scales = scales_within(self.scales, begin, len(target))
        if not scales and len(factors) <= 1:
            codec.add_decoded(codes, target, [factors[0][2] if factors else 1.0])
            return
        # Other threads read the mean, so it cannot be rescaled in place. Tiles limit the memory of
        # the decoded update.
        elements = tile_size(target)
        if not target.is_cpu:
            elements = min(elements, ceil_div(target.numel(), MIN_TILES))
        tile_blocks = ceil_div(elements, codec.block)
        memory = torch.empty_like(target[: tile_blocks * codec.block])
        for index, tile in enumerate(target.split(tile_blocks * codec.block)):
            first_block = index * tile_blocks
            # Only a negative zero leaves the bits of every number unchanged.
            update = memory[: tile.numel()].fill_(-0.0)
            codec.add_decoded(codes[:, first_block : first_block + tile_blocks], update)
            undo_scales(update, scales_within(scales, first_block * codec.block, tile.numel()))
            apply_scales(update, scales_within(factors, first_block * codec.block, tile.numel()))
            tile.add_(update)


def scales_within(scales: Scales, begin: int, elements: int) -> Scales:
    """Returns the `scales` within a range, with offsets that are relative to it."""
    return [
        (max(0, first - begin), last - begin, factor)
        for first, last, factor in scales
        if first < begin + elements and begin < last
    ]


def apply_scales(values: Tensor, scales: Scales) -> None:
    """Multiplies each range of `values` by its factor, in place."""
    if scales:
        parts = [values[begin:end] for begin, end, _ in scales]
        torch._foreach_mul_(parts, [factor for _, _, factor in scales])


def undo_scales(values: Tensor, scales: Scales) -> None:
    """Divides each range of `values` by its factor, which is a power of two, in place."""
    apply_scales(values, [(begin, end, 1 / factor) for begin, end, factor in scales])
