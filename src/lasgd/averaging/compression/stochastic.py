"""Codecs that round stochastically, so that the expected result is the input. They keep no state.

    codec   elements per block   bytes per block   bits per element
    int8    256                  260               8.1
    int4    32                   18                4.5

A value between two levels becomes the upper one with a probability that is its distance from the
lower one. Zero is a level, so it stays zero. A block with Inf or NaN has no finite element
afterwards. Source: D. Alistarh et al., "QSGD", arXiv 1610.02132.

Both have the layout and the decoding of `codecs.Codec`, but take only whole blocks.
"""

# `Codec` documents `add_decoded`.
# ruff: noqa: D102

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from lasgd.averaging.compression.codecs import MIN_NORMAL, Int8Codec
from lasgd.system.devices import to_device

SCALE_MARGIN = 1 + 2**-7
"""Rounding to bfloat16 shrinks a scale by at most 2^-8, so no value exceeds the highest level."""


class StochasticInt8(Int8Codec):
    """The int8 format of the rounds."""

    def quantize(self, values: Tensor, codes: Tensor, random: np.random.Generator) -> None:
        """Compresses flat float32 `values`, which it overwrites, into `codes`."""
        levels, scales = _round(values.view(-1, self.block), 127, random)
        codes[:, :4].view(torch.float32).copy_(scales)
        codes[:, 4:].view(torch.int8).copy_(levels)


class StochasticInt4:
    """A row holds the 2 bytes of a bfloat16 scale, followed by one byte for every two elements.

    Byte i has element i in its lower half, and element i + 16 in its upper half, each plus 8.
    """

    name = "int4"
    block = 32
    block_bytes = 18

    def quantize(self, values: Tensor, codes: Tensor, random: np.random.Generator) -> None:
        """Compresses flat float32 `values`, which it overwrites, into `codes`."""
        levels, scales = _round(values.view(-1, self.block), 7, random)
        codes[:, :2].view(torch.bfloat16).copy_(scales)
        lower, upper = levels.chunk(2, dim=1)
        packed = torch.add(lower, upper, alpha=16).add_(8 + 16 * 8)
        codes[:, 2:].copy_(packed.short())  # a CPU converts floats to uint8 far more slowly

    def add_decoded(self, codes: Tensor, total: Tensor, factors: Sequence[float] = (1.0,)) -> None:
        packed = codes[..., 2:].contiguous()
        levels = torch.cat([packed & 15, packed >> 4], dim=-1).view(torch.int8).sub_(8)
        scales = codes[..., :2].view(torch.bfloat16).float()
        blocks = total.view(-1, self.block)
        for own_levels, own_scales, factor in zip(levels, scales, factors, strict=True):
            blocks.addcmul_(own_levels, own_scales, value=factor)


StochasticCodec = StochasticInt8 | StochasticInt4
CODECS: dict[int, StochasticCodec] = {8: StochasticInt8(), 4: StochasticInt4()}
"""By the bits of a level."""


def bits_per_element(codec: StochasticCodec) -> float:
    """Returns the size of an element, with its share of the scale."""
    return 8 * codec.block_bytes / codec.block


def _round(blocks: Tensor, max_level: int, random: np.random.Generator) -> tuple[Tensor, Tensor]:
    """Turns `blocks` into levels, in place. Returns them, and the bfloat16 scale of each block."""
    scratch = blocks.abs()
    peaks = scratch.amax(1, keepdim=True)
    scales = peaks.mul_(SCALE_MARGIN / max_level).clamp_min_(MIN_NORMAL).bfloat16()

    # The sum of two uniform numbers modulo 1 is uniform, and independent of any other such sum. So
    # one number for each row and each column gives the variance of one for each element.
    rows, columns = blocks.shape
    draws = torch.from_numpy(random.random(rows + columns, dtype=np.float32))
    of_rows, of_columns = to_device(draws, blocks.device).split([rows, columns])
    noise = torch.add(of_rows.unsqueeze(1), of_columns, out=scratch).frac_()
    return blocks.div_(scales.float()).add_(noise).floor_(), scales
