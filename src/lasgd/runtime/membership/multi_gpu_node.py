"""Hierarchical training on multi-GPU nodes: synchronous within a node, and averaged in the background across nodes.

                local rank 0   local rank 1
    node 0      rank 0         rank 1          a row trains with DistributedDataParallel (DDP) or fully_shard
    node 1      rank 2         rank 3          a column averages one shard of the model

With fully_shard, a rank averages its own shard. With DDP, the tensors are partitioned among the ranks of a node, which
broadcast their corrections to each other (intra_node_sync.py). A rank without a trainable tensor averages a
placeholder, so that it still takes part in every round.
"""

from __future__ import annotations

import heapq
import logging
from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from lasgd.config import AveragingConfig
from lasgd.core.flat_layout import local_names, local_tensor, memory_key
from lasgd.errors import ConfigurationError, format_ranks
from lasgd.processes.cpu_cores import ranks_sharing_cores, usable_cores
from lasgd.rendezvous.group import RankGroup
from lasgd.rendezvous.torchrun import is_single_host, wait_rendezvous, wait_transport
from lasgd.transport.base import Transport, TransportOptions
from lasgd.transport.gloo_transport import GlooTransport

PLACEHOLDER = "placeholder"
"""The name of the dummy parameter in a shard that has nothing else to train."""


