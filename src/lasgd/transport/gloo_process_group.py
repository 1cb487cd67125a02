"""One Gloo process group: how a rank joins it, waits for its collectives, and closes it after a failure."""

from __future__ import annotations

import atexit
import hashlib
import os
import re
import threading
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.errors import PeerError
from lasgd.transport import gloo_port
from lasgd.transport.failure_reports import STORE_TIMEOUT_S, FailureReports, call_with_timeout

T = TypeVar("T")

ABORT_S = 1.0
"""Longest wait for connections to close."""

EXIT_S = 10.0
"""Longest wait when the process exits, for the last collective of a closed group to end."""

POLL_INTERVAL_S = 0.5
"""Interval at which a waiting rank looks whether another rank has reported a failure."""

MAX_CONNECTIONS = 4
"""A guess for many cores. On two, two connections carry as much as four (docs/results/wide_links.md)."""

MIN_CHUNK_BYTES = 8 << 20
"""A vector is not cut into parts smaller than this to travel over several connections."""


def connections_per_peer(hosts: Sequence[str], cores: Sequence[int]) -> int:
    """The number of connections between two ranks, given every rank's host and how many cores it has there.

    One connection keeps one core busy at each end, at about 1 GB/s.
    """
    return min(max(1, min(MAX_CONNECTIONS, own // hosts.count(host))) for host, own in zip(hosts, cores, strict=True))


class GlooProcessGroup:
    """The connections of one process group to all other ranks. Gloo matches collectives by their order.

    With several connections to each rank, Gloo takes the next one for each collective.
    """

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
        """Connects to the other ranks, which do the same. They reach this one at `address`.

        Without an address, Gloo uses the interfaces that GLOO_SOCKET_IFNAME names. There are `num_connections` connections to
        each rank, or that many for each interface, on all ranks. Raises RuntimeError or TimeoutError if a rank is
        missing.
        """
        self.failure_reports = failure_reports
        self._has_left = False
        options = dist.ProcessGroupGloo._Options()  # pyright: ignore[reportAttributeAccessIssue]  the stubs lack it
        options._timeout = timedelta(seconds=timeout_s)
        options._threads = 1 + num_connections  # a header and a vector, each part of which needs a thread
        interfaces = os.environ.get("GLOO_SOCKET_IFNAME", "").split(",")
        self._devices = num_connections * (len(interfaces) if address is None else 1)

        def connect() -> dist.ProcessGroupGloo:
            options._devices, close_ports = gloo_port.listen(address, interfaces, num_connections)
            connected = dist.ProcessGroupGloo(store, rank, world_size, options)
            close_ports()
            return connected

        self.gloo: dist.ProcessGroupGloo | None = call_with_timeout(connect, timeout_s + STORE_TIMEOUT_S)
        """The process group; None after the connections were closed."""

    def authenticate_peers(self, keys: list[bytes], rank: int, timeout_s: float) -> bool:
        """Whether the other ranks are at the other ends of the connections, and nobody who came before them.

        `keys` has a random one of every rank, which only ranks know. All ranks call this at the same time.
        """
        sent = torch.tensor([[*_proof(key, rank)] for key in keys], dtype=torch.uint8)
        expected = torch.tensor([[*_proof(keys[rank], other)] for other in range(len(keys))], dtype=torch.uint8)
        options = dist.AllToAllOptions()
        options.timeout = timedelta(seconds=timeout_s)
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
        """Views of the vector, one for each connection to a rank, or fewer if they would be small."""
        return vector.chunk(max(1, min(self._devices, vector.nbytes // MIN_CHUNK_BYTES)))

    def start(self, collective: Callable[[Any], T], what: str, timeout_s: float) -> T:
        """Returns what `collective(gloo)` returns, which must keep no reference to `gloo`: see `_abort`.

        If Gloo raises an error, the connections are closed, and the error becomes a PeerError.
        """
        if self.gloo is None:
            raise PeerError(f"{what}: this rank has left the group")
        begin_s = time.monotonic()
        try:
            return collective(self.gloo)
        except RuntimeError as error:
            raise self.failure(error, what, time.monotonic() - begin_s, timeout_s) from error

    def wait_all(self, works: list[dist.Work], what: str, begin_s: float, timeout_s: float) -> list[float]:
        """Returns when each of the collectives was complete, in seconds of time.monotonic(). Raises PeerError."""
        done_s = []
        try:
            for work in works:
                self.wait_done(work)
                done_s.append(time.monotonic())
        except RuntimeError as error:
            raise self.failure(error, what, time.monotonic() - begin_s, timeout_s) from error
        return done_s

    def failure(self, error: Exception, what: str, after_s: float, timeout_s: float) -> PeerError:
        """Returns the PeerError that explains an error of Gloo.

        Closes the connections, because their collectives no longer match those of the other ranks.
        """
        if self._has_left:  # the training thread has left meanwhile: the error is this rank's own doing
            return PeerError(f"{what}: this rank has left the group")
        self._abort()
        return PeerError(
            f"{what} not finished after {after_s:.1f} s ({first_line(error)}). {self.failure_reports.diagnose()} "
            f"Raise timeout_s (now {timeout_s:g}) if the link is slow; see docs/how-to/troubleshooting.md#silent-rank"
        )

    def wait_done(self, work: dist.Work) -> None:
        """Waits for a collective, which has its own time-out. Raises RuntimeError if it or another rank fails."""
        while True:
            try:
                work.wait(timedelta(seconds=POLL_INTERVAL_S))
                return
            except RuntimeError:
                if work.is_completed():
                    work.wait()  # raises its own error; it may also have succeeded between the two questions
                    return
                if self._has_left or self.failure_reports.has_failure():
                    raise RuntimeError("another rank has failed") from None

    def leave(self) -> None:
        """Closes the connections; a second call does nothing."""
        self._has_left = True
        self._abort()

    def _abort(self) -> None:
        gloo, self.gloo = self.gloo, None
        if gloo is None:
            return
        # Closing the connections tells the ranks that wait for this one. If the training thread leaves while the
        # communicator is in a collective, torch waits for the collective to end, in `abort` or in the destructor.
        # So another thread must hold the last reference.
        held = [gloo]
        del gloo
        release_process_group(held, abort=True)


def _proof(key: bytes, sender: int) -> bytes:
    """What rank `sender` shows to the rank that has this key."""
    return hashlib.blake2b(b"%d" % sender, key=key, digest_size=16).digest()


def release_process_group(held: list[Any], abort: bool = False) -> None:
    """Releases a process group on another thread, and waits for that thread for at most a second.

    `held` has all references to the group. The ProcessGroupGloo comes first in it and is released last: its destructor
    waits for Gloo's threads, and these need Python's interpreter lock to release the objects that a collective holds.
    Torch gives up the lock meanwhile if the ProcessGroupGloo goes last. If DDP's Reducer went last, both sides would
    wait for each other for ever.

    If the thread is still at work when the process exits, the exit waits for it a little longer: a thread that returns
    from native code to an interpreter that no longer exists may end the process with SIGABRT.
    """

    def release() -> None:
        if abort:
            held[0].abort()
        while held:
            held.pop()

    thread = threading.Thread(target=release, name="lasgd-give-up", daemon=True)
    thread.start()
    thread.join(ABORT_S)
    if thread.is_alive():
        atexit.register(thread.join, EXIT_S)


def with_timeout(options: Any, timeout_s: float) -> Any:
    """Sets the timeout in the options of a collective and returns them."""
    options.timeout = timedelta(seconds=timeout_s)
    return options


def megabytes(tensor: Tensor) -> str:
    """The tensor's size, for messages."""
    return f"{tensor.nbytes / 1e6:.3g} MB"


def first_line(error: Exception) -> str:
    """The first line of Gloo's message, without source positions, addresses and advice."""
    text = str(error).strip().splitlines()[0].split(" This is typically")[0]
    return re.sub(r"\[[^\]]*\](:\d+)?:?\s*", "", text).strip(" .")[:160] or type(error).__name__
