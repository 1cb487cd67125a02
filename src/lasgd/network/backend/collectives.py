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
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lasgd.errors import PeerError
from lasgd.network.backend.rank_environment import Launch
from lasgd.network.messaging.messenger import Messenger
from lasgd.network.transport.peers import as_bytes

CHECKSUM_BYTES = 4
PIECE_BYTES = 2**21
"""The size of a message. The allocator reuses such memory, whereas a whole tensor would get new
pages, whose faults take longer than encryption."""
END_CHANNEL = "end"
"""The channel on which a process announces its exit. A closed connection does not prove an exit,
because an outage closes connections too."""
POLL_INTERVAL_S = 0.5
LAUNCHER_LEAD_S = 5.0
"""How much longer than its launcher a rank waits for a silent peer. The launcher should report the
failure first, because it knows the cause."""
EXIT_LEAD_S = 2.0
"""The same for a peer that has exited. If its launcher has died too, a restart waits for this."""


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
    Each message ends with a checksum of the collective's name and number and of the tensor's dtype
    and size. The receiver checks it, so ranks that disagree get an error.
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

    def send(self, tensor: Tensor, peers: Sequence[int]) -> None:
        """Queues a copy of `tensor`, which may be on any device. A rank may send to itself."""
        if not peers:
            return
        members = self._members
        for piece in _pieces(tensor.data.contiguous()):
            values, content = _allocate(piece)
            values.copy_(piece)
            content[-CHECKSUM_BYTES:] = self._checksum(tensor)
            for peer in peers:
                name = self._names[peer]
                event = members.messenger.send(name, members.channel, self._key, content)
                self._sending.append((peer, event))

    def wait_piece(self, peer: int, like: Tensor, whole: Tensor) -> Tensor:
        """Returns the next piece from `peer` on the CPU, for the piece `like` of `whole`."""
        members = self._members
        receive = functools.partial(
            members.messenger.wait_receive, members.channel, self._key, source=self._names[peer]
        )
        message = self._wait(peer, receive)
        values, content = _allocate(like)
        if message.size == len(content):
            message.copy_to(content)
            if content[-CHECKSUM_BYTES:] == self._checksum(whole):
                return values
        raise self._error(
            peer,
            f"has called another collective, or has not passed {whole.numel():,} elements of "
            f"{whole.dtype}. All ranks must call the same collectives in the same order",
        )

    def wait_into(self, peer: int, tensor: Tensor) -> None:
        """Overwrites `tensor` with the next tensor from `peer`."""
        # As with PyTorch's backends, autograd must not count this as a modification.
        target = tensor.data.contiguous()
        for piece in _pieces(target):
            piece.copy_(self.wait_piece(peer, piece, target))
        tensor.data.copy_(target)

    def wait_source(self, accepts: Callable[[int], bool]) -> int:
        """Returns an accepted peer from which a message has arrived, without receiving it."""
        members = self._members
        others = {name: peer for peer, name in enumerate(self._names) if peer != self.rank}
        deadline_s = time.perf_counter() + members.timeout_s

        def is_accepted(name: str) -> bool:
            return name in others and accepts(others[name])

        while time.perf_counter() < deadline_s:
            # An exit notice arrives after the last message of its rank.
            have_all_ended = all(map(self._has_ended, others))
            name = members.messenger.wait_source(
                members.channel, self._key, POLL_INTERVAL_S, is_accepted
            )
            if name:
                return others[name]
            if have_all_ended:
                raise PeerError(f"{self._name}: all other ranks have ended without calling send")
        raise PeerError(
            f"{self._name}: no rank has called send within the group's timeout of "
            f"{members.timeout_s:g} s"
        )

    def wait_sent(self) -> None:
        """Waits until all messages are on their way, which bounds the memory of the queues."""
        for peer, event in self._sending:
            self._wait(peer, event.wait)

    def _checksum(self, tensor: Tensor) -> bytes:
        description = f"{self._name} {tensor.dtype} {tensor.numel()}"
        return zlib.crc32(description.encode()).to_bytes(CHECKSUM_BYTES)

    def _wait(self, peer: int, poll: Callable[[float], Any]) -> Any:
        members = self._members
        name = self._names[peer]
        begin_s = time.perf_counter()
        has_ended = name in members.ended
        while not (result := poll(POLL_INTERVAL_S)):
            if has_ended:
                raise self._error(peer, "has ended without calling it. All ranks must call it")
            # One more poll follows, for a message that has arrived just before the exit notice.
            has_ended = self._has_ended(name)
            link = members.messenger.link(name)
            waited_s = time.perf_counter() - begin_s
            limit_s = (members.launch.timeout_s or members.timeout_s) + LAUNCHER_LEAD_S
            if link.has_exited:
                limit_s = EXIT_LEAD_S
            if min(waited_s, link.silent_s) > limit_s:
                raise self._error(peer, "was killed, or does not respond. See its output")
            if min(waited_s, link.stalled_s) > members.timeout_s:
                problem = f"has not called it within the group's timeout of {members.timeout_s:g} s"
                raise self._error(peer, problem)
        return result

    def _has_ended(self, name: str) -> bool:
        members = self._members
        if members.messenger.wait_receive(END_CHANNEL, "", 0, source=name) is not None:
            members.ended.add(name)
        return name in members.ended

    def _error(self, peer: int, problem: str) -> PeerError:
        return PeerError(f"{self._name}: rank {self._members.ranks[peer]} {problem}")


