"""Finds the rank, the world size and the store of a static run from torchrun's variables.

`lasgd train` hosts the store and passes its address and secret in LASGD_STORE and LASGD_SECRET.
Otherwise rank 0 hosts it and publishes the address in a bootstrap store: torchrun's TCPStore, one
that rank 0 starts at MASTER_PORT, or that of the default process group. A TCPStore is not
authenticated, so the secret comes from LASGD_SECRET or, on a single host, from a file that only the
user can read.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import ipaddress
import itertools
import logging
import os
import socket
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import NamedTuple

import torch
import torch.distributed as dist

from lasgd.library.common.errors import ConfigurationError, PeerError
from lasgd.library.common.protocol import ADDRESS, decode_text, require
from lasgd.library.common.torch_distributed import has_default_group, require_gloo
from lasgd.library.communication.network.interfaces import (
    LOOPBACK,
    configured_interface,
    is_loopback,
    local_address,
)
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.network.shared_store import SharedStore
from lasgd.library.communication.network.sockets import parse_address
from lasgd.library.communication.network.store import PrefixStore, Store
from lasgd.library.communication.network.store_client import StoreClient
from lasgd.library.communication.network.store_server import StoreServer
from lasgd.library.communication.transport.base import Transport, TransportFactory, TransportOptions
from lasgd.library.communication.transport.failure_reports import (
    STORE_ERRORS,
    STORE_TIMEOUT_S,
    call_with_timeout,
)
from lasgd.library.communication.transport.gloo_process_group import first_line
from lasgd.library.communication.transport.selection import TransportSelector, prefers_gloo
from lasgd.library.system.host import HAS_FULL_TCP_STORE

_call_numbers = itertools.count(1)  # equal on all ranks, which rendezvous in the same order

# Stores live until the process exits, because another rank may already have connected to a server
# for the next run.
_bootstrap_servers: dict[tuple[str, int], dist.TCPStore] = {}
_servers: dict[Secret, StoreServer] = {}
_clients: dict[tuple[str, Secret], SharedStore] = {}


class RendezvousInfo(NamedTuple):
    """The result of a rendezvous: this process's rank, the world size and the shared store."""

    rank: int
    world_size: int
    store: Store
    hosts_store: bool
    """Whether the store's server runs in this process and exits with it."""
    relay: tuple[str, Secret] | None = None
    """The address and the secret of that server."""


def wait_transport(timeout_s: float, factory: TransportFactory | None = None) -> Transport:
    """Returns a transport over all ranks that the environment defines.

    Raises ConfigurationError or PeerError.
    """
    rank, world_size, store, hosts_store, relay = wait_rendezvous(timeout_s)
    factory = factory or TransportSelector()
    return factory(store, rank, world_size, timeout_s, TransportOptions(hosts_store, relay=relay))


def wait_rendezvous(timeout_s: float) -> RendezvousInfo:
    """Finds the other ranks from RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT.

    Without them there is a single rank.

    Each call returns a store with a new key prefix. Raises ConfigurationError if the variables are
    inconsistent or a multi-host run has no secret, and PeerError if another rank does not respond.
    """
    prefix = f"lasgd/{next(_call_numbers)}"
    rank, world_size = _rank_and_world_size()
    if world_size == 1:
        return single_rank_rendezvous()
    if address := os.environ.get("LASGD_STORE"):
        secret = Secret.from_environment()
        hosts_store = False
        if secret is None:
            raise ConfigurationError(
                f"LASGD_STORE={address} is set, LASGD_SECRET is not; set both, or neither"
            )
    else:
        bootstrap = PrefixStore(prefix, _connect_bootstrap_store(rank, world_size, timeout_s))
        discovery = _StoreDiscovery(bootstrap, rank, world_size, timeout_s)
        address, secret = discovery.wait_address_and_secret()
        hosts_store = rank == 0
    store = PrefixStore(prefix, _client(address, secret))
    return RendezvousInfo(rank, world_size, store, hosts_store, relay=(address, secret))


