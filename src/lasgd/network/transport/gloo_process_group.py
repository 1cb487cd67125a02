"""Wraps a Gloo process group with authentication, interruptible waits and a prompt shutdown.

`GlooProcessGroup` opens its port with `listen`, and exchanges the ranks' addresses through a
`TorchStore`.
"""

from __future__ import annotations

import atexit
import hmac
import logging
import os
import re
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.errors import PeerError
from lasgd.network.transport.peers import POLL_INTERVAL_S, Peers
from lasgd.system import tcp
from lasgd.system.launcher_protocol import is_run_over

_creation_lock = threading.Lock()


def listen(address: str, retries: int = 3) -> tuple[Any, Callable[[], None]]:
    """Creates a Gloo device on `address`.

    Returns the device and a function that blocks new connections to its port (Linux only), or logs
    a warning if that fails. Call the function once all ranks have connected.

    Gloo accepts and keeps unauthenticated connections for as long as its process group exists. A
    few hundred of them exhaust the file descriptors, and Gloo then aborts the process.
    """
    # Gloo does not expose its sockets, so they are identified as the listeners that appear during
    # this block.
    with _creation_lock:
        existing = tcp.find_listeners()
        device = dist.ProcessGroupGloo.create_device(hostname=address)
        opened = tcp.find_listeners().items() - existing.items()
    # Another thread has opened a port at the same time, and that port must not be blocked.
    if len(opened) > 1 and retries:
        return listen(address, retries - 1)

    def block_ports() -> None:
        try:
            if len(opened) != 1 and tcp.CAN_BLOCK:
                raise OSError(f"found {len(opened)} new listening sockets, expected one")
            for descriptor, _ in opened:
                with tcp.borrow(descriptor) as listener:
                    tcp.block_connections(listener)
        except OSError as error:
            logging.getLogger("lasgd").warning(
                f"Gloo's ports stay open to any client ({error}); use a firewall"
            )

    return device, block_ports


CLOSE_TIMEOUT_S = 1.0
"""The maximum time to wait for the connections to close."""

EXIT_TIMEOUT_S = 10.0
"""The maximum time to wait at process exit for a pending collective of a closed group."""


