"""The algorithms of the collectives, for networks on which latency and bytes are expensive.

Ranks send directly to each other, and not around a ring. In an all-reduce and in a broadcast, only
one rank of each machine uses the network. Every function blocks, and may raise PeerError.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from lasgd.library.communication.backend.operation import Operation

MAX_UNSHARDED_BYTES = 2**12
"""A larger tensor is reduced in shards, which takes two hops but fewer bytes."""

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
    """Returns when all ranks have called it."""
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
    """Gives each tensor its value on `root`."""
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
