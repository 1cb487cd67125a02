"""The process group of ranks on several machines.

`EncryptedProcessGroup` creates a `Work` for each collective, and a `WorkQueue` runs these in order.
"""

# ruff: noqa: D102  PyTorch documents these methods
# pyright: reportIncompatibleMethodOverride=false, reportAssignmentType=false
from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.errors import PeerError
from lasgd.network.backend import collectives
from lasgd.network.backend.collectives import Members, Operation, Reduction
from lasgd.network.backend.functions import BACKEND
from lasgd.network.backend.work import Work, WorkQueue, uncompiled
from lasgd.system.devices import wait_device

Tensors = Sequence[Tensor]


@uncompiled
class EncryptedProcessGroup(dist.ProcessGroup):
    """Collectives on tensors of any device, which are copied through the host's memory.

    The methods have the names and arguments with which PyTorch calls them, so most take a list with
    a single tensor. The names of PyTorch 2.13 have aliases for earlier versions.

    The group is also its own backend for all devices, which `_get_backend` returns.
    """

    group_name = ""  # the base class keeps this in a C++ backend, of which this class has none
    supports_splitting = True
    supports_coalescing = supports_shrinking = False
    supports_time_estimate = _supports_time_estimate = False

    def __init__(self, members: Members, name: str):
        super().__init__(members.ranks.index(members.launch.rank), len(members.ranks))  # pyright: ignore[reportCallIssue]
        self.group_name = name  # pyright: ignore[reportAttributeAccessIssue]
        self.on_timeout_change: Callable[[timedelta], None] = lambda timeout: None
        """Receives each timeout that the program sets."""
        self._members = members
        self._all = range(len(members.ranks))
        self._count = 0
        self._queue = WorkQueue()
        # Point-to-point messages do not wait for collectives, or for other peers and tags.
        self._receive_queues = defaultdict(WorkQueue)
        self._coalesced: list[Work] | None = None  # since `_start_coalescing`

    @property
    def timeout_s(self) -> float:
        """The timeout of the following collectives."""
        return self._members.timeout_s

    def set_timeout(self, timeout: timedelta) -> None:
        self._members = self._members._replace(timeout_s=timeout.total_seconds())
        self.on_timeout_change(timeout)

    @property
    def _device_types(self) -> list[torch.device]:
        # Asynchronous checkpoints require the CPU. For any device, `init_process_group` would
        # look for a C++ backend.
        return [torch.device("cpu")] if dist.is_initialized() else []

    def getBackendName(self) -> str:
        return BACKEND

    def getGroupName(self) -> str:
        return self.group_name

    def get_group_store(self) -> dist.Store:
        return dist.distributed_c10d._get_process_group_store(self)

    def _get_sequence_number_for_group(self) -> int:
        return self._count

    # The group as a backend

    def _get_backend(self, device: torch.device) -> EncryptedProcessGroup:
        return self

    @property
    def options(self) -> SimpleNamespace:
        return SimpleNamespace(backend=BACKEND, _timeout=timedelta(seconds=self.timeout_s))

    def supports_tensor_alloc(self, device: torch.device) -> bool:
        return False

    def eager_connect_single_device(self, device: torch.device) -> None:
        """Does nothing, because all groups share the same connections."""

    get_backend = _get_backend
    _set_default_timeout = set_timeout
    perform_nocolor_split = eager_connect_single_device

    # Collectives

    def allreduce(self, tensors: Tensors, opts: Any = None) -> Work:
        return self._submit(opts, collectives.all_reduce, tensors, _reduction(opts))

    def broadcast(self, tensors: Tensors, opts: Any) -> Work:
        return self._submit(opts, collectives.broadcast, tensors, opts.rootRank)

    def barrier(self, opts: Any = None) -> Work:
        return self._submit(opts, collectives.barrier, [])

    def monitored_barrier(self, timeout: Any, wait_all_ranks: bool = False) -> None:
        """Raises DistError, with the first rank that has not arrived within the `timeout`."""
        opts = SimpleNamespace(timeout=timeout, asyncOp=False)
        try:
            self._submit(opts, collectives.monitored_barrier, []).wait()
        except PeerError as error:  # programs catch Gloo's RuntimeError
            raise dist.DistError(str(error)) from None

    def allgather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None) -> Work:
        return self._submit(opts, collectives.gather, self._per_rank(outputs), *inputs, self._all)

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Work:
        return self.allgather([self._shards(output)], [tensor], opts)

    def allgather_coalesced(
        self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None
    ) -> Work:
        # `outputs` has a list for each rank, which has a tensor for each input.
        by_input = [[list(column)] for column in zip(*outputs, strict=True)]
        return _one_by_one(self.allgather, by_input, [[tensor] for tensor in inputs], opts)

    def gather_single(self, output: Tensor, tensor: Tensor, opts: Any) -> Work:
        outputs = [self._shards(output)] if self.rank() == opts.rootRank else []
        return self.gather(outputs, [tensor], opts)

    def gather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any) -> Work:
        roots = [opts.rootRank]
        return self._submit(opts, collectives.gather, self._per_rank(outputs), *inputs, roots)

    def scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any) -> Work:
        roots = [opts.rootRank]
        return self._submit(opts, collectives.scatter, outputs, self._per_rank(inputs), roots)

    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        return self._submit(opts, collectives.scatter, outputs, self._per_rank([inputs]), self._all)

    def all_to_all_single(
        self, output: Tensor, tensor: Tensor, output_sizes: list, sizes: list, opts: Any = None
    ) -> Work:
        return self.alltoall(self._shards(output, output_sizes), self._shards(tensor, sizes), opts)

    def reduce(self, tensors: Tensors, opts: Any) -> Work:
        inputs = {opts.rootRank: tensors[0]}
        return self._submit(opts, collectives.reduce, tensors, inputs, _reduction(opts))

    def reduce_scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any = None) -> Work:
        by_rank = dict(enumerate(self._per_rank(inputs)))
        return self._submit(opts, collectives.reduce, outputs, by_rank, _reduction(opts))

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Work:
        return self.reduce_scatter([output], [self._shards(tensor)], opts)

    def all_gather_single_coalesced(self, *arguments: Any) -> Work:
        return _one_by_one(self.all_gather_single, *arguments)

    def reduce_scatter_single_coalesced(self, *arguments: Any) -> Work:
        return _one_by_one(self.reduce_scatter_single, *arguments)

    def send(self, tensors: Tensors, peer: int, tag: int) -> Work:
        operation = Operation(self._members, "send", str(tag))
        work = _create_work(operation, collectives.gather, [], *tensors, [peer])
        work.run()  # it does not wait for the call of `recv`
        return self._coalesce(work)

    def recv(self, tensors: Tensors, peer: int, tag: int) -> Work:
        return self._coalesce(self._receive(tensors, peer, tag))

    def recv_anysource(self, tensors: Tensors, tag: int) -> Work:
        def is_unclaimed(peer: int) -> bool:  # an earlier `recv` from that peer comes first
            queue = self._receive_queues.get((peer, tag))
            return queue is None or queue.is_idle

        def receive(operation: Operation, outputs: Tensors) -> None:
            work.peer = operation.wait_source(is_unclaimed)
            self._receive(outputs, work.peer, tag).wait()

        work = _create_work(Operation(self._members, "recv", str(tag)), receive, tensors)
        self._receive_queues[None, tag].submit(work, is_async=True)
        return self._coalesce(work)

    def _start_coalescing(self, device: torch.device) -> None:
        self._coalesced = []

    def _end_coalescing(self, device: torch.device) -> Work:
        """Returns one handle for the calls since `_start_coalescing`, which have begun already."""
        works, self._coalesced = self._coalesced or [], None
        combined = Work(lambda: [output for work in works for output in work.result()])
        WorkQueue().submit(combined, is_async=True)
        return combined

    allreduce_coalesced = allreduce
    gather_into_tensor = gather_single
    _allgather_base = all_gather_single
    _reduce_scatter_base = reduce_scatter_single
    alltoall_base = all_to_all_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    def _submit(self, opts: Any, collective: Callable, *arguments: Any) -> Work:
        members = self._members
        # Unless the call has its own timeout, the options have a negative one.
        own_timeout_s = getattr(opts, "timeout", timedelta()).total_seconds()
        if own_timeout_s > 0:
            members = members._replace(timeout_s=own_timeout_s)
        # With its reduction in the name, ranks that disagree on that get an error too.
        reductions = [each.name for each in arguments if isinstance(each, Reduction)]
        description = " ".join([collective.__name__, *reductions])
        operation = Operation(members, f"collective {self._count} ({description})")
        work = _create_work(operation, collective, *arguments)
        self._count += 1
        self._queue.submit(work, getattr(opts, "asyncOp", True))
        return self._coalesce(work)

    def _receive(self, tensors: Tensors, peer: int, tag: int) -> Work:
        operation = Operation(self._members, "send", str(tag))
        work = _create_work(operation, collectives.scatter, tensors, [], [peer])
        work.peer = peer
        self._receive_queues[peer, tag].submit(work, is_async=True)
        return work

    def _coalesce(self, work: Work) -> Work:
        if self._coalesced is not None:
            self._coalesced.append(work)
        return work

    def _per_rank(self, lists: Sequence[Tensors]) -> Tensors:
        """Returns the single list in `lists`, or an empty list if this rank has passed none."""
        if lists and len(lists[0]) != self.size():
            raise ValueError(f"expected a list of {self.size()} tensors, got {len(lists[0])}")
        return lists[0] if lists else []

    def _shards(self, tensor: Tensor, sizes: Sequence[int] = ()) -> Tensors:
        """Returns one view of `tensor` for each rank."""
        if sizes:
            return tensor.data.split(sizes)
        return tensor.data.view(self.size(), tensor.numel() // self.size()).unbind()


def _create_work(
    operation: Operation, collective: Callable, outputs: Tensors, *arguments: Any
) -> Work:
    tensors = [each for each in (*outputs, *arguments) if isinstance(each, Tensor)]
    layouts = {torch.strided}
    if collective is collectives.all_reduce and arguments[0].name == "SUM":
        layouts.add(torch.sparse_coo)
    if any(tensor.layout not in layouts for tensor in tensors):
        _refuse("sparse tensors, except for the sum of COO tensors in all_reduce")
    if tensors:
        wait_device(tensors[0].device)  # a background thread would not wait for the caller's stream

    def run() -> list[Tensor]:
        collective(operation, outputs, *arguments)
        operation.wait_sent()
        return list(outputs)

    return Work(run)


def _one_by_one(method: Callable, outputs: Sequence, inputs: Sequence, opts: Any = None) -> Work:
    for output, tensor in zip(outputs[1:], inputs[1:], strict=True):
        method(output, tensor, opts).wait()
    return method(outputs[0], inputs[0], opts)


def _reduction(opts: Any) -> Reduction:
    name = opts.reduceOp.op.name if opts else "SUM"
    if name not in collectives.REDUCTIONS:
        _refuse(f"ReduceOp.{name}")
    if name == "PREMUL_SUM":
        _, factor = opts.reduceOp.__getstate__()  # a number, or a tensor with one element
        return Reduction(name, float(factor))
    return Reduction(name)


def _refuse(feature: str) -> NoReturn:
    raise NotImplementedError(
        f"lasgd's backend does not support {feature}. If the machines can reach each other on all "
        "ports, use `lasgd run --keep-backend`"
    )


@uncompiled
class LoneGroup(dist.ProcessGroup):
    """A group of one rank, with the collectives that DDP calls. NCCL would allocate for them."""

    def __init__(self) -> None:
        super().__init__(0, 1)  # pyright: ignore[reportCallIssue]

    def allreduce(self, tensors: Tensors, opts: Any = None) -> Work:
        work = Work(lambda: list(tensors))
        work.run()
        return work

    broadcast = allreduce

    def getGroupName(self) -> str:  # which torch.compile reads
        return "lone"

    def _get_sequence_number_for_group(self) -> int:
        return 0
