"""The algorithms of the collectives, for networks on which latency and bytes are expensive.

Ranks send directly to each other, and not around a ring. In an all-reduce and in a broadcast, only
one rank of each machine uses the network. Every function blocks, and may raise PeerError.

Each collective sends and receives its tensors through an `Operation`.
"""

from __future__ import annotations

import functools
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lasgd.common.errors import PeerError
from lasgd.communication.backend.rank_environment import Launch
from lasgd.communication.network.messenger import Messenger
from lasgd.communication.transport.p2p import as_bytes

CHECKSUM_BYTES = 4
END_CHANNEL = "end"
"""The channel on which a process announces its exit. A closed connection does not prove an exit,
because an outage closes connections too."""
POLL_INTERVAL_S = 0.5
LAUNCHER_LEAD_S = 5.0
"""How much longer than its launcher a rank waits for a silent peer. The launcher should report the
failure first, because it knows the cause."""


class Members(NamedTuple):
    """The ranks of one process group, and how this process reaches them."""

    launch: Launch
    messenger: Messenger
    names: list[str]
    """The name of each global rank's messenger."""
    ranks: list[int]
    """The global rank of each rank of the group."""
    channel: str
    timeout_s: float
    """The program's timeout for a collective."""
    ended: set[str]
    """The `names` of the ranks whose processes are known to have ended. All groups share this
    set."""


class Operation:
    """Sends and receives one rank's tensors in one collective.

    Peers are given by their ranks in the group. The messages between two ranks keep their order.
    Each message ends with a checksum of the collective's name and number and of the tensor's dtype.
    The receiver checks the checksum and the size, so ranks that disagree get an error.
    """

    def __init__(self, members: Members, name: str, key: str = ""):
        """`name` must be equal on all ranks. Operations with the same `key` must not overlap."""
        self.rank = members.ranks.index(members.launch.rank)
        self.hosts = [members.launch.hosts[rank] for rank in members.ranks]
        self.ranks = range(len(members.ranks))
        self._names = [members.names[rank] for rank in members.ranks]
        self._members = members
        self._name = name
        self._key = key
        self._sending: list[tuple[int, threading.Event]] = []

    def send(self, tensor: Tensor, peers: Iterable[int]) -> None:
        """Queues a copy of `tensor`, which may be on any device. A rank may send to itself."""
        values, content, checksum = self._allocate(tensor)
        values.copy_(tensor)
        content[-CHECKSUM_BYTES:] = checksum
        members = self._members
        for peer in peers:
            event = members.messenger.send(self._names[peer], members.channel, self._key, content)
            self._sending.append((peer, event))

    def wait_tensor(self, peer: int, like: Tensor) -> Tensor:
        """Returns a new CPU tensor from `peer`, with the shape and dtype of `like`."""
        members = self._members
        receive = functools.partial(
            members.messenger.wait_receive, members.channel, self._key, source=self._names[peer]
        )
        values, content, checksum = self._allocate(like)
        message = self._wait(peer, receive)
        if message.size == len(content):
            message.copy_to(content)
            if content[-CHECKSUM_BYTES:] == checksum:
                return values
        raise self._error(
            peer,
            f"has called another collective, or has not passed {like.numel():,} elements of "
            f"{like.dtype}. All ranks must call the same collectives in the same order",
        )

    def wait_into(self, peer: int, tensor: Tensor) -> None:
        """Overwrites `tensor` with the next tensor from `peer`."""
        # As with PyTorch's backends, autograd must not count this as a modification.
        tensor.data.copy_(self.wait_tensor(peer, tensor))

    def wait_sent(self) -> None:
        """Waits until all messages are on their way, which bounds the memory of the queues."""
        for peer, event in self._sending:
            self._wait(peer, event.wait)

    def _allocate(self, like: Tensor) -> tuple[Tensor, memoryview, bytes]:
        """Returns a message as a tensor and as bytes, and the checksum that must end it."""
        buffer = torch.empty(like.numel() + CHECKSUM_BYTES, dtype=like.dtype, device="cpu")
        values = buffer[:-CHECKSUM_BYTES].view(like.shape)
        content = as_bytes(buffer)[: values.nbytes + CHECKSUM_BYTES]
        checksum = zlib.crc32(f"{self._name} {like.dtype}".encode())
        return values, content, checksum.to_bytes(CHECKSUM_BYTES)

    def _wait(self, peer: int, poll: Callable[[float], Any]) -> Any:
        members = self._members
        name = self._names[peer]
        begin_s = time.perf_counter()
        while not (result := poll(POLL_INTERVAL_S)):
            if name in members.ended:
                raise self._error(peer, "has ended without calling it. All ranks must call it")
            # One more poll follows, for a message that has arrived just before the exit notice.
            if members.messenger.wait_receive(END_CHANNEL, "", 0, source=name) is not None:
                members.ended.add(name)
            link = members.messenger.link(name)
            waited_s = time.perf_counter() - begin_s
            limit_s = members.launch.timeout_s or members.timeout_s
            if link.has_exited:
                limit_s = 0.0
            if min(waited_s, link.silent_s) > limit_s + LAUNCHER_LEAD_S:
                raise self._error(peer, "was killed, or does not respond. See its output")
            if min(waited_s, link.stalled_s) > members.timeout_s:
                problem = f"has not called it within the group's timeout of {members.timeout_s:g} s"
                raise self._error(peer, problem)
        return result

    def _error(self, peer: int, problem: str) -> PeerError:
        return PeerError(f"{self._name}: rank {self._members.ranks[peer]} {problem}")


