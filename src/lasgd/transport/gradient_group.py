"""All-reduces beside the communicator's, over a second Gloo process group, as DistributedDataParallel needs them."""

from __future__ import annotations

import time
from dataclasses import dataclass
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.errors import PeerError
from lasgd.transport.cost import ring_bytes_sent
from lasgd.transport.gloo_process_group import GlooProcessGroup, megabytes, release_process_group


@dataclass(frozen=True)
class Started:
    """One all-reduce on its way."""

    work: dist.Work
    tensor: Tensor
    begin_s: float
    timeout_s: float
    is_payload: bool


class GlooGradientGroup:
    """The `GradientGroup` of a GlooTransport."""

    def __init__(self, connections: GlooProcessGroup, store: dist.Store, rank: int, world_size: int, timeout_s: float):
        self.bytes_sent = 0
        """Payload bytes that this rank has sent over the lane. Written by the thread that waits."""
        self._connections, self._world_size, self._timeout_s = connections, world_size, timeout_s
        self._where = f"rank {rank} of {world_size}"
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
            raise PeerError(f"{self._where}: this rank has left the group")
        return self._group

    @property
    def backend(self) -> dist.ProcessGroupGloo:
        """The Gloo group that carries `process_group`. Raises PeerError after `leave`."""
        if self._backend is None:
            raise PeerError(f"{self._where}: this rank has left the group")
        return self._backend

    def set_timeout(self, timeout_s: float) -> None:
        """Limits later collectives of `process_group`."""
        self._timeout_s = timeout_s
        if (gloo := self._connections.gloo) is not None:
            gloo.set_timeout(timedelta(seconds=timeout_s))

    def start_all_reduce(self, tensor: Tensor, timeout_s: float, is_payload: bool = True) -> Started:
        """Begins to replace the tensor by its sum over the members, in place."""
        options = dist.AllreduceOptions()
        options.timeout = timedelta(seconds=timeout_s)
        begin_s = time.monotonic()
        work = self._connections.start(
            lambda gloo: gloo.allreduce([tensor], options), f"all-reduce of {megabytes(tensor)}", timeout_s
        )
        return Started(work, tensor, begin_s, timeout_s, is_payload)

    def wait_all_reduce(self, started: Started) -> None:
        """Waits until the sum is complete."""
        what = f"all-reduce of {megabytes(started.tensor)} of gradients"
        self._connections.wait_all([started.work], what, started.begin_s, started.timeout_s)
        if started.is_payload:
            self.bytes_sent += ring_bytes_sent(started.tensor.nbytes, self._world_size)

    def wait_emulated_broadcast(self, n_bytes: int) -> None:
        """Returns at once, because no link is emulated here."""

    def failure(self, error: Exception, what: str, after_s: float) -> PeerError:
        """Closes the lane after an `error` of `process_group`, and returns the PeerError that explains it."""
        return self._connections.failure(error, what, after_s, self._timeout_s)

    def check_peers(self) -> None:
        """Leaves the lane and raises PeerError if another rank has reported a failure."""
        if self._connections.failure_reports.has_failure():
            self.leave()
            raise PeerError(f"another rank has failed. {self._connections.failure_reports.diagnose()}")

    def leave(self) -> None:
        """Closes the lane. DDP holds the process group too, and the connections close with the last reference."""
        held = [self._backend, self._group]
        self._backend = self._group = None
        if held[0] is not None:
            release_process_group(held)
        self._connections.leave()
