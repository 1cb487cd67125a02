"""The connection between the ranks of a multi-GPU node, and the broadcasts of their weights."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lasgd.averaging.tensors.flat_layout import local_names
from lasgd.errors import ConfigurationError, PeerError
from lasgd.network.messaging.protocol import Rank, decode_all, encode
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.rendezvous.torchrun import single_rank
from lasgd.network.transport.base import TransportFactory
from lasgd.network.transport.gloo import GlooTransport
from lasgd.network.transport.peers import Peers
from lasgd.system.devices import CPU
from lasgd.system.timeouts import MAX_TIMEOUT_S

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

    def wait_static_group(self, connect: TransportFactory, timeout_s: float) -> RankGroup:
        """Returns the group of the leaders of all nodes, or on a follower a mirror of it."""
        members = [ranks[0] for ranks in self.nodes]
        if self.local_rank:
            return mirror_group(self.ranks[0], members, timeout_s)
        peers = self._world.subgroup(members, "leaders")
        return RankGroup.from_transport(connect(peers, timeout_s), members)

    def close(self, reason: str | None) -> None:
        """Disconnects from all other ranks, whose errors quote `reason`."""
        self.transport.leave(reason)
        self._world.leave(reason)

    def rename(self, rank: int) -> None:
        """Records the rank that an elastic run has assigned to this process."""
        self.rank = rank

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


BUFFER_BYTES = 25 * 2**20
"""The bucket size of coalesced broadcasts."""

Place = tuple[Mapping[str, Any], str]
"""The location of a tensor: a module's dict of parameters or buffers, and the tensor's key in it.
Modules may reassign their buffers, so a reference to the tensor itself could become stale."""


class NodeWeights:
    """The model's tensors by name, and broadcasts of them over the node's process group."""

    def __init__(self, module: nn.Module, process_group: dist.ProcessGroup):
        self._process_group = process_group
        self._places: dict[str, Place] = {}  # of the persistent tensors that do not stay local
        local = local_names(module)
        for prefix, owner in module.named_modules():
            for tensors in (owner._parameters, owner._buffers):
                for key, tensor in tensors.items():
                    name = f"{prefix}.{key}".lstrip(".")
                    is_persistent = key not in owner._non_persistent_buffers_set
                    if tensor is not None and is_persistent and name not in local:
                        self._places[name] = (tensors, key)

    def tensors(self, names: Iterable[str] | None = None) -> dict[str, Any]:
        """Returns this rank's parameters and buffers with these `names`, by default all."""
        if names is None:
            names = self._places
        by_name = {}
        for name in names:
            tensors, key = self._places[name]
            by_name[name] = tensors[key]
        return by_name

    def wait_distributed(self, targets: Iterable[Tensor]) -> None:
        """Overwrites `targets` on all ranks with those of the leader. Collective."""
        detached = [target.detach() for target in targets]
        if detached and self._process_group.size() > 1:
            with torch.no_grad():
                dist._broadcast_coalesced(self._process_group, detached, BUFFER_BYTES, 0)


def mirror_group(leader: int, members: Sequence[int], timeout_s: float) -> RankGroup:
    """Returns a group without connections, which shows a follower its leader's rank and members."""
    group = RankGroup.from_transport(GlooTransport(single_rank(), timeout_s), [leader])
    group.rendezvous.mirror_leader(members, is_joining=False)
    return group


def member_module(node: MultiGpuNode) -> nn.Module:
    """Returns the module whose tensors this rank sends, which on a follower is a placeholder."""
    if node.local_rank == 0:
        return node.module
    # A replica needs a parameter. On the host, it needs no streams or pinned memory either.
    return nn.ParameterDict({"placeholder": torch.zeros(1, device=CPU)})
