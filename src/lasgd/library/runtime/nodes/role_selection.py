"""Chooses the role of a rank from the way in which its model is wrapped or sharded."""

from __future__ import annotations

import logging
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.communication.rendezvous.torchrun import is_single_host, wait_peers
from lasgd.library.communication.transport.peers import Peers
from lasgd.library.config.averaging_config import AveragingConfig
from lasgd.library.core.tensors.dtensors import is_dtensor
from lasgd.library.runtime.nodes.multi_gpu_node import MultiGpuNode
from lasgd.library.runtime.nodes.node_roles import NodeFollower, NodeLeader
from lasgd.library.runtime.nodes.node_weights import NodeWeights
from lasgd.library.runtime.nodes.role import Role


class _Wrapping(NamedTuple):
    """How a model is trained synchronously, with DDP or fully_shard."""

    module: nn.Module
    process_group: dist.ProcessGroup
    is_sharded: bool
    has_mesh: bool


def wait_role(model: nn.Module, config: AveragingConfig) -> Role:
    """Returns this rank's role. Collective if `model` spans a node. Raises ConfigurationError."""
    wrapping = _find_wrapping(model)
    if wrapping is None or not _is_node(wrapping, config):
        return Role(model)
    module, process_group, is_sharded, _ = wrapping
    world = wait_peers(config.start_timeout_s)
    return wait_node_role(model, module, process_group, world, config, is_sharded)


def wait_node_role(
    model: nn.Module,
    module: nn.Module,
    process_group: dist.ProcessGroup,
    world: Peers,
    config: AveragingConfig,
    is_sharded: bool = False,
) -> Role:
    """Returns the role of a rank in the node of `process_group`. Collective over `world`."""
    node = MultiGpuNode(module, process_group, world, config.start_timeout_s)
    weights = NodeWeights(module, process_group, is_sharded)
    if node.local_rank == 0:
        return NodeLeader(model, node, config, weights)
    return NodeFollower(model, node, config, weights)


def _find_wrapping(model: Any) -> _Wrapping | None:
    model = getattr(model, "_orig_mod", model)  # unwraps torch.compile
    if isinstance(model, DistributedDataParallel):
        if model.process_group is None:
            return None
        has_mesh = hasattr(model, "device_mesh")
        return _Wrapping(model.module, model.process_group, is_sharded=False, has_mesh=has_mesh)
    if not isinstance(model, nn.Module):  # the validation of the model reports it
        return None
    mesh = _mesh_of(model)
    if mesh is None:
        return None
    return _Wrapping(model, mesh.get_group(), is_sharded=True, has_mesh=True)


def _is_node(wrapping: _Wrapping, config: AveragingConfig) -> bool:
    """Returns False for a wrapper over all ranks of a static run, which lasgd should replace."""
    world_size = dist.get_world_size()
    if config.lighthouse or dist.get_world_size(wrapping.process_group) != world_size:
        return True
    # A script that was written for several nodes should also run on a single one.
    if not (wrapping.has_mesh and is_single_host(world_size)):
        return False
    if dist.get_rank() == 0:
        logging.getLogger("lasgd").warning(
            "all ranks are on one node and wait for each other in every step, so nothing is "
            "averaged in the background. With several nodes, or a mesh of smaller ones, lasgd "
            "averages between them"
        )
    return True


def _mesh_of(model: nn.Module) -> Any:
    """Returns the device mesh of a sharded model, or None.

    Raises ConfigurationError unless it is a single 1-D mesh.
    """
    meshes = {}
    for parameter in model.parameters():
        mesh = getattr(parameter, "device_mesh", None)
        if mesh is not None:
            meshes[id(mesh)] = mesh
    if not meshes:
        return None
    mesh = next(iter(meshes.values()))
    has_unsharded = not all(map(is_dtensor, model.parameters()))
    if len(meshes) > 1 or mesh.ndim > 1 or has_unsharded:
        raise ConfigurationError(
            "the model is sharded in several ways. Shard all of it, with fully_shard(model, "
            "mesh=...) on the root module, over the ranks of one node, such as "
            "mesh=init_device_mesh(device, (nodes, ranks), mesh_dim_names=('nodes', "
            "'ranks'))['ranks']"
        )
    return mesh
