"""Wraps a Gloo process group with authentication, interruptible waits and a prompt shutdown."""

from __future__ import annotations

import atexit
import hashlib
import os
import re
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.library.common.errors import PeerError
from lasgd.library.communication.transport import gloo_port
from lasgd.library.communication.transport.cost import ring_bytes_sent
from lasgd.library.communication.transport.failure_reports import (
    STORE_TIMEOUT_S,
    FailureReports,
    call_with_timeout,
)

T = TypeVar("T")

CLOSE_TIMEOUT_S = 1.0
"""The maximum time to wait for the connections to close."""

EXIT_TIMEOUT_S = 10.0
"""The maximum time to wait at process exit for a pending collective of a closed group."""

POLL_INTERVAL_S = 0.5
"""How often a rank that waits for a collective checks whether another rank has reported a failure.
"""

MAX_CONNECTIONS = 4
"""The maximum number of parallel connections to a peer. It is an estimate."""

MIN_CHUNK_BYTES = 8 << 20
"""The minimum chunk size when a tensor is split over several connections."""


def connections_per_peer(hosts: Sequence[str], cores: Sequence[int]) -> int:
    """Returns how many connections to open to each peer, given every rank's host and core count.

    One connection saturates one core at each end, at about 1 GB/s.
    """
    cores_per_rank = [count // hosts.count(host) for host, count in zip(hosts, cores, strict=True)]
    return max(1, min(MAX_CONNECTIONS, *cores_per_rank))


class GlooProcessGroup:
    """A ProcessGroupGloo that raises PeerError, and can be closed while a collective is pending."""

    def __init__(
        self,
        store: dist.Store,
        rank: int,
        world_size: int,
        timeout_s: float,
        failure_reports: FailureReports,
        address: str | None,
        num_connections: int = 1,
    ):
        """Opens `num_connections` connections to each rank, which Gloo uses in turn. Collective.

        Listens on `address`, or without one on each interface in GLOO_SOCKET_IFNAME. Raises
        RuntimeError or TimeoutError if a rank is missing.
        """
        self.failure_reports = failure_reports
        self._has_left = False
        options = dist.ProcessGroupGloo._Options()  # pyright: ignore[reportAttributeAccessIssue]  the stubs lack it
        options._timeout = timedelta(seconds=timeout_s)
        options._threads = 1 + num_connections  # one for the header and one per chunk
        interfaces = os.environ.get("GLOO_SOCKET_IFNAME", "").split(",")
        self._devices = num_connections
        if address is None:
            self._devices *= len(interfaces)

        def connect() -> dist.ProcessGroupGloo:
            options._devices, close_ports = gloo_port.listen(address, interfaces, num_connections)
            connected = dist.ProcessGroupGloo(store, rank, world_size, options)
            close_ports()
            return connected

        self.gloo: dist.ProcessGroupGloo | None = call_with_timeout(
            connect, timeout_s + STORE_TIMEOUT_S
        )
        """The underlying process group, or None after it has been closed."""

    def authenticate_peers(self, keys: list[bytes], rank: int, timeout_s: float) -> bool:
        """Returns whether every Gloo connection leads to a rank of this run. Collective.

        `keys` contains one random key per rank, exchanged through the authenticated store.
        """
        sent = torch.tensor([[*_proof(key, rank)] for key in keys], dtype=torch.uint8)
        expected = torch.tensor(
            [[*_proof(keys[rank], other)] for other in range(len(keys))], dtype=torch.uint8
        )
        options = dist.AllToAllOptions()
        options.timeout = timedelta(seconds=timeout_s)
        # Gloo uses its devices in turn, so one collective per device tests every connection.
        for _ in range(self._devices):
            received = torch.zeros_like(sent)
            try:
                gloo: Any = self.gloo
                gloo.alltoall_base(received.view(-1), sent.view(-1), [], [], options).wait()
            except RuntimeError:
                return False
            if not torch.equal(received, expected):
                return False
        return True

    def split(self, vector: Tensor) -> Sequence[Tensor]:
        """Splits the vector into one view per connection, or into fewer if they would be small."""
        return vector.chunk(max(1, min(self._devices, vector.nbytes // MIN_CHUNK_BYTES)))

    def start(self, collective: Callable[[Any], T], operation: str, timeout_s: float) -> T:
        """Starts a collective by calling `collective(gloo)`, which must not keep `gloo` alive.

        If Gloo raises an error, closes the connections and raises PeerError.
        """
        if self.gloo is None:
            raise PeerError(f"{operation}: this rank has left the group")
        begin_s = time.perf_counter()
        try:
            return collective(self.gloo)
        except RuntimeError as error:
            raise self.failure(
                error, operation, time.perf_counter() - begin_s, timeout_s
            ) from error

    def wait_all(
        self, works: list[dist.Work], operation: str, begin_s: float, timeout_s: float
    ) -> list[float]:
        """Waits for the collectives and returns the `time.perf_counter()` at which each completed.

        Raises PeerError.
        """
        done_s = []
        try:
            for work in works:
                self.wait_done(work)
                done_s.append(time.perf_counter())
        except RuntimeError as error:
            raise self.failure(
                error, operation, time.perf_counter() - begin_s, timeout_s
            ) from error
        return done_s

    def failure(
        self, error: Exception, operation: str, elapsed_s: float, timeout_s: float
    ) -> PeerError:
        """Closes the connections, which are out of sync after an error, and returns a PeerError."""
        if self._has_left:  # the training thread caused the error by closing the group
            return PeerError(f"{operation}: this rank has left the group")
        self._abort()
        return PeerError(
            f"{operation} not finished after {elapsed_s:.1f} s ({first_line(error)}). "
            f"{self.failure_reports.diagnose()} Raise timeout_s (now {timeout_s:g}) if the link is "
            "slow; see docs/how-to/troubleshooting.md#silent-rank"
        )

    def wait_done(self, work: dist.Work) -> None:
        """Waits for one collective.

        Raises RuntimeError if it times out or another rank reports a failure.
        """
        # Gloo does not interrupt a collective when a third rank fails, so wait in short intervals
        # and look for failure reports in between.
        while True:
            try:
                work.wait(timedelta(seconds=POLL_INTERVAL_S))
                return
            except RuntimeError:
                if work.is_completed():
                    work.wait()  # raises its error, unless it has just succeeded
                    return
                if self._has_left or self.failure_reports.has_failure():
                    raise RuntimeError("another rank has failed") from None

    def leave(self) -> None:
        """Closes the connections. Idempotent."""
        self._has_left = True
        self._abort()

    def _abort(self) -> None:
        gloo = self.gloo
        self.gloo = None
        if gloo is None:
            return
        # Closing the connections unblocks the ranks that wait for this one. If the training thread
        # leaves while the communicator is in a collective, torch waits for the collective to end,
        # in `abort` or in the destructor. So another thread must hold the last reference.
        references = [gloo]
        del gloo
        release_process_group(references, abort=True)


def _proof(key: bytes, sender: int) -> bytes:
    """Returns the token with which rank `sender` authenticates itself to the owner of `key`."""
    return hashlib.blake2b(b"%d" % sender, key=key, digest_size=16).digest()


def release_process_group(references: list[Any], abort: bool = False) -> None:
    """Destroys a process group on a helper thread, and waits for that for at most a second.

    `references` contains all references to the group, with the ProcessGroupGloo first so that it is
    released last. Its destructor joins Gloo's threads, which need the GIL. Torch releases the GIL
    only if the ProcessGroupGloo is the last reference; if DDP's Reducer were, the threads would
    deadlock.

    The helper thread is joined at exit, because a thread that returns to a finalized interpreter
    can cause SIGABRT.
    """

    def release() -> None:
        if abort and hasattr(references[0], "abort"):  # PyTorch 2.6 lacks it
            references[0].abort()
        while references:
            references.pop()

    thread = threading.Thread(target=release, name="lasgd-release-group", daemon=True)
    thread.start()
    thread.join(CLOSE_TIMEOUT_S)
    if thread.is_alive():
        atexit.register(thread.join, EXIT_TIMEOUT_S)


def with_timeout(options: Any, timeout_s: float) -> Any:
    """Sets the timeout in the options of a collective and returns them."""
    options.timeout = timedelta(seconds=timeout_s)
    return options


def megabytes(tensor: Tensor) -> str:
    """Formats the size of a tensor for an error message."""
    return f"{tensor.nbytes / 1e6:.3g} MB"


def first_line(error: Exception) -> str:
    """Returns the first line of a Gloo error, without source locations, addresses and advice."""
    text = str(error).strip().splitlines()[0].split(" This is typically")[0]
    # Source locations and addresses are in square brackets, the latter followed by a port.
    text = re.sub(r"\[[^\]]*\](:\d+)?:?\s*", "", text)
    return text.strip(" .")[:160] or type(error).__name__


@dataclass(frozen=True)
class PendingAllReduce:
    """The handle of an asynchronous gradient all-reduce."""

    work: dist.Work
    tensor: Tensor
    begin_s: float
    timeout_s: float
    is_payload: bool


class GlooDDPProcessGroup:
    """Exposes a Gloo process group to DDP, and converts its errors to PeerError."""

    def __init__(
        self,
        connections: GlooProcessGroup,
        store: dist.Store,
        rank: int,
        world_size: int,
        timeout_s: float,
    ):
        self.bytes_sent = 0
        """The gradient bytes that this rank has sent. The thread that waits for the all-reduces
        updates it."""
        self._connections = connections
        self._world_size = world_size
        self._timeout_s = timeout_s
        self._context = f"rank {rank} of {world_size}"
        self._backend = connections.gloo
        self._group: dist.ProcessGroup | None = dist.ProcessGroup(store, rank, world_size)
        kind = dist.ProcessGroup.BackendType.GLOO
        devices = ["cpu"]
        if torch.cuda.is_available():
            devices.append("cuda")
        for device in devices:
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
        gloo = self._connections.gloo
        if gloo is not None:
            # Older releases of PyTorch have only the private name.
            set_timeout = getattr(gloo, "set_timeout", None) or gloo._set_default_timeout
            set_timeout(timedelta(seconds=timeout_s))

    def start_all_reduce(
        self, tensor: Tensor, timeout_s: float, is_payload: bool = True
    ) -> PendingAllReduce:
        """Starts summing the tensor over all ranks, in place, and returns a handle."""
        options = with_timeout(dist.AllreduceOptions(), timeout_s)
        begin_s = time.perf_counter()
        work = self._connections.start(
            lambda gloo: gloo.allreduce([tensor], options),
            f"all-reduce of {megabytes(tensor)}",
            timeout_s,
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
        """Closes the group after `process_group` has raised `error`, and returns a PeerError."""
        return self._connections.failure(error, operation, elapsed_s, self._timeout_s)

    def check_peers(self) -> None:
        """Closes the group and raises PeerError if another rank has reported a failure."""
        if self._connections.failure_reports.has_failure():
            self.leave()
            raise PeerError(
                f"another rank has failed. {self._connections.failure_reports.diagnose()}"
            )

    def leave(self) -> None:
        """Closes the group. The connections stay open until DDP has released its reference too."""
        references = [self._backend, self._group]
        self._backend = self._group = None
        if references[0] is not None:
            release_process_group(references)
        self._connections.leave()
