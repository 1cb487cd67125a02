"""Keeps the precision of constants in float64 buffers, although they are averaged in float32.

An offset such as a timestamp would otherwise be rounded, which can change a model's inputs.
"""

from __future__ import annotations

import torch
from torch import Tensor

RELATIVE_TOLERANCE = 8 * torch.finfo(torch.float32).eps
"""The rounding error of a float32 mean of equal values."""


def keep_if_rounded(kept: Tensor, other: Tensor) -> Tensor:
    """Returns the elements of `kept` that equal `other` up to rounding, and else those of `other`.

    The result has the type of `kept`, and is on the device of `other`.
    """
    kept = kept.to(other.device)
    other = other.to(kept.dtype)
    is_rounded = torch.isclose(other, kept, rtol=RELATIVE_TOLERANCE, atol=0.0)
    return torch.where(is_rounded, kept, other)
