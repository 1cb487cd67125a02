"""A stand-in for NCCL, which passes the device's tensors through Gloo on the host.

Like NCCL, a group creates its communicator at its first collective, and refuses tensors on the CPU.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map

from lasgd.network.backend.work import Work, uncompiled
from simulated_device import captures

BACKEND = "simulated_nccl"

groups: list[SimulatedNccl] = []
"""All groups of this process. C++ code may hold no other reference to their Python objects."""


@uncompiled
class SimulatedNccl(dist.ProcessGroup):
    def __init__(self, store: dist.Store, rank: int, size: int, timeout: timedelta):
        super().__init__(rank, size)
        self.timeout_s = timeout.total_seconds()
        self.collectives = 0
        self._gloo = dist.ProcessGroupGloo(store, rank, size, timeout)
        groups.append(self)

    def getBackendName(self) -> str:
        return BACKEND

    def getGroupName(self) -> str:
        return dist.distributed_c10d._world.pg_names.get(self, "")

    group_name = property(getGroupName)

    def _get_sequence_number_for_group(self) -> int:
        return self.collectives

    def allreduce(self, tensors: list[Tensor], opts: Any = None) -> Work:
        return self._run(self._gloo.allreduce, tensors, opts or dist.AllreduceOptions())

    def broadcast(self, tensors: list[Tensor], opts: Any) -> Work:
        return self._run(self._gloo.broadcast, tensors, opts)

    def allgather(self, outputs: list, inputs: list[Tensor], opts: Any = None) -> Work:
        def gather(outputs: list) -> Any:
            return self._gloo.allgather(outputs, [each.cpu() for each in inputs])

        return self._run(gather, outputs)

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Work:
        def gather(outputs: list[Tensor]) -> Any:
            return self._gloo._allgather_base(outputs[0].view(-1), tensor.detach().cpu().view(-1))

        return self._run(gather, [output])

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: Any) -> Work:
        def reduce(outputs: list[Tensor]) -> Any:
            return self._gloo._reduce_scatter_base(outputs[0], tensor.detach().cpu(), opts)

        return self._run(reduce, [output])

    def all_gather_single_coalesced(self, outputs: list, inputs: list, opts: Any = None) -> Work:
        return self.all_gather_single(*outputs, *inputs, opts)

    allreduce_coalesced = allreduce
    _allgather_base = all_gather_single
    _reduce_scatter_base = reduce_scatter_single

    def barrier(self, opts: Any = None) -> Work:
        return self._run(lambda _: self._gloo.barrier(), [])

    def _run(self, collective: Callable, outputs: list, *arguments: Any) -> Work:
        tensors = tree_leaves(outputs)
        if any(tensor.is_cpu for tensor in tensors):
            raise RuntimeError("No backend type associated with device type cpu")
        self.collectives += 1
        with captures.relaxed():  # NCCL can be captured, although these copies wait
            on_host = tree_map(lambda tensor: tensor.detach().cpu(), outputs)
            collective(on_host, *arguments).wait()
            for tensor, result in zip(tensors, tree_leaves(on_host), strict=True):
                tensor.data.copy_(result)
        work = Work(lambda: tensors)
        work.run()
        return work


def register() -> None:
    """Makes `init_process_group` take the stand-in when a program asks for NCCL."""
    dist.Backend.register_backend(BACKEND, SimulatedNccl, devices=["cuda"])
    # DDP's own statistics need a timer, which the simulated device lacks.
    dist.Logger.set_runtime_stats_and_log = lambda logger: None
    initialize = dist.init_process_group

    @functools.wraps(initialize)
    def initialize_with_stand_in(*args: Any, **kwargs: Any) -> None:
        arguments = inspect.signature(initialize).bind(*args, **kwargs).arguments
        if arguments.get("backend") == "nccl":
            arguments["backend"] = BACKEND
        initialize(**arguments)

    dist.init_process_group = initialize_with_stand_in
