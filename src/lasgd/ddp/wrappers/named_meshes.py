"""Supports `fully_shard(dp_mesh_dims=...)`, if all other dimensions of the mesh have one rank.

Such a program, for example torchtitan, annotates its parameters with the package `spmd_types`.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from lasgd.system.torch_distributed import is_dtensor

TYPE_ATTRIBUTES = ("_local_type", "_partition_spec")
"""Where `spmd_types` keeps the annotation of a tensor."""


def select_data_parallel(mesh: DeviceMesh, dimensions: Any) -> DeviceMesh:
    """Returns the dimensions of `mesh` that replicate and shard, or all if it has none."""
    if not (dimensions and dimensions.shard_names):
        return mesh
    replicating = [name for name in dimensions.replicate_names if mesh[name].size() > 1]
    sharding = [name for name in dimensions.shard_names if mesh[name].size() > 1]
    selected = replicating + (sharding or list(dimensions.shard_names[:1]))
    return mesh[tuple(name for name in mesh.mesh_dim_names or () if name in selected)]


def shards_over_last(mesh: DeviceMesh, dimensions: Any) -> bool:
    """Returns whether just the last dimension shards. Context parallelism adds another."""
    names = mesh.mesh_dim_names or ()
    return [name for name in names if name in dimensions.shard_names] == list(names[-1:])


def detach_types(modules: Sequence[nn.Module]) -> None:
    """Moves the annotations from the parameters to the forward passes of their modules.

    They name the program's mesh, so FSDP would refuse them on the mesh of a machine.
    """
    owners = dict.fromkeys(each for module in modules for each in module.modules())
    annotations = {}
    for owner in owners:
        own = {}
        for name, parameter in owner.named_parameters(recurse=False):
            values = vars(parameter)
            found = {key: values.pop(key) for key in TYPE_ATTRIBUTES if key in values}
            if not is_dtensor(parameter):
                own[name] = annotations.setdefault(parameter, found)  # it may be tied
        if any(own.values()):
            owner.register_forward_pre_hook(functools.partial(_annotate, own))


def _annotate(annotations: Mapping[str, Any], module: nn.Module, _: Any) -> None:
    """Annotates the gathered parameters, for a program that checks their types."""
    if not torch.compiler.is_compiling():
        for name, attributes in annotations.items():
            if (parameter := module._parameters.get(name)) is not None:
                vars(parameter).update(attributes)