@dataclass(frozen=True)
class MultiGpuNode:
    """The ranks of one machine that train synchronously, with DDP or fully_shard."""

    module: nn.Module
    """The model without its DDP wrapper."""
    process_group: dist.ProcessGroup
    """The process group that DDP or fully_shard uses within the node."""
    nodes: tuple[tuple[int, ...], ...]
    """The ranks of every node, ascending."""
    rank: int
    shards: tuple[ModelShard, ...]
    """With DDP, the tensors that each rank of the node averages; with fully_shard, this rank's shard only."""

    @classmethod
    def wait_detected(cls, model: nn.Module, timeout_s: float, broadcast_buffers: bool = True) -> MultiGpuNode | None:
        """Returns the node over whose ranks `model` is wrapped or sharded, or None. Collective if there is a node.

        A wrapper over all ranks counts as a node only on a single host and with a device mesh. Raises the same
        ConfigurationError on all ranks if nodes differ in size.
        """
        model = getattr(model, "_orig_mod", model)  # unwraps torch.compile
        if isinstance(model, DistributedDataParallel):
            module, process_group = model.module, model.process_group
            has_mesh = hasattr(model, "device_mesh")
        elif isinstance(model, nn.Module) and (mesh := _mesh_of(model)) is not None:
            module, process_group, has_mesh = model, mesh.get_group(), True
        else:
            return None
        if process_group is None:
            return None
        if (world_size := dist.get_world_size()) == dist.get_world_size(process_group):
            if not (has_mesh and is_single_host(world_size)):
                return None
            if dist.get_rank() == 0:
                logging.getLogger("lasgd").warning(
                    "all ranks are on one node and wait for each other in every step, so nothing is averaged in the "
                    "background. With several nodes, or a mesh of smaller ones, lasgd averages between them"
                )
        nodes = _wait_nodes(dist.get_process_group_ranks(process_group), timeout_s)
        _check_equal_sizes(nodes)
        local = local_names(module, broadcast_buffers)
        tensors = {name: tensor for name, tensor in _local_tensors(module).items() if name not in local}
        shards = [tensors] if module is model else _partition(tensors, len(nodes[0]))
        if trainable := [tensor for tensor in tensors.values() if tensor.requires_grad]:
            shards = [_with_placeholder(shard, trainable[0]) for shard in shards]
        return cls(module, process_group, nodes, dist.get_rank(), tuple(map(ModelShard, shards)))

    @property
    def ranks(self) -> tuple[int, ...]:
        """The ranks of this node."""
        return next(ranks for ranks in self.nodes if self.rank in ranks)

    @property
    def local_rank(self) -> int:
        """The index of this rank within its node."""
        return self.ranks.index(self.rank)

    @property
    def trainable_shards(self) -> list[ModelShard]:
        """The model shards that contain trainable parameters."""
        return [shard for shard in self.shards if PLACEHOLDER not in shard._parameters]

    @property
    def local_shard(self) -> ModelShard:
        """The tensors that this rank averages with the other nodes."""
        return self.shards[self.local_rank if len(self.shards) > 1 else 0]

    def wait_groups(self, config: AveragingConfig) -> tuple[Transport, RankGroup]:
        """Returns a transport within this node, and the group of ranks with the same local rank on all nodes."""
        timeout_s, node_rank, local_rank = config.start_timeout_s, self.nodes.index(self.ranks), self.local_rank
        _, _, store, hosts_store, relay = wait_rendezvous(timeout_s)
        intra_store, options = dist.PrefixStore(f"node/{node_rank}", store), TransportOptions(hosts_store)
        intra_node = GlooTransport(intra_store, local_rank, len(self.ranks), timeout_s, options)
        try:
            inter_store = dist.PrefixStore(f"local_rank/{local_rank}", store)
            options = TransportOptions(cores=max(1, usable_cores() // ranks_sharing_cores()), relay=relay)
            inter_node = config.transport_factory(inter_store, node_rank, len(self.nodes), timeout_s, options)
        except BaseException as error:
            intra_node.leave(str(error))
            raise
        return intra_node, RankGroup.from_transport(inter_node, [ranks[local_rank] for ranks in self.nodes])


class ModelShard(nn.Module):
    """A module that holds a subset of a model's parameters and buffers, sharing their names and memory."""

    def __init__(self, tensors: Mapping[str, Tensor]):
        super().__init__()
        for name, tensor in tensors.items():
            if isinstance(tensor, nn.Parameter):  # with dots in their names, which register_parameter refuses
                self._parameters[name] = tensor
            else:
                self._buffers[name] = tensor


def _wait_nodes(local_ranks: list[int], timeout_s: float) -> tuple[tuple[int, ...], ...]:
    """Returns the ranks of every node. Collective over all ranks of the run.

    The ranks are exchanged as integers through the authenticated store. The default process group is not
    authenticated, and using it could start NCCL between hosts.
    """
    world = wait_transport(timeout_s)
    try:
        payloads = world.wait_exchange("node ranks", " ".join(map(str, local_ranks)).encode(), timeout_s)
    finally:
        world.leave()
    return tuple(sorted({tuple(sorted(map(int, payload.split()))) for payload in payloads}))


def _local_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Returns the model's parameters and persistent buffers, with tied ones once and DTensors as local shards.

    The shards are captured once, because fully_shard swaps in unsharded parameters during the forward pass.
    """
    tensors: dict[Hashable, tuple[str, Tensor]] = {}
    for name, tensor in module.state_dict(keep_vars=True).items():
        if not isinstance(tensor, Tensor):  # a module's extra state
            continue
        local = local_tensor(tensor)
        if isinstance(tensor, nn.Parameter) and local is not tensor:
            local = nn.Parameter(local, tensor.requires_grad)
        tensors.setdefault(memory_key(local), (name, local))
    return dict(tensors.values())


def _partition(tensors: Mapping[str, Tensor], n: int) -> list[dict[str, Tensor]]:
    """Partitions the trainable parameters into `n` shards of similar size.

    The first shard also gets the frozen parameters and all buffers, because DDP broadcasts buffers from that rank.
    """
    trainable = [name for name, tensor in tensors.items() if tensor.requires_grad]
    shards: list[dict[str, Tensor]] = [{} for _ in range(n)]
    shards[0] = {name: tensor for name, tensor in tensors.items() if not tensor.requires_grad}
    buffers = sum(tensor.numel() for tensor in shards[0].values() if not isinstance(tensor, nn.Parameter))
    loads = [(0 if local_rank else buffers, local_rank) for local_rank in range(n)]
    heapq.heapify(loads)
    for name in sorted(trainable, key=lambda name: -tensors[name].numel()):
        load, local_rank = loads[0]
        shards[local_rank][name] = tensors[name]
        heapq.heapreplace(loads, (load + tensors[name].numel(), local_rank))
    return shards


def _with_placeholder(shard: dict[str, Tensor], like: Tensor) -> dict[str, Tensor]:
    """Adds a one-element dummy parameter, with the dtype and device of `like`, to a shard with nothing trainable."""
    if any(tensor.requires_grad and tensor.numel() for tensor in shard.values()):
        return shard
    return shard | {PLACEHOLDER: nn.Parameter(like.detach().new_zeros(1))}


def _mesh_of(model: nn.Module) -> Any:
    """Returns the device mesh of a sharded model, or None. Raises ConfigurationError unless it is a single 1-D mesh."""
    meshes = {id(mesh): mesh for p in model.parameters() if (mesh := getattr(p, "device_mesh", None)) is not None}
    if not meshes:
        return None
    mesh = next(iter(meshes.values()))
    if len(meshes) > 1 or mesh.ndim > 1 or any(local_tensor(p) is p for p in model.parameters()):
        raise ConfigurationError(
            "the model is sharded in several ways. Shard all of it, with fully_shard(model, mesh=...) on the root "
            "module, over the ranks of one node, such as mesh=init_device_mesh(device, (nodes, ranks), "
            "mesh_dim_names=('nodes', 'ranks'))['ranks']"
        )
    return mesh


def _check_equal_sizes(nodes: tuple[tuple[int, ...], ...]) -> None:
    sizes = {len(ranks): ranks for ranks in nodes}
    if len(sizes) > 1:
        (few, smallest), *_, (many, largest) = sorted(sizes.items())
        raise ConfigurationError(
            f"nodes have different numbers of ranks: {format_ranks(smallest)} are {few}, {format_ranks(largest)} are "
            f"{many}. Start the same number of ranks on every node"
        )
