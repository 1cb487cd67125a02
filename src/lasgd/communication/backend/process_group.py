"""The process group of ranks on several machines, and the handles of its collectives.

`EncryptedProcessGroup` creates a `Work` for each collective, and a `WorkQueue` runs these in order.
"""

# ruff: noqa: D102  PyTorch documents these methods
# pyright: reportIncompatibleMethodOverride=false, reportAssignmentType=false
from __future__ import annotations

import inspect
import os
import sys
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, NoReturn, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.common.devices import wait_device
from lasgd.communication.backend import collectives
from lasgd.communication.backend.collectives import Members, Operation

T = TypeVar("T")


def uncompiled(cls: type[T]) -> type[T]:
    """Keeps torch.compile from tracing the methods of a class.

    C++ code calls them also within a compiled function, where tracing them fails.
    """
    for name, method in list(vars(cls).items()):
        if inspect.isfunction(method) and not name.startswith("__"):
            setattr(cls, name, torch._disable_dynamo(method))
    return cls


class _Future(torch.futures.Future):
    """A future that calls each callback on the thread that adds it, as the futures of NCCL do.

    The callbacks of PowerSGD begin further collectives, whose order must be equal on all ranks.
    """

    def then(self, callback: Callable) -> torch.futures.Future:
        self.wait()
        return super().then(callback)


@uncompiled
class Work(dist.Work):
    """The handle of one collective."""

    def __init__(self, action: Callable[[], list[Tensor]]):
        """`action` performs the collective, and returns its outputs."""
        super().__init__()
        self._action = action
        self._future = _Future()
        self._completed = threading.Event()  # unlike the future, it lets Ctrl-C end a wait
        self._has_failed = False
        self._is_future_in_use = False

    def run(self) -> None:
        """Performs the collective. `wait` raises its error, unless `get_future` was called."""
        try:
            with torch.inference_mode():  # only this mode may write to every kind of tensor
                outputs = self._action()
        except Exception as error:
            # This and `get_future` each set a flag before they read the other, so one notices.
            self._has_failed = True
            if self._is_future_in_use:
                sys.excepthook(type(error), error, error.__traceback__)
                os._exit(1)
            self._future.set_exception(error)
        else:
            self._future.set_result(outputs)
        self._completed.set()

    def wait(self, timeout: timedelta = timedelta()) -> bool:
        """Waits for the collective. Without a `timeout`, only the group's timeout applies."""
        if not self._completed.wait(timeout.total_seconds() or None):
            raise dist.DistError(f"the collective has not completed within {timeout}")
        self.result()
        return True

    def is_completed(self) -> bool:
        """Returns whether `wait` would return or raise at once."""
        return self._completed.is_set()

    def result(self) -> list[Tensor]:
        """Waits for the collective, and returns its outputs."""
        return self._future.wait()

    def get_future(self) -> torch.futures.Future:
        """Returns a future of the outputs. A later error ends the process, as it does with NCCL.

        C++ code such as DDP's would take the exception of a Python future for a result, and crash.
        """
        self._is_future_in_use = True
        if self._has_failed:
            self.result()
        return self._future


