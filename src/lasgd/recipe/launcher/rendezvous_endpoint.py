"""Where the ranks of a run find each other: a store that this process hosts, or the lighthouse of an elastic run."""

from __future__ import annotations

import contextlib
import socket
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from lasgd.errors import ConfigurationError
from lasgd.lab.emulation.network_namespaces import ShapedNetwork
from lasgd.network.secret import Secret
from lasgd.network.store_client import StoreClient
from lasgd.network.store_server import StoreServer
from lasgd.recipe.settings import Settings
from lasgd.rendezvous.lighthouse import allocate_rank
from lasgd.rendezvous.membership_service import MembershipService


@dataclass(frozen=True)
class RendezvousEndpoint:
    """What this machine's ranks need to find the others."""

    environment: Mapping[str, str]
    lighthouse: StoreClient | None = None
    """Where ranks come and go."""

    def numbers(self, ranks: int) -> Sequence[int]:
        """The numbers of this machine's first ranks. Raises PeerError if they cannot join."""
        if self.lighthouse is None:
            return range(ranks)
        return [allocate_rank(self.lighthouse) for _ in range(ranks)]


def open_rendezvous_endpoint(
    settings: Settings, network: ShapedNetwork | None, join: str | None, stack: contextlib.ExitStack
) -> RendezvousEndpoint:
    """Hosts a store until `stack` is closed, for which only these ranks have the secret; or goes to the one at `join`.

    Raises ConfigurationError for `join` without a secret.
    """
    if join is None:
        host, secret = "127.0.0.1" if network is None else network.host_address, Secret.generate()
        services = [MembershipService(settings.world_size, is_new=True)] if settings.elastic else []
        address = stack.enter_context(StoreServer(host, 0, secret, services)).address
        # Ranks that are all on this machine reach each other there, whatever the host's name resolves to.
        environment = {"GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo"}
    else:
        address, secret, environment = join, Secret.from_environment(), {}
        if secret is None:
            raise ConfigurationError(
                f"--join: the run at {join} asks for its secret. Set LASGD_SECRET to what `lasgd lighthouse` says"
            )
    environment |= secret.environment()
    if not settings.elastic:
        return RendezvousEndpoint(environment | {"LASGD_STORE": address} | _place_of_rank_0(network))
    lighthouse = stack.enter_context(contextlib.closing(StoreClient(address, secret)))
    return RendezvousEndpoint(environment | {"LASGD_LIGHTHOUSE": address}, lighthouse)


def _place_of_rank_0(network: ShapedNetwork | None) -> dict[str, str]:
    """Where rank 0 can host a store of torch's, should a rank begin a process group of torch's own."""
    if network is not None:
        return {"MASTER_ADDR": network.rank_address(0), "MASTER_PORT": "29500"}  # every port is free in its namespace
    with socket.create_server(("127.0.0.1", 0)) as free:
        return {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}
