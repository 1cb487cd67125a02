"""Reads the DTensors into which `fully_shard` divides a model."""

from __future__ import annotations

from typing import Any

from torch import Tensor


def is_dtensor(value: Any) -> bool:
    """Returns whether `value` is a DTensor, without importing `torch.distributed.tensor`."""
    return hasattr(value, "device_mesh")


def local_tensor(tensor: Tensor) -> Tensor:
    """Returns the local shard of a DTensor, or a plain tensor unchanged."""
    return getattr(tensor, "_local_tensor", tensor)
