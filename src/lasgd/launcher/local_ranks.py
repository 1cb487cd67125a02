"""Starts the ranks of this machine, and replaces those that are lost."""

from __future__ import annotations

import os
import signal
import socket
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

from lasgd.errors import LasgdError
from lasgd.launcher.invitation import Invitation
from lasgd.launcher.lighthouse import Lighthouse
from lasgd.network.store_client import StoreClient
from lasgd.processes.cpu_cores import usable_cores
from lasgd.processes.rank_process import STATE_FILE
from lasgd.processes.supervisor import ProcessSupervisor, RankCommand, RankExit
from lasgd.rendezvous.lighthouse_client import allocate_rank

DEFAULT_RESTARTS = 10
"""How many lost ranks an elastic run replaces on one machine, unless --max-restarts is given."""

TRANSIENT_ERRORS = {
    "PeerError",
    "OSError",
    "BrokenPipeError",
    "ConnectionAbortedError",
    "ConnectionRefusedError",
    "ConnectionResetError",
    "TimeoutError",
    "MemoryError",
    "OutOfMemoryError",
    "AcceleratorError",  # raised by torch when a GPU fails
}
"""Exception types caused by one host or its network, rather than by the program."""


class RankLauncher:
    """Runs the ranks of this machine under a `supervisor`. A replacement gets a new rank and the same local rank.

    The ranks form nodes, by default of one rank each. The ranks of a node get torchrun's variables for a process group
    of their own, and are killed and replaced together.
    """

    def __init__(
        self,
        lighthouse: Invitation | Lighthouse,
        command: Callable[[int, int], RankCommand],
        count: int,
        stack: ExitStack,
        max_restarts: int | None = None,
        grace_s: float = 5.0,
        node_size: int = 1,
    ):
        """Reserves `count` ranks, which start when `supervisor` is entered. Raises LasgdError if that is refused.

        `command(rank, local_rank)` describes a process, and its variables take precedence. `stack` releases the
        launcher's resources, and on the machine that hosts the `lighthouse` waits for the other machines.
        """
        self.local_ranks: dict[int, int] = {}
        """The local rank of every rank that this machine has started."""
        self.lost: set[int] = set()
        """The ranks of the nodes that have failed."""
        self.on_lost: Callable[[RankExit, str], None] = lambda status, message: None
        """Called with a message for each failure, up to the first one that ends the other ranks."""
        self._command, self._node_size, self._has_failed = command, node_size, False
        self._restarts_left = DEFAULT_RESTARTS if max_restarts is None else max_restarts
        self._nodes: dict[int, tuple[int, ...]] = {}  # by rank
        self._last_failures: dict[int, str] = {}  # by the first local rank of the node
        address, secret, _ = lighthouse.local if isinstance(lighthouse, Lighthouse) else lighthouse
        self._store = stack.enter_context(closing(StoreClient(address, secret)))
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lasgd-")))
        self._environment = secret.environment() | {
            "LASGD_LIGHTHOUSE": address,
            "LASGD_INVITATION": "",
            "LASGD_MACHINE": f"{os.urandom(8).hex()}/{count // node_size}",
            "OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS") or str(max(1, usable_cores() // count)),
            "PYTHONUNBUFFERED": os.environ.get("PYTHONUNBUFFERED") or "1",  # keeps the log of a killed rank complete
        }
        commands = (item for first in range(0, count, node_size) for item in self._allocate(first).items())
        self.supervisor = ProcessSupervisor(dict(commands), grace_s)
        self.supervisor.tolerate_failure = self._tolerate_failure
        if isinstance(lighthouse, Lighthouse):
            self.supervisor.poll_callbacks.append(lighthouse.report)
            stack.callback(lighthouse.serve_others, self.local_ranks)

    def state(self, rank: int) -> str:
        """Returns what a rank has last reported: "" at first, then "training", and finally "finished" or "left"."""
        path = self._folder / str(rank)
        return path.read_text() if path.exists() else ""

    def start_rank(self, local_rank: int | None = None, waits: bool = False) -> int | None:
        """Starts one more node during the run. Returns its first rank, or None if the run accepts no more ranks.

        With `waits`, it waits for up to ten minutes for an unreachable lighthouse, which may be restarting.
        """
        try:
            first = max(self.local_ranks.values()) + 1 if local_rank is None else local_rank
            commands = self._allocate(first, lambda: waits and not self.supervisor.is_ending)
        except LasgdError:
            return None
        for rank, command in commands.items():
            self.supervisor.start(rank, command)
        return min(commands)

    def _tolerate_failure(self, status: RankExit) -> bool:
        """Returns whether the other ranks continue after a failure, and replaces the rank if that may help.

        A rank that was lost during training is always replaced. So is one that was lost earlier, or whose program
        raised an exception during training, unless its predecessor failed in the same way.
        """
        node, state, error = self._nodes[status.rank], self.state(status.rank), status.error
        first, was_training, failure = self.local_ranks[node[0]], state == "training", f"{state} {status.description}"
        is_transient = error.kind in TRANSIENT_ERRORS if error else status.code < 0 or was_training
        if status.rank in self.lost or self._has_failed or (self.supervisor.is_ending and status.code < 0):
            return not self._has_failed
        self.lost.update(node)
        for rank in node:
            self.supervisor.signal_rank(rank, signal.SIGKILL)
        may_help = (is_transient or (was_training and not status.is_lasgd_error)) and state != "finished"
        may_help &= self._last_failures.get(first) != failure and not self.supervisor.is_ending
        self._last_failures[first] = "" if is_transient and was_training else failure
        new_rank = self.start_rank(first, was_training) if may_help and self._restarts_left else None
        self._restarts_left -= new_rank is not None
        self._has_failed = not is_transient and new_rank is None
        outcome = "it is not replaced" if new_rank is None else f"rank {new_rank} replaces it"
        self.on_lost(status, f"rank {status.rank} {status.description}; {outcome}")
        return not self._has_failed

    def _allocate(self, first: int, should_retry: Callable[[], bool] = lambda: True) -> dict[int, RankCommand]:
        """Reserves the ranks of the node that begins with the local rank `first`, and returns their commands."""
        commands, shared = {}, self._environment | torchrun_environment(self._node_size)
        for index in range(self._node_size):
            rank = allocate_rank(self._store, should_retry)
            self.local_ranks[rank], command = first + index, self._command(rank, first + index)
            own = {"RANK": index, "LOCAL_RANK": index, "LASGD_RANK": rank, STATE_FILE: self._folder / str(rank)}
            environment = shared | {name: str(value) for name, value in own.items()} | command.environment
            commands[rank] = replace(command, environment=environment)
        self._nodes |= dict.fromkeys(commands, tuple(commands))
        return commands


def torchrun_environment(world_size: int) -> dict[str, str]:
    """Returns the variables that torchrun gives to all ranks of a process group on this machine."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(probe.getsockname()[1])}
    return address | {"WORLD_SIZE": str(world_size), "LOCAL_WORLD_SIZE": str(world_size)}