class GlooProcessGroup:
    """A ProcessGroupGloo that raises PeerError, and can be closed while a collective is pending."""

    def __init__(self, peers: Peers, name: str, address: str, timeout_s: float):
        """Listens on `address`, and connects to all `peers`. Collective. Raises PeerError."""
        # A build without torch.distributed cannot import this module.
        from lasgd.network.transport.torch_store import TorchStore

        self.peers = peers
        self.store = TorchStore(peers, name)
        self.gloo: dist.ProcessGroupGloo | None = None
        """The underlying process group, or None after it has been closed."""
        self._has_left = False
        # `start` holds it, so that its thread is never left with the last reference to the group.
        self._lock = threading.RLock()
        keys = peers.wait_exchange(f"{name} keys", os.urandom(16), timeout_s)
        options = dist.ProcessGroupGloo._Options()  # pyright: ignore[reportAttributeAccessIssue]  the stubs lack it
        options._timeout = timedelta(seconds=timeout_s)
        options._threads = 2  # one for the header and one for the vector
        try:
            device, block_port = listen(address)
            options._devices = [device]
            self.gloo = dist.ProcessGroupGloo(self.store, peers.rank, peers.world_size, options)
            block_port()
            self._authenticate(keys, timeout_s)
        except (RuntimeError, PeerError) as error:
            self.leave()
            problem = f"no Gloo connection to the other ranks: {first_line(error)}."
            raise PeerError(
                f"{problem} {peers.wait_diagnosis(problem)} Ranks on several hosts must reach each "
                "other on all ports. GLOO_SOCKET_IFNAME names the interface to use, and "
                "LASGD_TRANSPORT=zeromq needs only one port"
            ) from error
        # No rank may send weights before all have checked their connections.
        peers.wait_exchange(f"{name} authenticated", b"", timeout_s)

    def _authenticate(self, keys: list[bytes], timeout_s: float) -> None:
        """Raises RuntimeError unless every connection leads to a rank of this run. Collective.

        Gloo does not authenticate, so any client that reaches its port first can take a rank's
        place. `keys` contains one random key per rank, which only the ranks know.
        """
        rank = self.peers.rank
        sent = torch.tensor([[*_proof(key, rank)] for key in keys], dtype=torch.uint8)
        proofs = [[*_proof(keys[rank], other)] for other in range(len(keys))]
        received = torch.zeros_like(sent)
        options = with_timeout(dist.AllToAllOptions(), timeout_s)
        gloo: Any = self.gloo
        self.wait_done(gloo.alltoall_base(received.view(-1), sent.view(-1), [], [], options))
        if received.tolist() != proofs:
            raise RuntimeError("a client without this run's secret has connected instead of a rank")

    def start[T](self, collective: Callable[[Any], T], operation: str, timeout_s: float) -> T:
        """Starts a collective by calling `collective(gloo)`, which must not keep `gloo` alive.

        If Gloo raises an error, closes the connections and raises PeerError.
        """
        begin_s = time.perf_counter()
        try:
            with self._lock:
                if self.gloo is not None:
                    return collective(self.gloo)
        except RuntimeError as error:
            raise self.failure(
                error, operation, time.perf_counter() - begin_s, timeout_s
            ) from error
        raise PeerError(f"{operation}: this rank has left the group")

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
        problem = f"{operation} not finished after {elapsed_s:.1f} s ({first_line(error)})."
        return PeerError(
            f"{problem} {self.peers.wait_diagnosis(problem)} Raise timeout_s (now {timeout_s:g}) "
            "if the link is slow; see docs/how-to/troubleshooting.md#silent-rank"
        )

    def wait_done(self, work: dist.Work) -> None:
        """Waits for one collective.

        Raises RuntimeError if it times out or another rank reports a failure.
        """
        # Gloo does not interrupt a collective when a third rank fails, so wait in short intervals
        # and look for failure notices in between.
        while True:
            try:
                work.wait(timedelta(seconds=POLL_INTERVAL_S))
                return
            except RuntimeError:
                if work.is_completed():
                    work.wait()  # raises its error, unless it has just succeeded
                    return
                # Gloo may miss that a peer has exited while this rank was suspended. After the end
                # of the run, no lighthouse is left to report that.
                if self._has_left or self.peers.has_failure() or is_run_over():
                    raise RuntimeError("another rank has failed") from None

    def leave(self) -> None:
        """Closes the connections. Idempotent."""
        self._has_left = True
        self._abort()

    def _abort(self) -> None:
        with self._lock:
            gloo = self.gloo
            self.gloo = None
        if gloo is None:
            return
        # Closing the connections unblocks the ranks that wait for this one. If the training thread
        # leaves while the communicator is in a collective, torch waits for the collective to end,
        # in `abort` or in the destructor. So another thread must hold the last reference.
        references = [gloo]
        del gloo
        release_process_group(references)


def _proof(key: bytes, sender: int) -> bytes:
    """Returns the token with which rank `sender` authenticates itself to the owner of `key`."""
    return hmac.digest(key, b"%d" % sender, "sha256")


def release_process_group(references: list[Any]) -> None:
    """Destroys a process group on a helper thread, and waits at most a second for the thread.

    `references` has the only reference to the group, whose destructor joins Gloo's threads.

    The helper thread is joined at exit, because a thread that returns to a finalized interpreter
    can cause SIGABRT.
    """

    def release() -> None:
        references.pop().abort()

    thread = threading.Thread(target=release, name="lasgd-release-group", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # before 3.12.3, Python starts no thread in an exit handler
        release()
        return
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
    text = str(error).strip().partition("\n")[0].split(" This is typically")[0]
    # Source locations and addresses are in square brackets, the latter followed by a port.
    text = re.sub(r"\[[^\]]*\](:\d+)?:?\s*", "", text)
    return text.strip(" .")[:160] or type(error).__name__
