"""Copies weights between the leader of a multi-GPU node, which averages the whole model, and the node's ranks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lasgd.library.core.flat_layout import local_names, local_tensor

BUFFER_BYTES = 25 * 2**20
"""The bucket size of coalesced broadcasts."""


class NodeWeights:
    """The model's tensors by name, and collectives on them over the process group of DDP or fully_shard."""

    def __init__(
        self,
        module: nn.Module,
        process_group: dist.ProcessGroup,
        is_sharded: bool,
        broadcast_buffers: bool,
    ):
        self.is_sharded = is_sharded
        self._process_group = process_group
        self._is_leader = dist.get_rank(process_group) == 0
        self._local = local_names(module, broadcast_buffers)
        self._places = self._find(module)
        self.whole = _host_copy(module, {}) if is_sharded and self._is_leader else module
        """The model that the leader averages. With fully_shard, it is an unsharded copy on the CPU.
        """
        self._whole_places = self._find(self.whole)
        self.originals = {id(self._whole(name)): tensor for name, tensor in self.tensors().items()}
        """The model's tensor for the id of each tensor of `whole`."""
        self.wait_collected()

    def _find(self, module: nn.Module) -> dict[str, tuple[Mapping[str, Any], str]]:
        """Returns the dict and the key of each persistent tensor.

        Modules may reassign buffers, so these stay live.
        """
        places = {}
        for prefix, owner in module.named_modules():
            # fully_shard swaps in unsharded parameters during the forward pass.
            for tensors in (
                dict(owner._parameters) if self.is_sharded else owner._parameters,
                owner._buffers,
            ):
                keys = [key for key in tensors if key not in owner._non_persistent_buffers_set]
                places |= {
                    f"{prefix}.{key}".lstrip("."): (tensors, key)
                    for key in keys
                    if tensors[key] is not None
                }
        return {name: place for name, place in places.items() if name not in self._local}

    def _whole(self, name: str) -> Tensor:
        tensors, key = self._whole_places[name]
        return tensors[key]

    def tensors(self, names: Iterable[str] | None = None) -> dict[str, Any]:
        """Returns this rank's parameters and buffers with these `names`, by default all."""
        places = self._places if names is None else {name: self._places[name] for name in names}
        return {name: tensors[key] for name, (tensors, key) in places.items()}

    @torch.no_grad()
    def wait_collected(self, names: Iterable[str] | None = None) -> None:
        """Updates the leader's copy of a sharded model from the shards. Collective."""
        for name, tensor in self.tensors(names).items() if self.is_sharded else ():
            values = unsharded(tensor)
            if self._is_leader:
                self._whole(name).copy_(values)

    @torch.no_grad()
    def wait_distributed(
        self, targets: Mapping[str, Any], values: Mapping[str, Tensor] | None = None
    ) -> None:
        """Overwrites `targets` on all ranks with the leader's `values`, by default those of `whole`.

        Collective.
        """
        plain = []
        for name, target in targets.items():
            source = (values or {}).get(name, self._whole(name)) if self._is_leader else None
            if hasattr(target, "device_mesh"):
                source = local_tensor(target).new_empty(target.shape) if source is None else source
                local_tensor(target).copy_(
                    local_tensor(sharded_like(target, source.to(target.dtype)))
                )
                continue
            if source is not None and source is not target:
                target.copy_(source)
            plain.append(target)
        wait_broadcast(plain, self._process_group)


def wait_broadcast(tensors: Iterable[Tensor], process_group: dist.ProcessGroup) -> None:
    """Overwrites `tensors` with those of the node's first rank.

    Collective, with the timeout of `process_group`.
    """
    if detached := [tensor.detach() for tensor in tensors]:
        dist._broadcast_coalesced(process_group, detached, BUFFER_BYTES, 0)


def unsharded(value: Any) -> Any:
    """Returns the whole tensor of a DTensor, which is collective, and any other value unchanged."""
    return value.full_tensor() if hasattr(value, "full_tensor") else value


def sharded_like(parameter: Any, whole: Tensor) -> Tensor:
    """Returns the leader's tensor `whole` as a DTensor that is sharded like `parameter`.

    Collective.
    """
    from torch.distributed.tensor import distribute_tensor

    return distribute_tensor(
        whole.detach().to(parameter.device), parameter.device_mesh, parameter.placements
    )


def _host_copy(module: nn.Module, copies: dict[int, Any]) -> nn.Module:
    """Returns a tree of plain modules with an unsharded, uninitialized CPU tensor for each tensor of `module`."""
    result = nn.Module()
    for kind in ("_parameters", "_buffers"):
        for key, tensor in getattr(module, kind).items():
            if tensor is not None and key not in module._non_persistent_buffers_set:
                if id(tensor) not in copies:
                    values = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
                    copies[id(tensor)] = (
                        values if kind == "_buffers" else nn.Parameter(values, tensor.requires_grad)
                    )
                getattr(result, kind)[key] = copies[id(tensor)]
    for key, child in module.named_children():
        result._modules[key] = _host_copy(child, copies)
    ignored: Any = getattr(module, "_ddp_params_and_buffers_to_ignore", ())
    result._ddp_params_and_buffers_to_ignore = ignored
    return result
