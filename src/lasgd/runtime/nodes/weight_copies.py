"""Copies weights between the ranks of a multi-GPU node and its leader, which averages them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lasgd.core.tensors.dtensors import is_dtensor, local_tensor, sharded_like, unsharded
from lasgd.core.tensors.flat_layout import local_names

BUFFER_BYTES = 25 * 2**20
"""The bucket size of coalesced broadcasts."""

Place = tuple[Mapping[str, Any], str]
"""The location of a tensor: a module's dict of parameters or buffers, and the tensor's key in it.
Modules may reassign their buffers, so a reference to the tensor itself could become stale."""


class NodeWeights:
    """The model's tensors by name, and collectives on them over the node's process group."""

    def __init__(self, module: nn.Module, process_group: dist.ProcessGroup, is_sharded: bool):
        self.is_sharded = is_sharded
        self._process_group = process_group
        self._is_leader = process_group.rank() == 0
        self._local = local_names(module)
        self._places = self._find(module)
        self.whole = module
        """The model that the leader averages. With fully_shard, it is an unsharded CPU copy."""
        if is_sharded and self._is_leader:
            self.whole = _host_copy(module, {})
        self._whole_places = self._find(self.whole)
        self.originals = {id(self._whole(name)): tensor for name, tensor in self.tensors().items()}
        """Maps the id of each tensor of `whole` to the corresponding tensor of the trained
        model."""
        self.wait_collected()

    def _find(self, module: nn.Module) -> dict[str, Place]:
        """Returns the place of each persistent tensor that does not stay local."""
        places = {}
        for prefix, owner in module.named_modules():
            parameters = owner._parameters
            if self.is_sharded:
                # fully_shard swaps in unsharded parameters during the forward pass, and this copy
                # keeps referring to the shards.
                parameters = dict(parameters)
            for tensors in (parameters, owner._buffers):
                for key in _persistent_keys(owner, tensors):
                    name = f"{prefix}.{key}".lstrip(".")
                    if name not in self._local:
                        places[name] = (tensors, key)
        return places

    def _whole(self, name: str) -> Tensor:
        tensors, key = self._whole_places[name]
        return tensors[key]

    def tensors(self, names: Iterable[str] | None = None) -> dict[str, Any]:
        """Returns this rank's parameters and buffers with these `names`, by default all."""
        if names is None:
            names = self._places
        by_name = {}
        for name in names:
            tensors, key = self._places[name]
            by_name[name] = tensors[key]
        return by_name

    @torch.no_grad()
    def shard_sums(self) -> list[float]:
        """Returns each trained shard's sum, or [] without fully_shard. Synchronizes the GPU."""
        if not self.is_sharded:
            return []
        shards = [local_tensor(each) for each in self.tensors().values() if each.requires_grad]
        sums = torch.stack([shard.sum(dtype=torch.float32) for shard in shards])
        return sums.nan_to_num().tolist()

    @torch.no_grad()
    def wait_collected(self, names: Iterable[str] | None = None) -> None:
        """Updates the leader's copy of a sharded model from the shards. Collective."""
        if not self.is_sharded:
            return
        for name, tensor in self.tensors(names).items():
            values = unsharded(tensor)  # the followers must take part too
            if self._is_leader:
                self._whole(name).copy_(values)

    @torch.no_grad()
    def wait_distributed(
        self, targets: Mapping[str, Any], values: Mapping[str, Tensor] | None = None
    ) -> None:
        """Overwrites `targets` on all ranks with the leader's `values`. Collective.

        Tensors that are missing from `values` are taken from `whole`.
        """
        values = values or {}
        replicated = []
        for name, target in targets.items():
            source = None
            if self._is_leader:
                source = values.get(name, self._whole(name))
            if is_dtensor(target):
                _wait_scattered(target, source)
                continue
            if source is not None and source is not target:
                target.copy_(source)
            replicated.append(target.detach())
        if replicated and self._process_group.size() > 1:
            dist._broadcast_coalesced(self._process_group, replicated, BUFFER_BYTES, 0)


def _wait_scattered(target: Any, source: Tensor | None) -> None:
    """Overwrites the shards of the DTensor `target` with the leader's `source`. Collective."""
    shard = local_tensor(target)
    if source is None:  # a follower needs a tensor of the right shape, whose values are ignored
        source = shard.new_empty(target.shape)
    scattered = sharded_like(target, source.to(target.dtype))
    shard.copy_(local_tensor(scattered))


def _persistent_keys(module: nn.Module, tensors: Mapping[str, Any]) -> list[str]:
    """Returns the keys of a module's parameters or buffers that are part of its state dict."""
    excluded = module._non_persistent_buffers_set
    return [key for key, tensor in tensors.items() if tensor is not None and key not in excluded]


def _host_copy(module: nn.Module, copies: dict[int, Any]) -> nn.Module:
    """Returns a tree of plain modules like `module`, with unsharded, uninitialized CPU tensors.

    `copies` maps the id of each tensor that was already copied to its copy, so that tied weights
    stay tied.
    """
    result = nn.Module()
    for key in _persistent_keys(module, module._parameters):
        parameter: Any = module._parameters[key]
        if id(parameter) not in copies:
            copies[id(parameter)] = nn.Parameter(_empty_on_host(parameter), parameter.requires_grad)
        result._parameters[key] = copies[id(parameter)]
    for key in _persistent_keys(module, module._buffers):
        buffer: Any = module._buffers[key]
        if id(buffer) not in copies:
            copies[id(buffer)] = _empty_on_host(buffer)
        result._buffers[key] = copies[id(buffer)]
    for key, child in module.named_children():
        result._modules[key] = _host_copy(child, copies)
    ignored: Any = getattr(module, "_ddp_params_and_buffers_to_ignore", ())
    result._ddp_params_and_buffers_to_ignore = ignored
    return result


def _empty_on_host(tensor: Tensor) -> Tensor:
    # The shape of a DTensor is the shape of the whole tensor. `empty_like` would return a DTensor.
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
