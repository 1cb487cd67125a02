"""Converts between whole tensors and the DTensors into which `fully_shard` divides them."""

from __future__ import annotations

from typing import Any

from torch import Tensor


def is_dtensor(value: Any) -> bool:
    """Returns whether `value` is a DTensor, without importing `torch.distributed.tensor`."""
    return hasattr(value, "device_mesh")


def local_tensor(tensor: Tensor) -> Tensor:
    """Returns the local shard of a DTensor, or a plain tensor unchanged."""
    return getattr(tensor, "_local_tensor", tensor)


def unsharded(value: Any) -> Any:
    """Gathers a DTensor with a collective call, and returns any other value unchanged."""
    return value.full_tensor() if is_dtensor(value) else value


def sharded_like(parameter: Any, whole: Tensor) -> Tensor:
    """Returns `whole` from the mesh's first rank, sharded like `parameter`. A collective call."""
    from torch.distributed.tensor import distribute_tensor

    return distribute_tensor(
        whole.detach().to(parameter.device), parameter.device_mesh, parameter.placements
    )
