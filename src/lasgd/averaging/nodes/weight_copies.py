"""Copies weights from the leader of a multi-GPU node, which averages them, to its other ranks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lasgd.averaging.tensors.flat_layout import local_names

BUFFER_BYTES = 25 * 2**20
"""The bucket size of coalesced broadcasts."""

Place = tuple[Mapping[str, Any], str]
"""The location of a tensor: a module's dict of parameters or buffers, and the tensor's key in it.
Modules may reassign their buffers, so a reference to the tensor itself could become stale."""


class NodeWeights:
    """The model's tensors by name, and broadcasts of them over the node's process group."""

    def __init__(self, module: nn.Module, process_group: dist.ProcessGroup):
        self._process_group = process_group
        self._places: dict[str, Place] = {}  # of the persistent tensors that do not stay local
        local = local_names(module)
        for prefix, owner in module.named_modules():
            for tensors in (owner._parameters, owner._buffers):
                for key, tensor in tensors.items():
                    name = f"{prefix}.{key}".lstrip(".")
                    is_persistent = key not in owner._non_persistent_buffers_set
                    if tensor is not None and is_persistent and name not in local:
                        self._places[name] = (tensors, key)

    def tensors(self, names: Iterable[str] | None = None) -> dict[str, Any]:
        """Returns this rank's parameters and buffers with these `names`, by default all."""
        if names is None:
            names = self._places
        by_name = {}
        for name in names:
            tensors, key = self._places[name]
            by_name[name] = tensors[key]
        return by_name

    def wait_distributed(self, targets: Iterable[Tensor]) -> None:
        """Overwrites `targets` on all ranks with those of the leader. Collective."""
        detached = [target.detach() for target in targets]
        if detached and self._process_group.size() > 1:
            with torch.no_grad():
                dist._broadcast_coalesced(self._process_group, detached, BUFFER_BYTES, 0)
