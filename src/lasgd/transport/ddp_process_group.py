"""A second Gloo process group, over which DistributedDataParallel all-reduces gradients."""

from __future__ import annotations

import time
from dataclasses import dataclass
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.errors import PeerError
from lasgd.transport.cost import ring_bytes_sent
from lasgd.transport.gloo_process_group import GlooProcessGroup, megabytes, release_process_group, with_timeout


@dataclass(frozen=True)
class PendingAllReduce:
    """The handle of an asynchronous gradient all-reduce."""

    work: dist.Work
    tensor: Tensor
    begin_s: float
    timeout_s: float
    is_payload: bool


class GlooDDPProcessGroup:
    """Exposes a Gloo process group to DistributedDataParallel and converts its errors to PeerError."""

    def __init__(self, connections: GlooProcessGroup, store: dist.Store, rank: int, world_size: int, timeout_s: float):
        self.bytes_sent = 0
        """The gradient bytes that this rank has sent. The thread that waits for the all-reduces updates it."""
        self._connections, self._world_size, self._timeout_s = connections, world_size, timeout_s
        self._context = f"rank {rank} of {world_size}"
        self._backend = connections.gloo
        self._group: dist.ProcessGroup | None = dist.ProcessGroup(store, rank, world_size)
        kind = dist.ProcessGroup.BackendType.GLOO
        for device in ("cpu", "cuda") if torch.cuda.is_available() else ("cpu",):
            self._group._register_backend(torch.device(device), kind, self._backend)
        self._group._set_default_backend(kind)

    @property
    def process_group(self) -> dist.ProcessGroup:
        """The process group for DistributedDataParallel. Raises PeerError after `leave`."""
        if self._group is None:
            raise PeerError(f"{self._context}: this rank has left the group")
        return self._group

    @property
    def backend(self) -> dist.ProcessGroupGloo:
        """The Gloo backend of `process_group`. Raises PeerError after `leave`."""
        if self._backend is None:
            raise PeerError(f"{self._context}: this rank has left the group")
        return self._backend

    def set_timeout(self, timeout_s: float) -> None:
        """Sets the timeout of later collectives on `process_group`."""
        self._timeout_s = timeout_s
        if (gloo := self._connections.gloo) is not None:
            gloo.set_timeout(timedelta(seconds=timeout_s))

    def start_all_reduce(self, tensor: Tensor, timeout_s: float, is_payload: bool = True) -> PendingAllReduce:
        """Starts summing the tensor over all ranks, in place, and returns a handle."""
        options = with_timeout(dist.AllreduceOptions(), timeout_s)
        begin_s = time.monotonic()
        work = self._connections.start(
            lambda gloo: gloo.allreduce([tensor], options), f"all-reduce of {megabytes(tensor)}", timeout_s
        )
        return PendingAllReduce(work, tensor, begin_s, timeout_s, is_payload)

    def wait_all_reduce(self, handle: PendingAllReduce) -> None:
        """Waits for an all-reduce that `start_all_reduce` has started. Raises PeerError."""
        operation = f"all-reduce of {megabytes(handle.tensor)} of gradients"
        self._connections.wait_all([handle.work], operation, handle.begin_s, handle.timeout_s)
        if handle.is_payload:
            self.bytes_sent += ring_bytes_sent(handle.tensor.nbytes, self._world_size)

    def wait_emulated_broadcast(self, n_bytes: int) -> None:
        """Does nothing, because this group does not emulate a slow link."""

    def failure(self, error: Exception, operation: str, elapsed_s: float) -> PeerError:
        """Closes the group after `process_group` has raised `error`, and returns a PeerError that explains it."""
        return self._connections.failure(error, operation, elapsed_s, self._timeout_s)

    def check_peers(self) -> None:
        """Closes the group and raises PeerError if another rank has reported a failure."""
        if self._connections.failure_reports.has_failure():
            self.leave()
            raise PeerError(f"another rank has failed. {self._connections.failure_reports.diagnose()}")

    def leave(self) -> None:
        """Closes the group. The connections stay open until DDP has released its reference too."""
        references = [self._backend, self._group]
        self._backend = self._group = None
        if references[0] is not None:
            release_process_group(references)
        self._connections.leave()