def single_rank_rendezvous() -> RendezvousInfo:
    """Returns a rendezvous of only this process, with an empty store that no other can reach."""
    if prefers_gloo():
        return RendezvousInfo(0, 1, dist.HashStore(), False)
    # ZeroMQ needs a relay, and PyTorch for Windows has no HashStore.
    address, secret = _private_store()
    store = PrefixStore(f"lasgd/{uuid.uuid4().hex}", _client(address, secret))
    return RendezvousInfo(0, 1, store, True, relay=(address, secret))


def _client(address: str, secret: Secret) -> SharedStore:
    if (address, secret) not in _clients:
        client = StoreClient(address, secret, waits_for_restart=False)
        _clients[address, secret] = SharedStore(client)
    return _clients[address, secret]


@functools.cache
def _private_store() -> tuple[str, Secret]:
    """Starts a store on loopback for a single rank, and returns its address and its secret."""
    secret = Secret.generate()
    _servers[secret] = StoreServer(LOOPBACK, 0, secret)
    return _servers[secret].address, secret


@dataclass(frozen=True)
class _StoreDiscovery:
    """Starts the authenticated store on rank 0, and publishes it in the bootstrap store."""

    bootstrap: Store
    rank: int
    world_size: int
    timeout_s: float

    def wait_address_and_secret(self) -> tuple[str, Secret]:
        """Returns the address and the secret of the authenticated store. Collective."""
        if not is_single_host(self.world_size):
            self._publish(f"hostname/{self.rank}", socket.gethostname())
            if self.rank == self.world_size - 1:
                address = local_address(_master_host(), configured_interface())
                self._publish("remote address", address)
        secret = Secret.from_environment() or self._wait_default_secret()
        if self.rank == 0:
            return self._start_store(secret)
        return self._wait_store(secret)

    def _wait_store(self, secret: Secret | None) -> tuple[str, Secret]:
        """Returns the address that rank 0 has published, with `secret` or else that of rank 0."""
        entry = self._wait_value("store", 0, _is_listening)
        address, _, published = entry.partition(" ")
        require(
            ADDRESS.fullmatch(address), "rank 0", "the address of its store", "it is not HOST:PORT"
        )
        if secret is None:
            secret = Secret(
                published, "the secret that rank 0 published (set LASGD_SECRET here too)"
            )
        return address, secret

    def _wait_store_host(self) -> str:
        """Returns the IP address on which rank 0 listens."""
        interface = configured_interface()
        single_host = is_single_host(self.world_size)
        if single_host and not interface:
            return LOOPBACK
        host = local_address(_master_host(), interface)
        if is_loopback(host) and not single_host:
            # MASTER_ADDR resolves to loopback here, so use the route to a rank on another host.
            return local_address(self._wait_value("remote address", self.world_size - 1))
        return host

    def _start_store(self, secret: Secret | None) -> tuple[str, Secret]:
        """Starts the store and publishes its address. Without a `secret`, publishes a new one."""
        host = self._wait_store_host()
        master = _master_host()
        published = ""
        if secret is None:
            secret = Secret.generate()
            published = secret.environment()["LASGD_SECRET"]
            logging.getLogger("lasgd").warning(
                f"LASGD_INSECURE=1: anyone who can reach torch's store on {master or 'rank 0'} can "
                "join this run, change its model and stop it. Set LASGD_SECRET instead; see "
                "docs/security.md"
            )
        if secret not in _servers:
            _servers[secret] = StoreServer(host, 0, secret)
        self._publish("store", f"{_servers[secret].address} {published}")
        return _servers[secret].address, secret

    def _wait_default_secret(self) -> Secret | None:
        """Returns the secret to use if none is set, or None if rank 0 may publish one."""
        if is_single_host(self.world_size):
            return Secret.from_user_file()
        if os.environ.get("LASGD_INSECURE") == "1":
            return None
        # Launchers other than torchrun do not say how many ranks are local. A forged host name
        # reveals nothing.
        if "LOCAL_WORLD_SIZE" not in os.environ and self._wait_same_hostname():
            return Secret.from_user_file()
        raise ConfigurationError(
            f"rank {self.rank} of {self.world_size}: a run on several hosts needs a shared secret. "
            "Run `export LASGD_SECRET=$(openssl rand -hex 32)` on one host and set the same value "
            "on the others. To run without authentication on a trusted network, set "
            "LASGD_INSECURE=1 on all hosts"
        )

    def _wait_same_hostname(self) -> bool:
        """Returns whether all ranks have published this machine's host name."""
        for rank in range(self.world_size):
            if self._wait_value(f"hostname/{rank}", rank) != socket.gethostname():
                return False
        return True

    def _publish(self, key: str, value: str) -> None:
        # the rank that waits for the key reports the failure
        with contextlib.suppress(*STORE_ERRORS):
            call_with_timeout(lambda: self.bootstrap.set(key, value), STORE_TIMEOUT_S)

    def _wait_value(self, key: str, writer: int, is_valid: Callable[[str], bool] = bool) -> str:
        """Returns the value that rank `writer` sets for `key`.

        Polls, because `Store.wait` logs a timeout warning.
        """
        begin_s = time.perf_counter()
        context = f"rank {self.rank} of {self.world_size}: joining"
        try:
            while (elapsed_s := time.perf_counter() - begin_s) < self.timeout_s:
                # This reads in one round trip instead of three. A missing key yields the expected
                # value.
                payload = call_with_timeout(
                    lambda: self.bootstrap.compare_set(key, "?", "?"), STORE_TIMEOUT_S
                )
                value = decode_text(payload)
                if value != "?" and is_valid(value):
                    return value
                # Poll often at first, since the ranks usually start together.
                time.sleep(min(0.1, 0.002 + elapsed_s / 10))
        except STORE_ERRORS as error:
            raise PeerError(
                f"{context}: the host of torch's store, rank 0 or its launcher, does not answer "
                f"({first_line(error)}); silent: 0. Check that its process and its machine are "
                "running"
            ) from error
        raise PeerError(
            f"{context}: nothing from rank {writer} after {elapsed_s:.3g} s. "
            "Start all ranks, with the same WORLD_SIZE and MASTER_ADDR, within the timeout"
        )


