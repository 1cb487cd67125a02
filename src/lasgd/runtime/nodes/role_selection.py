"""The leader and follower roles on a multi-GPU node, and the choice of a rank's role.

`wait_role` chooses the role from the way in which the model is wrapped.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from lasgd.algorithms.registry import Algorithm
from lasgd.averaging.nodes.local_group import MultiGpuNode
from lasgd.averaging.nodes.step_sync import NodeSync
from lasgd.elastic.data.shared_samples import BatchSplit
from lasgd.elastic.loop.role import LoopSync, Role
from lasgd.elastic.state.config import AveragingConfig
from lasgd.errors import ConfigurationError
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.rendezvous.torchrun import is_single_host, single_rank, wait_peers
from lasgd.network.transport.gloo import GlooTransport
from lasgd.network.transport.peers import Peers
from lasgd.runtime.engine.rank_context import RankContext
from lasgd.system.devices import CPU


class NodeRank(Role):
    """The base class of a node's leader and followers. It takes ownership of `node`."""

    is_alone = False

    def __init__(self, model: nn.Module, node: MultiGpuNode, config: AveragingConfig):
        super().__init__(model)
        self.node = node
        self.module = node.module
        self.averaged = node.module
        self.batch_split = BatchSplit(node.local_rank, len(node.ranks), node.wait_first)
        self._is_elastic = bool(config.lighthouse)

    def check(self, algorithm: Algorithm, has_group: bool) -> None:
        """Raises ConfigurationError for a baseline algorithm, or for an unusable `group`."""
        if not algorithm.supports_fragments:
            raise ConfigurationError(
                f"{algorithm.name} averages whole replicas; only lasgd averages nodes of several "
                "ranks"
            )
        connects_to_lighthouse = self._is_elastic and self.is_member
        if has_group and not connects_to_lighthouse:
            raise ConfigurationError(
                "nodes of several ranks create their own groups; remove the argument `group`"
            )

    def wait_batch_size(self, batch_size: int) -> int:
        """Returns the sum of the batch sizes of the node's ranks."""
        return sum(self.node.wait_gathered("batch_size", batch_size))

    def wait_members(self, group: RankGroup) -> None:
        """Sends the members to the followers."""
        self.node.wait_gathered("members", [group.members, group.is_joining])

    def wait_first(self, topic: str, value: Any) -> Any:
        """Returns the JSON-serializable `value` of local rank 0."""
        return self.node.wait_first(topic, value)

    def create_sync(self, context: RankContext, reset_optimizers: Callable[[], None]) -> LoopSync:
        """Returns the synchronization that passes the leader's corrections to its followers."""
        return NodeSync(context, reset_optimizers, self.node)

    def rank_in(self, group: RankGroup) -> int:
        """Returns the rank of this process. The run identifies a node by its leader's rank."""
        return self.node.rank

    def data_shard(self, group: RankGroup, members: Sequence[int]) -> tuple[int, int]:
        """Returns the index of this process among all processes, and the number of processes."""
        if not self._is_elastic:
            return self.node.rank, sum(map(len, self.node.nodes))
        # The sizes of other machines are unknown in an elastic run, and assumed to be equal.
        index, count = super().data_shard(group, members)
        size = len(self.node.ranks)
        return index * size + self.node.local_rank, count * size

    def close(self, reason: str | None = None) -> None:
        """Disconnects from the other ranks of the node, whose errors quote `reason`."""
        self.node.close(reason)


class NodeLeader(NodeRank):
    """Local rank 0, which is the member of the run and distributes the results to its followers."""

    def wait_group(self, config: AveragingConfig, connect: Callable[[], RankGroup]) -> RankGroup:
        """Connects to the other members, and tells the followers their ranks and the members."""
        group = connect() if self._is_elastic else self.node.wait_static_group(config)

        def assign(proposed: list[int]) -> list[int]:
            # Followers need ranks that no other process has, for their seeds and their files.
            return [group.rank, *map(group.rendezvous.reserve_rank, proposed[1:])]

        try:
            self.node.wait_ranks_assigned(config, assign)
            self.wait_members(group)
        except BaseException as error:
            group.leave(f"{type(error).__name__}: {error}")
            raise
        return group


class NodeFollower(NodeRank):
    """A rank that takes no part in rounds. Its replica holds only a placeholder."""

    is_member = False

    def __init__(self, model: nn.Module, node: MultiGpuNode, config: AveragingConfig):
        super().__init__(model, node, config)
        # A replica needs a parameter. On the host, it needs no streams or pinned memory either.
        self.averaged = nn.ParameterDict({"placeholder": torch.zeros(1, device=CPU)})

    def wait_group(self, config: AveragingConfig, connect: Callable[[], RankGroup]) -> RankGroup:
        """Returns a group without connections that shows the leader's rank and members."""
        leader, *_ = self.node.wait_ranks_assigned(config, lambda proposed: None)
        unconnected = GlooTransport(single_rank(), config.start_timeout_s)
        group = RankGroup.from_transport(unconnected, [leader])
        group.is_elastic = self._is_elastic
        self.wait_members(group)
        return group

    def wait_members(self, group: RankGroup) -> None:
        """Makes `group` show the leader's members, and whether the node is joining."""
        members, is_joining = self.node.wait_first("members", None)
        group.rendezvous.mirror_leader(members, is_joining)


def wait_role(model: nn.Module, config: AveragingConfig) -> Role:
    """Returns this rank's role. Collective if `model` spans a node. Raises ConfigurationError."""
    wrapper: Any = getattr(model, "_orig_mod", model)  # unwraps torch.compile
    group = wrapper.process_group if isinstance(wrapper, DistributedDataParallel) else None
    if group is None or not _is_node(wrapper, config):
        return Role(model)
    world = wait_peers(config.start_timeout_s)
    return wait_node_role(model, wrapper.module, group, world, config)


def wait_node_role(
    model: nn.Module,
    module: nn.Module,
    process_group: dist.ProcessGroup,
    world: Peers,
    config: AveragingConfig,
) -> Role:
    """Returns the role of a rank in the node of `process_group`. Collective over `world`."""
    node = MultiGpuNode(module, process_group, world, config.start_timeout_s)
    if node.local_rank == 0:
        return NodeLeader(model, node, config)
    return NodeFollower(model, node, config)


def _is_node(wrapper: Any, config: AveragingConfig) -> bool:
    """Returns False for a wrapper over all ranks of a static run, which lasgd should replace."""
    world_size = dist.get_world_size()
    if config.lighthouse or dist.get_world_size(wrapper.process_group) != world_size:
        return True
    # A script that was written for several nodes should also run on a single one.
    if not (hasattr(wrapper, "device_mesh") and is_single_host(world_size)):
        return False
    if dist.get_rank() == 0:
        logging.getLogger("lasgd").warning(
            "all ranks are on one node and wait for each other in every step, so nothing is "
            "averaged in the background. With several nodes, or a mesh of smaller ones, lasgd "
            "averages between them"
        )
    return True