MAX_UNSHARDED_BYTES = 2**12
"""A tensor above this size is reduced in shards, which takes two hops but fewer bytes."""

REDUCTIONS = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}


def all_reduce(operation: Operation, tensors: Sequence[Tensor], reduction: str) -> None:
    """Replaces each tensor by its reduction, which is bit-identical on all ranks."""
    node, leaders = _find_nodes(operation, root=0)
    for tensor in tensors:
        operation.send(tensor, node[:1])
        if operation.rank in leaders:
            total = _wait_reduced(operation, node, tensor, reduction)
            total = _all_reduce_among(operation, leaders, total, reduction)
            operation.send(_finish(operation, total, reduction), node)
        operation.wait_into(node[0], tensor)


def barrier(operation: Operation, _: Sequence[Tensor]) -> None:
    """Returns when all ranks have reached the barrier."""
    all_reduce(operation, [torch.empty(0, device="cpu")], "SUM")


def _all_reduce_among(
    operation: Operation, ranks: Sequence[int], tensor: Tensor, reduction: str
) -> Tensor:
    if len(ranks) <= 2 or tensor.nbytes <= MAX_UNSHARDED_BYTES:
        operation.send(tensor, ranks)
        return _wait_reduced(operation, ranks, tensor, reduction)
    shards = dict(zip(ranks, tensor.view(-1).tensor_split(len(ranks)), strict=True))
    for peer, shard in shards.items():
        operation.send(shard, [peer])
    operation.send(_wait_reduced(operation, ranks, shards[operation.rank], reduction), ranks)
    for peer, shard in shards.items():
        operation.wait_into(peer, shard)
    return tensor


def broadcast(operation: Operation, tensors: Sequence[Tensor], root: int) -> None:
    """Overwrites each tensor with the value that it has on the rank `root`."""
    (leader, *followers), leaders = _find_nodes(operation, root)
    for tensor in tensors:
        if operation.rank == root:
            operation.send(tensor, leaders[1:] + followers)
        elif operation.rank == leader:
            operation.wait_into(root, tensor)
            operation.send(tensor, followers)
        else:
            operation.wait_into(leader, tensor)


def gather(
    operation: Operation, outputs: Sequence[Tensor], tensor: Tensor, roots: Sequence[int]
) -> None:
    """Sends `tensor` to the `roots`, which pass one output for each rank."""
    operation.send(tensor, roots)
    for peer, output in enumerate(outputs):
        operation.wait_into(peer, output)


def scatter(
    operation: Operation, outputs: Sequence[Tensor], inputs: Sequence[Tensor], roots: Sequence[int]
) -> None:
    """Receives one output from each of the `roots`, which pass one input for each rank."""
    for peer, tensor in enumerate(inputs):
        operation.send(tensor, [peer])
    for peer, output in zip(roots, outputs, strict=True):
        operation.wait_into(peer, output)


def reduce(
    operation: Operation, outputs: Sequence[Tensor], inputs: dict[int, Tensor], reduction: str
) -> None:
    """Reduces `inputs[rank]` of all ranks into the only output of that rank."""
    for peer, tensor in inputs.items():
        operation.send(tensor, [peer])
    if operation.rank in inputs:
        total = _wait_reduced(operation, operation.ranks, outputs[0], reduction)
        outputs[0].data.copy_(_finish(operation, total, reduction))


def _wait_reduced(
    operation: Operation, ranks: Sequence[int], like: Tensor, reduction: str
) -> Tensor:
    """Reduces one tensor of each rank, in a fixed order so that all ranks round alike."""
    total = operation.wait_tensor(ranks[0], like)
    for peer in ranks[1:]:
        REDUCTIONS[reduction](total, operation.wait_tensor(peer, like), out=total)
    return total


def _finish(operation: Operation, total: Tensor, reduction: str) -> Tensor:
    if reduction == "AVG":
        rounding = None if total.is_floating_point() else "trunc"
        total.div_(len(operation.ranks), rounding_mode=rounding)
    return total


def _find_nodes(operation: Operation, root: int) -> tuple[list[int], list[int]]:
    """Returns the ranks of this machine, and the first rank of each machine. `root` comes first."""
    nodes: dict[str, list[int]] = {}
    for rank in dict.fromkeys([root, *operation.ranks]):
        nodes.setdefault(operation.hosts[rank], []).append(rank)
    return nodes[operation.hosts[operation.rank]], [node[0] for node in nodes.values()]