def _master_host() -> str:
    return os.environ.get("MASTER_ADDR", "")


def is_single_host(world_size: int) -> bool:
    """Returns whether the environment variables show that all ranks run on this host."""
    if local_world_size := os.environ.get("LOCAL_WORLD_SIZE"):
        return local_world_size == str(world_size)
    host = _master_host()
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"


def _is_listening(entry: str) -> bool:
    """Returns False if the published address refuses connections, as after a torchrun restart."""
    try:
        socket.create_connection(parse_address(entry.partition(" ")[0]), STORE_TIMEOUT_S).close()
    except (OSError, OverflowError, ValueError) as error:
        # the store client reports other errors
        return not isinstance(error, ConnectionRefusedError)
    return True


def _connect_bootstrap_store(rank: int, world_size: int, timeout_s: float) -> Store:
    """Returns the default process group's store, or else the TCPStore at MASTER_ADDR."""
    if has_default_group():
        return dist.distributed_c10d._get_default_store()
    require_gloo(
        f"a run with WORLD_SIZE={world_size} and MASTER_ADDR",
        "Start the script with `lasgd run` instead of torchrun",
    )
    host = _master_host()
    port = _int_from_environment("MASTER_PORT", 0)
    if not host or not 0 < port < 2**16:
        raise ConfigurationError(
            f"WORLD_SIZE is {world_size}, but MASTER_ADDR={host} and "
            f"MASTER_PORT={os.environ.get('MASTER_PORT', '')} do not say where rank 0 is; start "
            "with torchrun"
        )
    uses_agent_store = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    is_server = rank == 0 and not uses_agent_store

    def connect() -> dist.TCPStore:
        fd = None
        if is_server and HAS_FULL_TCP_STORE and (host, port) not in _bootstrap_servers:
            listener = _listen(host, port)
            if listener is not None:
                fd = listener.detach()  # TCPStore takes ownership
        timeout = timedelta(seconds=timeout_s)
        # The libuv server of older releases cannot use a given socket.
        uses_libuv = HAS_FULL_TCP_STORE and (fd is None or torch.__version__ >= "2.8")
        return dist.TCPStore(
            host,
            port,
            world_size,
            is_server,
            timeout,
            wait_for_workers=False,
            multi_tenant=True,
            master_listen_fd=fd,
            use_libuv=uses_libuv,
        )

    try:
        # TCPStore's timeout has no effect if another program accepts the connection and never
        # responds.
        store = call_with_timeout(connect, timeout_s + STORE_TIMEOUT_S)
    except (*STORE_ERRORS, ValueError) as error:
        if "EADDRINUSE" in str(error) or "address already in use" in str(error).lower():
            raise ConfigurationError(
                f"rank {rank} of {world_size}: port {port} on {host} is in use by another program, "
                "or by another process with RANK=0; choose another MASTER_PORT (torchrun: "
                "--master-port), or let torchrun --standalone choose"
            ) from error
        if is_server:
            raise ConfigurationError(
                f"rank 0 of {world_size}: cannot reach its own store at {host}:{port}; MASTER_ADDR "
                "should be an address of rank 0's machine that all ranks can reach"
            ) from error
        if uses_agent_store:
            owner = "the launcher's"
            process = "torchrun on rank 0's host"
        else:
            owner = "rank 0's"
            process = "rank 0"
        raise PeerError(
            f"rank {rank} of {world_size}: no answer from {owner} store at {host}:{port} within "
            f"{timeout_s:g} s. Is {process} running, with the same WORLD_SIZE and MASTER_PORT, and "
            "is the port reachable from here?"
        ) from error
    if is_server:
        # later stores at this address share its server
        _bootstrap_servers.setdefault((host, port), store)
    return store


