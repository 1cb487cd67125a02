"""The connection between the ranks of a multi-GPU node."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from lasgd.averaging.nodes.weight_copies import NodeWeights
from lasgd.elastic.state.config import MAX_TIMEOUT_S, AveragingConfig
from lasgd.errors import ConfigurationError, PeerError
from lasgd.network.messaging.protocol import Rank, decode_all, encode
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.transport.gloo import GlooTransport
from lasgd.network.transport.peers import Peers
from lasgd.system.user_input import read_variable

Nodes = tuple[tuple[int, ...], ...]
"""The ranks of every node in torch's default process group, which in an elastic run spans only one
machine."""

LENGTH_BYTES = 8
"""The size of the length field that precedes a payload."""
MAX_MESSAGE_BYTES = 2**16
"""The maximum size of the first all-gather of an exchange. Larger payloads are rare, so they take a
second all-gather instead of slowing down every exchange."""


class MultiGpuNode:
    """The ranks of one machine that train synchronously.

    All ranks of the node must call the `wait_...` methods in the same order.
    """

    def __init__(
        self, module: nn.Module, process_group: dist.ProcessGroup, world: Peers, timeout_s: float
    ):
        """Connects the ranks of the node. Collective over `world`, of which it takes ownership."""
        self.module = module
        """The model without its DDP wrapper."""
        self.weights = NodeWeights(module, process_group)
        self._world = world
        self.nodes = _wait_nodes(self._world, process_group, timeout_s)
        self.ranks = next(ranks for ranks in self.nodes if dist.get_rank() in ranks)
        self.local_rank = self.ranks.index(dist.get_rank())
        self.rank = dist.get_rank()
        """The rank of this process in the run."""
        self.transport = GlooTransport(self._world.subgroup(self.ranks, "node"), timeout_s)
        self._message_bytes = LENGTH_BYTES

    def wait_static_group(self, config: AveragingConfig) -> RankGroup:
        """Returns the group of the leaders of all nodes of a static run."""
        members = [ranks[0] for ranks in self.nodes]
        peers = self._world.subgroup(members, "leaders")
        transport = config.transport_factory(peers, config.start_timeout_s)
        return RankGroup.from_transport(transport, members)

    def close(self, reason: str | None) -> None:
        """Disconnects from all other ranks, whose errors quote `reason`."""
        self.transport.leave(reason)
        self._world.leave(reason)

    def wait_ranks_assigned(
        self, config: AveragingConfig, assign: Callable[[list[int]], list[int] | None]
    ) -> list[int]:
        """Returns the ranks of the node's processes in the run, and sets `rank`.

        The leader's `assign` derives them from the ranks that the processes were started with.
        """
        started_as = self.rank
        if config.lighthouse:
            started_as = int(read_variable("LASGD_RANK") or -1)
        proposed = self.wait_gathered("rank", started_as)
        ranks = self.wait_first("connect", assign(proposed))
        self.rank = ranks[self.local_rank]
        return ranks

    def wait_first(self, topic: str, value: Any) -> Any:
        """Returns the JSON-serializable `value` of local rank 0. See `wait_gathered`."""
        return self.wait_gathered(topic, value)[0]

    def wait_gathered(self, topic: str, value: Any, timeout_s: float = MAX_TIMEOUT_S) -> list[Any]:
        """Returns the JSON-serializable `value` of every rank of the node.

        The default timeout allows for a leader that waits for other machines, with timeouts of its
        own. Raises PeerError at once if a rank has exited, and ConfigurationError if a rank passes
        a different `topic`.
        """
        payloads = self._wait_gathered_bytes(json.dumps([topic, value]).encode(), timeout_s)
        topics, values = zip(*map(json.loads, payloads), strict=True)
        if len(set(topics)) > 1:
            raise ConfigurationError(
                "the ranks of this node are at different points of the script: "
                f"{', '.join(topics)}. They must take the same steps, use equal loaders, and all "
                "call mean_weights and register_state"
            )
        return list(values)

    def _wait_gathered_bytes(self, payload: bytes, timeout_s: float) -> list[bytes]:
        """Returns the `payload` of every rank.

        The exchange takes one all-gather, or two if a payload is larger than the earlier payloads.
        """
        message = len(payload).to_bytes(LENGTH_BYTES) + payload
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
            ends = [LENGTH_BYTES + int.from_bytes(row[:LENGTH_BYTES].tobytes()) for row in rows]
            if max(ends) <= size:
                return [
                    row[LENGTH_BYTES:end].tobytes() for row, end in zip(rows, ends, strict=True)
                ]
            # All ranks have seen the same lengths, so all repeat the all-gather with the same size.
            size = max(ends)
            self._message_bytes = min(2 * size, MAX_MESSAGE_BYTES)


def _wait_nodes(world: Peers, process_group: dist.ProcessGroup, timeout_s: float) -> Nodes:
    """Returns the ranks of every node, given this node's `process_group`. Collective over `world`.

    The ranks are exchanged as integers in authenticated messages. The default process group
    is not authenticated, and using it could start NCCL between hosts.
    """
    own_ranks = [dist.get_rank()]
    if process_group.size() > 1:  # a group of one rank need not be known to PyTorch
        own_ranks = dist.get_process_group_ranks(process_group)
    payloads = world.wait_exchange("node ranks", encode(own_ranks), timeout_s)
    nodes = decode_all(payloads, range(world.world_size), "node ranks", schema=list[Rank])
    return tuple(sorted({tuple(sorted(ranks)) for ranks in nodes}))
