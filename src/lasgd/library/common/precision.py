"""The dtypes in which the same tensor of a model may differ between ranks."""

from __future__ import annotations

import torch

INTERCHANGEABLE_DTYPES = (torch.float32, torch.bfloat16, torch.float16)
"""All of them are averaged in float32, and each rank rounds the result to its own."""


def common_dtype_name(dtype: torch.dtype) -> str:
    """Returns a name of `dtype` that is equal for all dtypes that ranks may use in its place."""
    if dtype in INTERCHANGEABLE_DTYPES:
        return "float32"
    return str(dtype).removeprefix("torch.")
