"""What this build of PyTorch offers of `torch.distributed`.

Some builds lack distributed support, such as the ROCm build for Windows. There `torch.distributed`
can be imported, but it has only `is_available`. Other modules may therefore use its names in
annotations and in functions, but not while they are imported.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.errors import ConfigurationError
from lasgd.system import host


def has_default_group() -> bool:
    """Returns whether the script has called `init_process_group`."""
    return dist.is_available() and dist.is_initialized()


def count_default_collectives() -> int:
    """Returns how many collectives a default group of several ranks has begun, or 0 if unknown."""
    return _count_collectives(dist.group.WORLD) if has_default_group() else 0


def count_collectives(selects: Callable[[Any], bool] = lambda group: True) -> int:
    """Like `count_default_collectives`, but for all groups that `selects` accepts."""
    groups = tuple(dist.distributed_c10d._world.pg_map)
    return sum(map(_count_collectives, filter(selects, groups)))


def _count_collectives(group: Any) -> int:
    with contextlib.suppress(AttributeError, RuntimeError):  # not every backend counts them
        return group._get_sequence_number_for_group() if group.size() > 1 else 0
    return 0


def group_timeout_s(group: Any) -> float:
    """Returns the timeout of a process group's collectives, or else PyTorch's default."""
    if hasattr(group, "timeout_s"):  # lasgd's own backend
        return group.timeout_s
    with contextlib.suppress(AttributeError, IndexError, RuntimeError):
        return group._get_backend(group._device_types[0]).options._timeout.total_seconds()
    return dist.default_pg_timeout.total_seconds()


def gloo_build() -> str:
    """Returns the system and the release of PyTorch, such as "Linux 2.13", or "" without Gloo.

    Gloo does not connect different systems, and its protocol may change between releases.
    """
    if dist.is_available() and dist.is_gloo_available():
        major, minor, *_ = torch.__version__.split(".")
        return f"{host.NAME} {major}.{minor}"
    return ""


def require_gloo(feature: str, remedy: str) -> None:
    """Raises ConfigurationError if this build of PyTorch lacks Gloo, which `feature` needs."""
    if not gloo_build():
        raise ConfigurationError(
            f"{feature} needs torch.distributed with Gloo, which this build of PyTorch "
            f"({torch.__version__}) does not have. {remedy}"
        )


def is_dtensor(value: Any) -> bool:
    """Returns whether `value` is a DTensor, without importing `torch.distributed.tensor`."""
    return hasattr(value, "device_mesh")


def local_tensor(tensor: Tensor) -> Tensor:
    """Returns the local shard of a DTensor, or a plain tensor unchanged."""
    return getattr(tensor, "_local_tensor", tensor)


def plain_parts(tensor: Tensor) -> list[Tensor]:
    """Returns detached views of the dense tensors in which `tensor` keeps this rank's values.

    A subclass, such as a quantized tensor of torchao, may wrap several.
    """
    tensor = local_tensor(tensor)
    if hasattr(tensor, "__tensor_flatten__"):
        inner = [getattr(tensor, name) for name in tensor.__tensor_flatten__()[0]]  # pyright: ignore
        return [part for each in inner if isinstance(each, Tensor) for part in plain_parts(each)]
    if tensor.is_meta or tensor.layout is not torch.strided:
        return []
    return [tensor.data.as_subclass(Tensor)]