class WorkQueue:
    """Runs one `Work` after the other. The queue has a thread only while work is pending."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pending: deque[Work] = deque()  # the first is running

    def submit(self, work: Work, is_async: bool) -> None:
        """Queues `work`, or runs it at once if it is synchronous and the queue is empty."""
        with self._lock:
            if is_async or self._pending:
                self._pending.append(work)
                if len(self._pending) == 1:
                    threading.Thread(target=self._run, name="lasgd-backend", daemon=True).start()
                return
        work.run()

    def _run(self) -> None:
        while True:
            self._pending[0].run()
            with self._lock:
                self._pending.popleft()
                if not self._pending:
                    return


BACKEND = "lasgd"

Tensors = Sequence[Tensor]


@uncompiled
class EncryptedProcessGroup(dist.ProcessGroup):
    """Collectives on dense tensors of any device, which are copied through the host's memory.

    The methods have the names and arguments with which PyTorch calls them, so most take a list with
    a single tensor. The names of PyTorch 2.13 have aliases for earlier versions.
    """

    group_name = ""  # the base class keeps this in a C++ backend, of which this class has none

    def __init__(self, members: Members):
        super().__init__(members.ranks.index(members.launch.rank), len(members.ranks))  # pyright: ignore[reportCallIssue]
        self.group_name = members.channel  # pyright: ignore[reportAttributeAccessIssue]
        self.timeout_s = members.timeout_s
        self._members = members
        self._all = range(len(members.ranks))
        self._count = 0
        self._queue = WorkQueue()
        # Point-to-point messages do not wait for collectives, or for other peers and tags.
        self._receive_queues = defaultdict(WorkQueue)

    @property
    def _device_types(self) -> list[torch.device]:
        # Asynchronous checkpoints require the CPU. For any device, `init_process_group` would
        # look for a C++ backend.
        return [torch.device("cpu")] if dist.is_initialized() else []

    def getBackendName(self) -> str:
        return BACKEND

    def getGroupName(self) -> str:
        return self.group_name

    def _get_sequence_number_for_group(self) -> int:
        return self._count

    def allreduce(self, tensors: Tensors, opts: Any = None) -> Work:
        return self._submit(opts, collectives.all_reduce, tensors, _reduction(opts))

    def broadcast(self, tensors: Tensors, opts: Any) -> Work:
        return self._submit(opts, collectives.broadcast, tensors, opts.rootRank)

    def barrier(self, opts: Any = None) -> Work:
        return self._submit(opts, collectives.barrier, [])

    def monitored_barrier(self, timeout: Any, wait_all_ranks: bool = False) -> None:
        self.barrier().wait(timeout)

    def allgather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None) -> Work:
        return self._submit(opts, collectives.gather, self._per_rank(outputs), *inputs, self._all)

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Work:
        return self.allgather([self._shards(output)], [tensor], opts)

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
        return work

    def recv(self, tensors: Tensors, peer: int, tag: int) -> Work:
        operation = Operation(self._members, "send", str(tag))
        work = _create_work(operation, collectives.scatter, tensors, [], [peer])
        self._receive_queues[peer, tag].submit(work, is_async=True)
        return work

    def recv_anysource(self, *_: Any) -> NoReturn:
        _refuse("recv without a source")

    def allgather_coalesced(self, *_: Any) -> NoReturn:
        _refuse("all_gather_coalesced")

    allreduce_coalesced = allreduce
    _allgather_base = all_gather_single
    _reduce_scatter_base = reduce_scatter_single
    alltoall_base = all_to_all_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    def _submit(self, opts: Any, collective: Callable, *arguments: Any) -> Work:
        # With its reduction in the name, ranks that disagree on that get an error too.
        words = [collective.__name__, *(each for each in arguments if isinstance(each, str))]
        operation = Operation(self._members, f"collective {self._count} ({' '.join(words)})")
        work = _create_work(operation, collective, *arguments)
        self._count += 1
        self._queue.submit(work, getattr(opts, "asyncOp", True))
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
    if any(tensor.layout != torch.strided for tensor in tensors):
        _refuse("sparse tensors")
    if tensors:
        wait_device(tensors[0].device)  # a background thread would not wait for the caller's stream

    def run() -> list[Tensor]:
        collective(operation, outputs, *arguments)
        operation.wait_sent()
        return list(outputs)

    return Work(run)


def _one_by_one(method: Callable, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
    for output, tensor in zip(outputs[1:], inputs[1:], strict=True):
        method(output, tensor, opts).wait()
    return method(outputs[0], inputs[0], opts)


def _reduction(opts: Any) -> str:
    name = opts.reduceOp.op.name if opts else "SUM"
    if name not in collectives.REDUCTIONS:
        _refuse(f"ReduceOp.{name}")
    return name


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
