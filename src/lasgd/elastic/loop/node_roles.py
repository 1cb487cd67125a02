"""The roles of the ranks of a multi-GPU node under `attach`, and the choice of a rank's role.

`wait_role` chooses it from the way in which the model is wrapped.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from lasgd.averaging.averager import Averager
from lasgd.averaging.interface.status import RankCounters, RankRequestFlags
from lasgd.averaging.node_averager import NodeAverager
from lasgd.averaging.node_group import MultiGpuNode, member_module, mirror_group
from lasgd.averaging.tensors.flat_layout import memory_key
from lasgd.elastic.data.shared_samples import BatchSplit
from lasgd.elastic.loop.role import Role
from lasgd.elastic.progress.config import AveragingConfig
from lasgd.errors import ConfigurationError
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.rendezvous.torchrun import is_single_host, wait_peers
from lasgd.system.user_input import read_variable


class NodeRank(Role):
    """The base class of a node's leader and followers. It takes ownership of `node`."""

    is_alone = False

    def __init__(self, model: nn.Module, node: MultiGpuNode, config: AveragingConfig):
        super().__init__(model)
        self.node = node
        self.module = node.module
        self.averaged = member_module(node)
        self.batch_split = BatchSplit(node.local_rank, len(node.ranks), node.wait_first)
        self._is_elastic = bool(config.lighthouse)

    def check(self, has_group: bool) -> None:
        """Raises ConfigurationError for a `group`, unless this rank connects to a lighthouse."""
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

    def create_averager(self, *arguments: Any, timeout_s: float, **options: Any) -> Averager:
        """Returns the averager that passes the leader's corrections to its followers."""
        self._averager = NodeAverager(self.node, *arguments, timeout_s=timeout_s, **options)
        return self._averager

    def _wait_ranks_assigned(self, assign: Callable[[list[int]], list[int] | None]) -> list[int]:
        """Returns the ranks of the node's processes in the run.

        The leader's `assign` derives them from the ranks that the processes were started with.
        """
        node = self.node
        started_as = int(read_variable("LASGD_RANK") or -1) if self._is_elastic else node.rank
        ranks = node.wait_first("connect", assign(node.wait_gathered("rank", started_as)))
        node.rename(ranks[node.local_rank])
        return ranks

    def request_leave(self, counters: RankCounters) -> None:
        """Makes the whole node leave at the next exchange. Signal-safe."""
        if counters.has_left:  # no exchange follows before the end of the run
            super().request_leave(counters)
        else:
            self._averager.request_at_exchange(RankRequestFlags.LEAVING)

    def wait_attached(self) -> None:
        """Gives all ranks the initial model and state of local rank 0."""
        # The collectives of DDP may time out while the leader is joining, so wait here first.
        self.node.wait_gathered("attach", None)
        self.node.weights.wait_distributed(self.node.weights.tensors().values())
        self.wait_synchronized()

    def wait_mean_distributed(
        self, model: nn.Module, state: dict[str, Tensor], mean: Tensor | None
    ) -> None:
        """Writes the leader's flat `mean` into `state`, a copy of the state dict of `model`."""
        values = {}
        if mean is not None:
            slots = self._averager.replica.layout.of(mean).slots
            values = {slot.name: slot.view_in(mean) for slot in slots if not slot.is_local}
        names = self.node.wait_first("mean_weights", list(values))

        # The keys of a state dict can differ from the tensors' names, so match them by memory.
        keys = {}
        for key, tensor in model.state_dict(keep_vars=True).items():
            if isinstance(tensor, Tensor):
                keys[memory_key(tensor)] = key
        tensors = self.node.weights.tensors(names)
        targets = {name: state[keys[memory_key(tensor)]] for name, tensor in tensors.items()}
        for name, value in values.items():
            targets[name].copy_(value)
        self.node.weights.wait_distributed(targets.values())

    def wait_synchronized(self) -> None:
        """Exchanges the status, however long the other ranks take to get here."""
        self._averager.wait_synchronized()

    def wait_loop_ended(self) -> None:
        """Passes the last local steps and requests to the leader, before the run ends."""
        self.node.wait_gathered("the end of the loop", None)
        self._averager.replica.counters.record_loop_end()
        self.wait_synchronized()

    def wait_ended(self) -> None:
        """Distributes the final average, if there is one, and the final state of the run."""
        names = []
        if self._averager.run_state.has_final_average:
            names = self._averager.replica.layout.slot_names
        names = self.node.wait_first("the end of the run", names)
        self.node.weights.wait_distributed(self.node.weights.tensors(names).values())
        self.wait_synchronized()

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
        if self._is_elastic:
            group = connect()
        else:
            group = self.node.wait_static_group(config.transport_factory, config.start_timeout_s)

        def assign(proposed: list[int]) -> list[int]:
            # Followers need ranks that no other process has, for their seeds and their files.
            return [group.rank, *map(group.rendezvous.reserve_rank, proposed[1:])]

        try:
            self._wait_ranks_assigned(assign)
            self.wait_members(group)
        except BaseException as error:
            group.leave(f"{type(error).__name__}: {error}")
            raise
        return group


class NodeFollower(NodeRank):
    """A rank that takes no part in rounds. Its replica holds only a placeholder."""

    is_member = False

    def wait_group(self, config: AveragingConfig, connect: Callable[[], RankGroup]) -> RankGroup:
        """Returns a group without connections that shows the leader's rank and members."""
        leader, *_ = self._wait_ranks_assigned(lambda proposed: None)
        group = mirror_group(leader, [leader], config.start_timeout_s)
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
    node = MultiGpuNode(wrapper.module, group, world, config.start_timeout_s)
    kind = NodeFollower if node.local_rank else NodeLeader
    return kind(model, node, config)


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
