"""The ranks of a multi-GPU node, which train synchronously and take part in the run as one member.

                local rank 0   local rank 1
    node 0      rank 0         rank 1          a row trains with DistributedDataParallel (DDP) or fully_shard
    node 1      rank 2

Local rank 0 is the node's leader. It averages the whole model like any other rank, and its
followers copy its results (intra_node_sync.py). Only with fully_shard in a static run does every
rank average its own shard, within its column. See docs/design/0029-elastic-nodes.md.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Hashable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from lasgd.library.common.cpu_cores import ranks_sharing_cores, usable_cores
from lasgd.library.common.errors import ConfigurationError, PeerError, format_ranks
from lasgd.library.common.protocol import Rank, decode_all, encode
from lasgd.library.communication.rendezvous.base import StaticRendezvous
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.communication.rendezvous.torchrun import (
    is_single_host,
    wait_rendezvous,
    wait_transport,
)
from lasgd.library.communication.transport.base import TransportOptions
from lasgd.library.communication.transport.gloo_transport import GlooTransport
from lasgd.library.config.averaging_config import MAX_TIMEOUT_S, AveragingConfig
from lasgd.library.core.flat_layout import local_names, local_tensor, memory_key
from lasgd.library.runtime.nodes.node_weights import NodeWeights


class MultiGpuNode:
    """The ranks of one machine that train synchronously.

    All of them call its `wait_...` methods in the same order.
    """

    def __init__(
        self,
        module: nn.Module,
        process_group: dist.ProcessGroup,
        is_sharded: bool,
        config: AveragingConfig,
    ):
        """Connects the ranks of the node. Collective over torch's default process group."""
        timeout_s = config.start_timeout_s
        self.process_group = process_group
        self.module = module
        """The model without its DDP wrapper."""
        self.nodes = _wait_nodes(dist.get_process_group_ranks(process_group), timeout_s)
        """The ranks of every node in torch's default process group. In an elastic run, that spans
        one machine."""
        self.ranks = next(ranks for ranks in self.nodes if dist.get_rank() in ranks)
        self.rank, self.local_rank = dist.get_rank(), self.ranks.index(dist.get_rank())
        self.weights: NodeWeights | None = None
        """Moves tensors between the leader and its followers. It is None if every rank averages its
        own shard."""
        if is_sharded and not config.lighthouse:
            _check_equal_sizes(self.nodes)
            self.averaged = _local_shards(module, config.broadcast_buffers)
        else:
            self.weights = NodeWeights(module, process_group, is_sharded, config.broadcast_buffers)
            self.averaged = (
                _placeholder(nn.Module(), module) if self.is_follower else self.weights.whole
            )
        _, _, self._store, hosts_store, self._relay = wait_rendezvous(timeout_s)
        store = dist.PrefixStore(f"node/{self.ranks[0]}", self._store)
        options = TransportOptions(hosts_store)
        self.transport = GlooTransport(store, self.local_rank, len(self.ranks), timeout_s, options)
        self._message_bytes = 1024

    @classmethod
    def wait_detected(cls, model: nn.Module, config: AveragingConfig) -> MultiGpuNode | None:
        """Returns the node over whose ranks `model` is wrapped or sharded, or None.

        Collective if there is a node.

        In a static run, a wrapper over all ranks counts as a node only on a single host and with a
        device mesh.
        """
        model = getattr(model, "_orig_mod", model)  # unwraps torch.compile
        if isinstance(model, DistributedDataParallel):
            module = model.module
            process_group = model.process_group
            has_mesh = hasattr(model, "device_mesh")
        elif isinstance(model, nn.Module) and (mesh := _mesh_of(model)) is not None:
            module = model
            process_group = mesh.get_group()
            has_mesh = True
        else:
            return None
        if process_group is None:
            return None
        if (world_size := dist.get_world_size()) == dist.get_world_size(
            process_group
        ) and not config.lighthouse:
            if not (has_mesh and is_single_host(world_size)):
                return None
            if dist.get_rank() == 0:
                logging.getLogger("lasgd").warning(
                    "all ranks are on one node and wait for each other in every step, so nothing "
                    "is averaged in the background. With several nodes, or a mesh of smaller ones, "
                    "lasgd averages between them"
                )
        return cls(module, process_group, module is model, config)

    @property
    def is_follower(self) -> bool:
        """Whether this rank averages nothing itself, because the node's leader does."""
        return self.local_rank > 0 and self.weights is not None

    def wait_static_group(self, config: AveragingConfig) -> RankGroup:
        """Returns the group of the ranks that have this local rank on all nodes of a static run."""
        store = dist.PrefixStore(f"local_rank/{self.local_rank}", self._store)
        options = TransportOptions(
            cores=max(1, usable_cores() // ranks_sharing_cores()), relay=self._relay
        )
        index = self.nodes.index(self.ranks)
        members = [ranks[self.local_rank] for ranks in self.nodes]
        transport = config.transport_factory(
            store, index, len(members), config.start_timeout_s, options
        )
        return RankGroup.from_transport(transport, members)

    def wait_introduced(self, group: RankGroup | None, config: AveragingConfig) -> RankGroup:
        """Returns the leader's `group`, or for a follower, a group without connections that has the leader's rank.

        In an elastic run, the followers get ranks that no other process has, for their seeds and
        their files.
        """
        ranks = self.wait_gathered(
            "rank", int(os.environ.get("LASGD_RANK") or -1) if config.lighthouse else self.rank
        )
        ranks = self.wait_gathered(
            "connect", group and [group.rank, *map(group.rendezvous.reserve_rank, ranks[1:])]
        )[0]
        self.rank = ranks[self.local_rank]
        if group is None:
            alone = GlooTransport(dist.HashStore(), 0, 1, config.start_timeout_s)
            group = RankGroup(StaticRendezvous(alone, ranks[:1]), config.policy)
        self.wait_members(group)
        return group

    def wait_members(self, group: RankGroup) -> None:
        """Makes the group of a follower show the leader's members, and whether the node is joining."""
        members, is_joining = self.wait_gathered("members", [group.members, group.is_joining])[0]
        if self.is_follower:
            group.rendezvous.members = tuple(members)
            group.rendezvous.is_joining = is_joining

    def wait_gathered(self, topic: str, value: Any, timeout_s: float = MAX_TIMEOUT_S) -> list[Any]:
        """Returns the JSON-serializable `value` of every rank of the node.

        Raises PeerError at once if one has exited.

        The default timeout allows for a leader that waits for other machines, with timeouts of its
        own.
        """
        payloads = self.wait_gathered_bytes(json.dumps([topic, value]).encode(), timeout_s)
        topics, values = zip(*map(json.loads, payloads), strict=True)
        if len(set(topics)) > 1:
            raise ConfigurationError(
                "the ranks of this node are at different points of the script: "
                f"{', '.join(topics)}. They must take the same steps, use equal loaders, and all "
                "call mean_weights, load_state_dict and a Checkpointer"
            )
        return list(values)

    def wait_gathered_bytes(self, payload: bytes, timeout_s: float = MAX_TIMEOUT_S) -> list[bytes]:
        """Returns the `payload` of every rank.

        It takes one all-gather, unless a payload is larger than before.
        """
        message = len(payload).to_bytes(8) + payload
        size = self._message_bytes
        while True:
            chunk = torch.frombuffer(bytearray(message[:size].ljust(size)), dtype=torch.uint8)
            received = torch.empty(len(self.ranks), size, dtype=torch.uint8)
            try:
                self.transport.wait_all_gather(chunk, received, timeout_s)
            except PeerError as error:
                raise PeerError(
                    f"rank {self.rank} has lost another rank of its node: {error}"
                ) from error
            rows = received.numpy()
            ends = [8 + int.from_bytes(row[:8].tobytes()) for row in rows]
            if max(ends) <= size:
                return [row[8:end].tobytes() for row, end in zip(rows, ends, strict=True)]
            size = max(ends)
            self._message_bytes = min(2 * size, 2**16)


def _wait_nodes(local_ranks: list[int], timeout_s: float) -> tuple[tuple[int, ...], ...]:
    """Returns the ranks of every node. Collective over all ranks of the run.

    The ranks are exchanged as integers through the authenticated store. The default process group
    is not authenticated, and using it could start NCCL between hosts.
    """
    world = wait_transport(timeout_s)
    try:
        payloads = world.wait_exchange("node ranks", encode(local_ranks), timeout_s)
    finally:
        world.leave()
    nodes = decode_all(payloads, range(world.world_size), "node ranks", schema=list[Rank])
    return tuple(sorted({tuple(sorted(ranks)) for ranks in nodes}))


def _local_shards(module: nn.Module, broadcast_buffers: bool) -> nn.Module:
    """Returns a module that shares the model's persistent buffers and this rank's shards of its parameters.

    The shards are captured once, because fully_shard swaps in unsharded parameters during the
    forward pass.
    """
    shards = nn.Module()
    local = local_names(module, broadcast_buffers)
    seen: set[Hashable] = set()
    for name, tensor in module.state_dict(keep_vars=True).items():
        if isinstance(tensor, Tensor) and name not in local and memory_key(tensor) not in seen:
            seen.add(memory_key(tensor))
            # with dots in their names, which register_parameter refuses
            if isinstance(tensor, nn.Parameter):
                shards._parameters[name] = nn.Parameter(local_tensor(tensor), tensor.requires_grad)
            else:
                shards._buffers[name] = tensor
    return (
        shards
        if any(p.requires_grad and p.numel() for p in shards.parameters())
        else _placeholder(shards, module)
    )


def _placeholder(shards: nn.Module, model: nn.Module) -> nn.Module:
    """Adds a one-element parameter to a module that has nothing to train, on the device of `model`."""
    device = next((parameter.device for parameter in model.parameters()), None)
    shards.placeholder = nn.Parameter(torch.zeros(1, device=device))
    return shards


def _mesh_of(model: nn.Module) -> Any:
    """Returns the device mesh of a sharded model, or None.

    Raises ConfigurationError unless it is a single 1-D mesh.
    """
    meshes = {
        id(mesh): mesh
        for p in model.parameters()
        if (mesh := getattr(p, "device_mesh", None)) is not None
    }
    if not meshes:
        return None
    mesh = next(iter(meshes.values()))
    if len(meshes) > 1 or mesh.ndim > 1 or any(local_tensor(p) is p for p in model.parameters()):
        raise ConfigurationError(
            "the model is sharded in several ways. Shard all of it, with fully_shard(model, "
            "mesh=...) on the root module, over the ranks of one node, such as "
            "mesh=init_device_mesh(device, (nodes, ranks), mesh_dim_names=('nodes', "
            "'ranks'))['ranks']"
        )
    return mesh


def _check_equal_sizes(nodes: tuple[tuple[int, ...], ...]) -> None:
    sizes = {len(ranks): ranks for ranks in nodes}
    if len(sizes) > 1:
        (few, smallest), *_, (many, largest) = sorted(sizes.items())
        raise ConfigurationError(
            f"nodes have different numbers of ranks: {format_ranks(smallest)} are {few}, "
            f"{format_ranks(largest)} are {many}. With fully_shard, start the same number on every "
            "node, or make the run elastic"
        )
