"""Starts the rank processes of this host, hosts their rendezvous store, and replaces ranks that are lost."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from lasgd.errors import ConfigurationError, LasgdError
from lasgd.lab.emulation.network_namespaces import ShapedNetwork
from lasgd.network.secret import Secret
from lasgd.network.store_client import StoreClient
from lasgd.network.store_server import StoreServer
from lasgd.processes.cpu_cores import usable_cores
from lasgd.processes.supervisor import ProcessSupervisor, RankCommand, RankExit
from lasgd.recipe.settings import DEFAULT_RESTARTS, TrainSettings
from lasgd.rendezvous.lighthouse_client import allocate_rank
from lasgd.rendezvous.membership_service import MembershipService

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
"""Exception types caused by one host or its network. Any other error would recur on a new rank, so it ends the run."""


class LocalRankManager:
    """Builds the command and environment of each rank process on this host, and restarts lost ranks.

    A process has a global rank, and a local rank that selects its GPU and its emulated link. A replacement inherits the
    local rank of the lost process but gets a new global rank.
    """

    def __init__(self, settings: TrainSettings, out: Path, argv: Sequence[str], network: ShapedNetwork | None):
        self.notes: list[str] = []
        """One message per lost rank."""
        self._settings, self._out, self._argv, self._network = settings, out, tuple(argv), network
        self._restarts_left = DEFAULT_RESTARTS if settings.max_restarts is None else settings.max_restarts
        self._local_ranks: dict[int, int] = {}  # by global rank
        self._environment = {
            "WORLD_SIZE": str(settings.world_size),
            "LOCAL_WORLD_SIZE": str(settings.world_size),
            "OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS") or str(max(1, usable_cores() // settings.world_size)),
            "PYTHONUNBUFFERED": os.environ.get("PYTHONUNBUFFERED") or "1",  # keeps the log of a killed rank complete
        }

    def create_supervisor(self, join: str | None, grace_s: float, stack: ExitStack) -> ProcessSupervisor:
        """Returns a supervisor for the initial ranks, which rendezvous at the lighthouse `join`.

        Without `join`, this process hosts a store with a new secret until `stack` closes. Other hosts cannot reach it.
        Raises ConfigurationError for `join` without a secret, and PeerError if the run there cannot be joined.
        """
        world_size, secret = self._settings.world_size, Secret.from_environment() if join else Secret.generate()
        if secret is None:
            raise ConfigurationError(f"--join {join}: set LASGD_SECRET to the secret that `lasgd lighthouse` printed")
        if (address := join) is None:
            host = "127.0.0.1" if self._network is None else self._network.host_address
            service = MembershipService(world_size, is_new=True)
            address = stack.enter_context(StoreServer(host, 0, secret, [service])).address
            self._environment |= self._single_host_environment() | {"LASGD_STORE": address}
        self._environment |= secret.environment() | {"LASGD_LIGHTHOUSE": self._settings.policy.lighthouse(address)}
        self._store = stack.enter_context(closing(StoreClient(address, secret)))
        self._supervisor = ProcessSupervisor(dict(map(self._allocate, range(world_size))), grace_s=grace_s)
        self._supervisor.tolerate_failure, self._supervisor.forwards_sigterm = self._tolerate_failure, join is not None
        return self._supervisor

    def start_rank(self, local_rank: int | None = None) -> int | None:
        """Starts one more rank during the run. Returns its global rank, or None if the run accepts no more ranks."""
        try:
            rank, command = self._allocate(max(self._local_ranks.values()) + 1 if local_rank is None else local_rank)
        except LasgdError:
            return None
        self._supervisor.start(rank, command)
        return rank

    def _tolerate_failure(self, status: RankExit) -> bool:
        """Returns whether the run continues without a failed rank. If so, starts a replacement if restarts remain."""
        is_transient = status.error is None or status.error.kind in TRANSIENT_ERRORS
        if not (is_transient and self._settings.policy.survives_lost_rank):
            return False
        if not self._supervisor.is_ending:  # a stop signal kills ranks that have not started training
            new_rank = self.start_rank(self._local_ranks[status.rank]) if self._restarts_left else None
            self._restarts_left -= new_rank is not None
            outcome = "it is not replaced" if new_rank is None else f"rank {new_rank} replaces it"
            self.notes.append(f"rank {status.rank} {status.description}; {outcome}")
        return True

    def _allocate(self, local_rank: int) -> tuple[int, RankCommand]:
        """Reserves a global rank at the store, and returns it with the command that starts its process."""
        rank, argv = allocate_rank(self._store), self._argv
        self._local_ranks[rank] = local_rank
        environment = self._environment | {"RANK": str(rank), "LASGD_RANK": str(rank), "LOCAL_RANK": str(local_rank)}
        if self._network is not None:
            link = local_rank * self._settings.replicas // self._settings.world_size  # a node's ranks share one link
            argv = (*self._network.command_prefix(link), *argv)
            environment |= self._network.environment(link)
        log = log_path(self._out, rank)
        has_terminal = rank == self._settings.policy.display_rank
        return rank, RankCommand(argv, environment, log.with_suffix(".error.json"), None if has_terminal else log)

    def _single_host_environment(self) -> dict[str, str]:
        """Returns the torch.distributed variables for ranks that all run on this host."""
        with socket.create_server(("127.0.0.1", 0)) as probe:
            return {
                "MASTER_ADDR": "127.0.0.1" if self._network is None else self._network.rank_address(0),
                "MASTER_PORT": str(probe.getsockname()[1]) if self._network is None else "29500",
                "GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo",  # the host name may not resolve
            }


def log_path(out: Path, rank: int) -> Path:
    """Returns the file in the run folder `out` that receives a rank's standard output and standard error."""
    return out / "logs" / f"rank-{rank}.log"
