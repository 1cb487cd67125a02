"""Nodes of several ranks: within a node they wait for each other in every step, between nodes nobody waits.

Within a node torch does the work: DistributedDataParallel (DDP), or fully_shard. Between nodes lasgd does: each rank
averages a share of the model with those who have its place in the other nodes.

                place 0   place 1
    node 0      rank 0    rank 1      a row waits in every step
    node 1      rank 2    rank 3      a column averages in the background, as if there were no other

With fully_shard a rank's share is its shard. With DDP every rank has the whole model, so the ranks of a node divide its
tensors among them. What an average changes in one rank's share, the others of the node get at the same step boundary
(same_step.py). A rank for which nothing trainable is left averages a single zero, and so takes part in all rounds.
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
from lasgd.core.layout import local_tensor, memory_key
from lasgd.errors import ConfigurationError, format_ranks
from lasgd.processes.cores import ranks_sharing_cores, usable_cores
from lasgd.rendezvous.group import Group
from lasgd.rendezvous.torchrun import is_single_host, wait_rendezvous, wait_transport
from lasgd.transport.base import Transport, TransportOptions
from lasgd.transport.gloo_transport import GlooTransport

NOTHING = "nothing"
"""The name of the zero that a rank averages for which nothing trainable is left."""


@dataclass(frozen=True)
class Node:
    """The ranks that train together in every step, seen from one of them."""

    module: nn.Module
    """The model, without DDP around it."""
    process_group: dist.ProcessGroup
    """Torch's, which they wait for each other by."""
    nodes: tuple[tuple[int, ...], ...]
    """The ranks of every node, ascending."""
    rank: int
    shares: tuple[ModelShard, ...]
    """With DDP, the tensors that each rank of the node averages; with fully_shard, this rank's shard only."""

    @classmethod
    def wait_detected(cls, model: nn.Module, timeout_s: float) -> Node | None:
        """The node over whose ranks `model` is wrapped; None if it is not, or over all ranks of several hosts.

        Over all ranks of a single host, DDP counts only with a device mesh: else it is what lasgd should replace.
        To be called on all ranks, if on any. Raises the same ConfigurationError on all if nodes do not fit together.
        """
        model = getattr(model, "_orig_mod", model)  # what torch.compile was given
        if isinstance(model, DistributedDataParallel):
            module, process_group = model.module, model.process_group
            has_mesh = hasattr(model, "device_mesh")
        elif isinstance(model, nn.Module) and (mesh := _mesh_of(model)) is not None:
            module, process_group, has_mesh = model, mesh.get_group(), True
        else:
            return None
        if process_group is None:
            return None
        if (everyone := dist.get_world_size()) == dist.get_world_size(process_group):
            if not (has_mesh and is_single_host(everyone)):
                return None
            if dist.get_rank() == 0:
                logging.getLogger("lasgd").warning(
                    "all ranks are on one node and wait for each other in every step, so nothing is averaged in the "
                    "background. With several nodes, or a mesh of smaller ones, lasgd averages between them"
                )
        nodes = _wait_nodes(dist.get_process_group_ranks(process_group), timeout_s)
        _check(nodes)
        tensors = _tensors_of(module)
        shares = [tensors] if module is model else _divided(tensors, len(nodes[0]))
        if trainable := [tensor for tensor in tensors.values() if tensor.requires_grad]:
            shares = [_with_something(share, trainable[0]) for share in shares]
        return cls(module, process_group, nodes, dist.get_rank(), tuple(map(ModelShard, shares)))

    @property
    def ranks(self) -> tuple[int, ...]:
        """The ranks of this node."""
        return next(ranks for ranks in self.nodes if self.rank in ranks)

    @property
    def place(self) -> int:
        """This rank's place among them."""
        return self.ranks.index(self.rank)

    @property
    def trained(self) -> list[ModelShard]:
        """The shares of which something is trainable."""
        return [share for share in self.shares if NOTHING not in share._parameters]

    @property
    def local_shard(self) -> ModelShard:
        """What this rank averages with the other nodes."""
        return self.shares[self.place if len(self.shares) > 1 else 0]

    def wait_groups(self, config: AveragingConfig) -> tuple[Transport, Group]:
        """Returns a transport within this node, and the group of ranks with the same local rank on all nodes."""
        timeout_s, node_rank, local_rank = config.start_timeout_s, self.nodes.index(self.ranks), self.place
        _, _, store, hosts_store = wait_rendezvous(timeout_s)
        intra_store, options = dist.PrefixStore(f"node/{node_rank}", store), TransportOptions(hosts_store)
        intra_node = GlooTransport(intra_store, local_rank, len(self.ranks), timeout_s, options)
        try:
            inter_store = dist.PrefixStore(f"local_rank/{local_rank}", store)
            options = TransportOptions(cores=max(1, usable_cores() // ranks_sharing_cores()))
            inter_node = config.transport(inter_store, node_rank, len(self.nodes), timeout_s, options)
        except BaseException as error:
            intra_node.leave(str(error))
            raise
        return intra_node, Group.from_transport(inter_node, [ranks[local_rank] for ranks in self.nodes])


class ModelShard(nn.Module):
    """Some of a model's own tensors, under the names that they have there. It shares their memory."""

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


def _tensors_of(module: nn.Module) -> dict[str, Tensor]:
    """The model's parameters and persistent buffers; tied ones once, and of sharded ones this rank's shard.

    The forward pass puts whole parameters in the place of sharded ones, in another thread than the one that averages.
    So the shards are taken out here, once.
    """
    found: dict[Hashable, tuple[str, Tensor]] = {}
    for name, tensor in module.state_dict(keep_vars=True).items():
        if not isinstance(tensor, Tensor):  # a module's extra state
            continue
        own = local_tensor(tensor)
        if isinstance(tensor, nn.Parameter) and own is not tensor:
            own = nn.Parameter(own, tensor.requires_grad)
        found.setdefault(memory_key(own), (name, own))
    return dict(found.values())


def _divided(tensors: Mapping[str, Tensor], n: int) -> list[dict[str, Tensor]]:
    """Divides the trainable parameters among `n` ranks, about equally.

    The first rank also has what is frozen, and all buffers, as DDP copies them from it.
    """
    trainable = [name for name, tensor in tensors.items() if tensor.requires_grad]
    shares: list[dict[str, Tensor]] = [{} for _ in range(n)]
    shares[0] = {name: tensor for name, tensor in tensors.items() if not tensor.requires_grad}
    buffers = sum(tensor.numel() for tensor in shares[0].values() if not isinstance(tensor, nn.Parameter))
    loads = [(0 if place else buffers, place) for place in range(n)]
    heapq.heapify(loads)
    for name in sorted(trainable, key=lambda name: -tensors[name].numel()):
        load, place = loads[0]
        shares[place][name] = tensors[name]
        heapq.heapreplace(loads, (load + tensors[name].numel(), place))
    return shares


def _with_something(share: dict[str, Tensor], like: Tensor) -> dict[str, Tensor]:
    """The share, with a single zero `like` the other parameters if nothing in it is trainable."""
    if any(tensor.requires_grad and tensor.numel() for tensor in share.values()):
        return share
    return share | {NOTHING: nn.Parameter(like.detach().new_zeros(1))}


def _mesh_of(model: nn.Module) -> Any:
    """The device mesh over which the model is sharded; None if it is not.

    Raises ConfigurationError if that is not a plain row of ranks.
    """
    meshes = {id(mesh): mesh for p in model.parameters() if (mesh := getattr(p, "device_mesh", None)) is not None}
    if not meshes:
        return None
    mesh = next(iter(meshes.values()))
    if len(meshes) > 1 or mesh.ndim > 1 or any(local_tensor(p) is p for p in model.parameters()):
        raise ConfigurationError(
            "the model is sharded in several ways. Shard all of it, with fully_shard(model, mesh=...) for the whole "
            "model at last, over the ranks of one node: say mesh=init_device_mesh(device, (nodes, ranks), "
            "mesh_dim_names=('nodes', 'ranks'))['ranks']"
        )
    return mesh


def _check(nodes: tuple[tuple[int, ...], ...]) -> None:
    sizes = {len(ranks): ranks for ranks in nodes}
    if len(sizes) > 1:
        (few, least), *_, (many, most) = sorted(sizes.items())
        raise ConfigurationError(
            f"nodes have different numbers of ranks: {format_ranks(least)} are {few}, {format_ranks(most)} are "
            f"{many}. Each rank averages with those in its place in other nodes, so start as many on every node"
        )