def _pieces(tensor: Tensor) -> Sequence[Tensor]:
    """Returns flat views of a contiguous tensor, one for each message."""
    return tensor.view(-1).split(PIECE_BYTES // tensor.element_size())


def _allocate(like: Tensor) -> tuple[Tensor, memoryview]:
    """Returns the memory of a message as a flat tensor, and as bytes with room for a checksum."""
    buffer = torch.empty(like.numel() + CHECKSUM_BYTES, dtype=like.dtype, device="cpu")
    return buffer[:-CHECKSUM_BYTES], as_bytes(buffer)[: like.nbytes + CHECKSUM_BYTES]


MAX_UNSHARDED_BYTES = 2**12
"""A tensor above this size is reduced in shards, which takes two hops but fewer bytes."""

REDUCTIONS = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PREMUL_SUM": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}


class Reduction(NamedTuple):
    """How the tensors of the ranks are combined."""

    name: str
    """A key of `REDUCTIONS`."""
    factor: float = 1.0
    """The number by which this rank first multiplies its tensor."""

    def for_tensor(self, tensor: Tensor, ranks: int) -> Reduction:
        """Returns the same reduction in a form that does not overflow in the tensor's dtype."""
        if self.name == "AVG" and tensor.dtype == torch.float16:
            return Reduction("PREMUL_SUM", 1 / ranks)  # as in NCCL
        return self

    def scaled(self, tensor: Tensor) -> Tensor:
        """Returns this rank's term, which is `tensor` itself unless there is a factor."""
        if self.factor == 1:
            return tensor.data
        return tensor.data.cpu() * self.factor


def all_reduce(operation: Operation, tensors: Sequence[Tensor], requested: Reduction) -> None:
    """Replaces each tensor by its reduction, which is bit-identical on all ranks."""
    (leader, *followers), leaders = _find_nodes(operation, root=0)
    for tensor in tensors:
        if tensor.is_sparse:
            _all_reduce_sparse(operation, tensor)
            continue
        reduction = requested.for_tensor(tensor, len(operation.ranks))
        term = reduction.scaled(tensor)
        if operation.rank != leader:
            operation.send(term, [leader])
            operation.wait_into(leader, tensor)
            continue
        total = term.cpu().contiguous()  # which is usually the tensor itself
        _wait_reduced(operation, [leader, *followers], total, reduction)
        _all_reduce_among(operation, leaders, total, reduction)
        operation.send(_finish(operation, total, reduction), followers)
        tensor.data.copy_(total)


def barrier(operation: Operation, _: Sequence[Tensor]) -> None:
    """Returns when all ranks have reached the barrier."""
    all_reduce(operation, [torch.empty(0, device="cpu")], Reduction("SUM"))


def monitored_barrier(operation: Operation, _: Sequence[Tensor]) -> None:
    """Like `barrier`, but each rank waits for every other, so an error names the missing rank."""
    nothing = torch.empty(0, device="cpu")
    gather(operation, [nothing] * len(operation.ranks), nothing, operation.ranks)


def _all_reduce_sparse(operation: Operation, tensor: Tensor) -> None:
    """Sums COO tensors. As in Gloo, each rank gathers the elements of all ranks."""
    own = tensor.detach().cpu().coalesce()
    count = torch.tensor(len(own.values()), device="cpu")
    for part in (count, own.indices(), own.values()):
        operation.send(part, operation.ranks)
    # In inference mode, the program would get indices and values that it cannot modify.
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        terms = (_wait_sparse(operation, peer, own) for peer in operation.ranks)
        tensor.copy_(functools.reduce(torch.add, terms).coalesce())


def _wait_sparse(operation: Operation, peer: int, like: Tensor) -> Tensor:
    """Returns the next coalesced COO tensor from `peer`, which has the shape of `like`."""
    received = torch.zeros((), dtype=torch.int64, device="cpu")
    operation.wait_into(peer, received)
    # If the count is impossible, the sizes of the following messages do not match.
    count = int(received.clamp(0, like.shape[: like.sparse_dim()].numel()))
    indices = received.new_empty(like.sparse_dim(), count)
    values = torch.empty(count, *like.shape[like.sparse_dim() :], dtype=like.dtype, device="cpu")
    operation.wait_into(peer, indices)
    operation.wait_into(peer, values)
    return torch.sparse_coo_tensor(
        indices, values, like.shape, device="cpu", check_invariants=True, is_coalesced=True
    )


def _all_reduce_among(
    operation: Operation, ranks: Sequence[int], tensor: Tensor, reduction: Reduction
) -> None:
    others = [rank for rank in ranks if rank != operation.rank]
    if len(ranks) <= 2 or tensor.nbytes <= MAX_UNSHARDED_BYTES:
        operation.send(tensor, others)
        _wait_reduced(operation, ranks, tensor, reduction)
        return
    shards = dict(zip(ranks, tensor.view(-1).tensor_split(len(ranks)), strict=True))
    for peer in others:
        operation.send(shards[peer], [peer])
    _wait_reduced(operation, ranks, shards[operation.rank], reduction)
    operation.send(shards[operation.rank], others)
    for peer in others:
        operation.wait_into(peer, shards[peer])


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
    operation: Operation, outputs: Sequence[Tensor], inputs: dict[int, Tensor], requested: Reduction
) -> None:
    """Reduces `inputs[rank]` of all ranks into the only output of that rank."""
    reduction = requested.for_tensor(outputs[0], len(operation.ranks))
    for peer, tensor in inputs.items():
        if peer != operation.rank:
            operation.send(reduction.scaled(tensor), [peer])
    if operation.rank in inputs:
        total = reduction.scaled(inputs[operation.rank]).to("cpu", copy=True).contiguous()
        _wait_reduced(operation, operation.ranks, total, reduction)
        outputs[0].data.copy_(_finish(operation, total, reduction).view(outputs[0].shape))


def _wait_reduced(
    operation: Operation, ranks: Sequence[int], own: Tensor, reduction: Reduction
) -> None:
    """Reduces a tensor of each rank into `own`, in a fixed order so that all round alike."""
    if len(ranks) == 1:
        return
    for piece in _pieces(own):
        terms = (
            piece if peer == operation.rank else operation.wait_piece(peer, piece, own)
            for peer in ranks
        )
        total = next(terms)
        for term in terms:
            REDUCTIONS[reduction.name](total, term, out=total)
        piece.copy_(total)


def _finish(operation: Operation, total: Tensor, reduction: Reduction) -> Tensor:
    if reduction.name == "AVG":
        rounding = None if total.is_floating_point() else "trunc"
        total.div_(len(operation.ranks), rounding_mode=rounding)
    return total


def _find_nodes(operation: Operation, root: int) -> tuple[list[int], list[int]]:
    """Returns the ranks of this machine, and the first rank of each machine. `root` comes first."""
    nodes: dict[str, list[int]] = {}
    for rank in dict.fromkeys([root, *operation.ranks]):
        nodes.setdefault(operation.hosts[rank], []).append(rank)
    return nodes[operation.hosts[operation.rank]], [node[0] for node in nodes.values()]