def _listen(host: str, port: int) -> socket.socket | None:
    """Returns a socket bound to MASTER_ADDR, so that TCPStore does not listen on all interfaces.

    Returns None if `host` is not a local IP address, because a name may resolve differently on
    other machines.
    """
    if host == "localhost":
        host = LOOPBACK
    try:
        address = ipaddress.ip_address(host)
        family = socket.AF_INET if address.version == 4 else socket.AF_INET6
        return socket.create_server((str(address), port), family=family, backlog=1024)
    except (ValueError, OSError) as error:
        if isinstance(error, OSError) and error.errno == errno.EADDRINUSE:
            raise
        return None


def _rank_and_world_size() -> tuple[int, int]:
    if has_default_group():
        return dist.get_rank(), dist.get_world_size()
    rank = _int_from_environment("RANK", 0)
    world_size = _int_from_environment("WORLD_SIZE", 1)
    if os.environ.get("RANK") and not os.environ.get("WORLD_SIZE"):
        raise ConfigurationError(
            f"RANK={rank} is set, WORLD_SIZE is not; set both, or neither to train on one rank"
        )
    if world_size > 1 and not os.environ.get("RANK"):
        raise ConfigurationError(
            f"WORLD_SIZE={world_size} is set, RANK is not; each rank needs its own"
        )
    if world_size < 1:
        raise ConfigurationError(
            f"WORLD_SIZE={world_size} should be at least 1, the number of ranks"
        )
    if not 0 <= rank < world_size:
        raise ConfigurationError(
            f"RANK={rank} is not one of 0 to {world_size - 1}, for WORLD_SIZE={world_size}"
        )
    return rank, world_size


def _int_from_environment(name: str, default: int) -> int:
    value = os.environ.get(name) or default
    try:
        return int(value)
    except ValueError:
        raise ConfigurationError(
            f"the environment variable {name} should be an integer, got {value!r}"
        ) from None
