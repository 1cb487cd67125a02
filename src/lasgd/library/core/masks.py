"""Keeps masks, the buffers that consist of zeros and ones, from becoming fractional.

Ranks may compute different masks, and do so at different moments. Their mean would scale weights
instead of selecting them. A mask therefore takes only the corrections that invert an element, such
as those that copy another rank's mask (algorithms/external_writes.py).
"""

from __future__ import annotations

import torch
from torch import Tensor

RESOLUTION = 2**16
"""Values are rounded to multiples of its inverse, which removes the rounding errors of a mean."""


def is_binary(values: Tensor) -> bool:
    """Returns whether all of the real `values` are 0 or 1. Synchronizes."""
    rounded = _round_(values.detach().to(torch.float32, copy=True))
    return bool(((rounded == 0) | (rounded == 1)).all())


def is_mask(values: Tensor) -> bool:
    """Returns whether `values` are binary and not all equal. Synchronizes.

    Equal values prove nothing, because running statistics begin as all zeros or all ones.
    """
    if values.is_complex() or values.is_quantized or not is_binary(values):
        return False
    ones = int((values.float() > 0.5).sum())
    return 0 < ones < values.numel()


def correct_mask(mask: Tensor, correction: Tensor, scratch: Tensor) -> None:
    """Inverts the elements of `mask` for which x + r = 1 - x, and leaves the others unchanged.

    It overwrites `correction` and `scratch`, which are floating-point tensors of the mask's shape.
    """
    _round_(correction).nan_to_num_()
    is_inverted = torch.add(correction, mask, alpha=2, out=scratch).eq_(1)
    mask.copy_(correction.mul_(is_inverted).add_(mask))


def replace_mask(mask: Tensor, mean: Tensor, scratch: Tensor) -> None:
    """Copies the elements of `mean` that are 0 or 1 into `mask`. It overwrites `scratch`."""
    # Tensors of the type bool cannot be subtracted.
    correction = torch.add(mean, mask, alpha=-1)
    correct_mask(mask, correction, scratch)


def _round_(values: Tensor) -> Tensor:
    return values.mul_(RESOLUTION).round_().div_(RESOLUTION)
