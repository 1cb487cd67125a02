"""The roles of the ranks of a multi-GPU node."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from lasgd.library.algorithms.registry import Algorithm
from lasgd.library.common.devices import CPU
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.communication.rendezvous.torchrun import single_rank
from lasgd.library.communication.transport.gloo_transport import GlooTransport
from lasgd.library.config.averaging_config import AveragingConfig
from lasgd.library.runtime.data.shared_data import BatchSplit
from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.nodes.loop_sync import LoopSync
from lasgd.library.runtime.nodes.multi_gpu_node import MultiGpuNode
from lasgd.library.runtime.nodes.node_sync import FollowerSync, NodeSync
from lasgd.library.runtime.nodes.node_weights import NodeWeights
from lasgd.library.runtime.nodes.role import Role


class NodeRank(Role):
    """What all ranks of a node have in common. It takes ownership of `node`."""

    is_alone = False

    def __init__(
        self, model: nn.Module, node: MultiGpuNode, config: AveragingConfig, weights: NodeWeights
    ):
        super().__init__(model)
        self.node = node
        self.weights = weights
        self.module = node.module
        self.whole = weights.whole
        self.averaged = weights.whole
        self.averages_a_copy = weights.is_sharded
        self.batch_split = BatchSplit(node.local_rank, len(node.ranks), node.wait_first)
        self._is_elastic = bool(config.lighthouse)

    def check(self, algorithm: Algorithm, has_group: bool) -> None:
        """Raises ConfigurationError for a baseline algorithm, or for a group that it cannot use."""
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

    def wait_loaded(self) -> None:
        """Updates the leader's copy of a sharded model."""
        self.weights.wait_collected()

    def rank_in(self, group: RankGroup) -> int:
        """Returns the rank of this process. The node is a member under that of its leader."""
        return self.node.rank

    def data_shard(self, group: RankGroup, members: Sequence[int]) -> tuple[int, int]:
        """Returns the index of this process among all processes, and their number."""
        if not self._is_elastic:
            return self.node.rank, sum(map(len, self.node.nodes))
        # The sizes of other machines are unknown in an elastic run, and assumed to be equal.
        index, count = super().data_shard(group, members)
        size = len(self.node.ranks)
        return index * size + self.node.local_rank, count * size

    def trained_tensor(self, averaged: Tensor) -> Tensor:
        """Returns the tensor of `module` for which a tensor of the leader's copy stands."""
        return self.weights.originals.get(id(averaged), averaged)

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

    def create_sync(self, context: RankContext, reset_optimizers: Callable[[], None]) -> LoopSync:
        """Returns the synchronization that distributes corrections to the followers."""
        return NodeSync(context, reset_optimizers, self.node, self.weights)


class NodeFollower(NodeRank):
    """A rank that takes no part in rounds. Its replica holds only a placeholder."""

    is_member = False

    def __init__(
        self, model: nn.Module, node: MultiGpuNode, config: AveragingConfig, weights: NodeWeights
    ):
        super().__init__(model, node, config, weights)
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

    def create_sync(self, context: RankContext, reset_optimizers: Callable[[], None]) -> LoopSync:
        """Returns the synchronization that receives corrections from the leader."""
        return FollowerSync(context, reset_optimizers, self.node, self.weights)
