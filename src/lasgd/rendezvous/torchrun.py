"""How the ranks of a run find each other and the store that they share.

`lasgd train` hosts the store and tells its ranks where it is, and the secret, in their environment (LASGD_STORE,
LASGD_SECRET). In a loop of your own, rank 0 hosts it, and the others learn its address from a store of torch's: that of
torchrun, or one that rank 0 hosts at MASTER_PORT, or the user's own. Anybody can read and write torch's stores. So they
are used for nothing else, and the secret comes another way: LASGD_SECRET, or a file that only the user can read.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import logging
import os
import socket
import time
from collections.abc import Callable
from datetime import timedelta
from typing import NamedTuple

import torch.distributed as dist

from lasgd.errors import ConfigurationError, PeerError
from lasgd.network.interfaces import LOOPBACK, configured_interface, local_address
from lasgd.network.secret import Secret
from lasgd.network.sockets import parse_address
from lasgd.network.store_client import SharedStore, StoreClient
from lasgd.network.store_server import StoreServer
from lasgd.transport.failure_reports import ANSWER_S, STORE_ERRORS, call_with_timeout
from lasgd.transport.gloo_process_group import first_line

_connections = (
    0  # how often this process has called `wait_rendezvous`; equal on all ranks, which call it in the same order
)

_hosted: dict[tuple[str, int], dist.TCPStore] = {}
"""The torch stores that this process hosts, or may host, by host and port, until the process ends.

A store's server ends with the last reference to it. It must outlive the group that made it, because another rank may
already have connected to it for the next group.
"""

_servers: dict[Secret, StoreServer] = {}
"""The stores that this process hosts for ranks, until it ends: for the same reason."""

_stores: dict[tuple[str, Secret], SharedStore] = {}
"""The stores that this process has connected to. C++ code may use them for as long as the process lives."""


class RendezvousInfo(NamedTuple):
    """A rank's place, and the store that all ranks share."""

    rank: int
    world_size: int
    store: dist.Store
    hosts_store: bool
    """Whether the store lives in this process and ends with it."""


def wait_rendezvous(timeout_s: float) -> RendezvousInfo:
    """Finds the other ranks by RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT, as torchrun sets them.

    Each call gives a part of the store that no earlier call of these ranks has used. Without the variables there is one
    rank. Raises ConfigurationError if they cannot be right, and a PeerError if nobody is there.
    """
    global _connections
    _connections += 1
    if dist.is_initialized():
        rank, world_size = dist.get_rank(), dist.get_world_size()
    else:
        rank, world_size = _rank_and_world_size()
    if world_size == 1:
        return RendezvousInfo(rank, world_size, dist.HashStore(), False)
    part = f"lasgd/{_connections}"
    if address := os.environ.get("LASGD_STORE"):
        secret = Secret.from_environment()
        if secret is None:
            raise ConfigurationError(f"LASGD_STORE={address} is set, LASGD_SECRET is not; set both, or neither")
        return RendezvousInfo(rank, world_size, dist.PrefixStore(part, _store(address, secret)), False)
    if dist.is_initialized():
        torchs = dist.distributed_c10d._get_default_store()
    else:
        torchs = _torchs_store(rank, world_size, timeout_s)
    address, secret = _wait_told(dist.PrefixStore(part, torchs), rank, world_size, timeout_s)
    return RendezvousInfo(rank, world_size, dist.PrefixStore(part, _store(address, secret)), rank == 0)


def _store(address: str, secret: Secret) -> SharedStore:
    if (address, secret) not in _stores:
        _stores[address, secret] = SharedStore(StoreClient(address, secret, waits_for_restart=False))
    return _stores[address, secret]


def _wait_told(torchs: dist.Store, rank: int, world_size: int, timeout_s: float) -> tuple[str, Secret]:
    """The address of the store that rank 0 hosts, and its secret. Rank 0 starts it and tells the others.

    Without a secret of the user's, ranks on several hosts use one that rank 0 tells in torch's store.
    """
    secret = Secret.from_environment()
    if secret is None and is_single_host(world_size):
        secret = Secret.from_user_file()
    interface, towards = configured_interface(), os.environ.get("MASTER_ADDR", "")
    last = world_size - 1  # surely elsewhere, if the ranks run on several hosts
    if rank == last and not is_single_host(world_size):
        _tell(torchs, "last", local_address(towards, interface))
    if rank:
        address, _, told = _wait_heard(torchs, "store", 0, rank, world_size, timeout_s, _is_served).partition(" ")
        return address, secret or Secret(told, "the secret that rank 0 tells")
    host = LOOPBACK if is_single_host(world_size) and not interface else local_address(towards, interface)
    if ipaddress.ip_address(host).is_loopback and not is_single_host(world_size):
        host = local_address(_wait_heard(torchs, "last", last, rank, world_size, timeout_s))
    told = ""
    if secret is None:
        secret = next(iter(_servers), None) or Secret.generate()
        told = secret.environment()["LASGD_SECRET"]
        logging.getLogger("lasgd").warning(
            f"LASGD_SECRET is not set: whoever reaches torch's store on {towards or 'rank 0'} can take part "
            "in this run, change it and end it. Set LASGD_SECRET to the same random text on all hosts; "
            "docs/security.md says how"
        )
    if secret not in _servers:
        _servers[secret] = StoreServer(host, 0, secret)
    _tell(torchs, "store", f"{_servers[secret].address} {told}")
    return _servers[secret].address, secret


def is_single_host(world_size: int) -> bool:
    """Whether the environment says that all ranks run on this host. It says the same to all of them."""
    if local := os.environ.get("LOCAL_WORLD_SIZE"):
        return local == str(world_size)
    host = os.environ.get("MASTER_ADDR", "")
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"


def _tell(torchs: dist.Store, key: str, text: str) -> None:
    with contextlib.suppress(*STORE_ERRORS):  # whoever waits for it will say so
        call_with_timeout(lambda: torchs.set(key, text), ANSWER_S)


def _is_served(told: str) -> bool:
    """Whether somebody listens at the address. If torchrun has started all ranks again, the first one told is old."""
    try:
        socket.create_connection(parse_address(told.partition(" ")[0]), ANSWER_S).close()
    except ConnectionRefusedError:
        return False
    except (OSError, ValueError):
        pass  # whoever uses the address will say what is wrong
    return True


def _wait_heard(
    torchs: dist.Store,
    key: str,
    teller: int,
    rank: int,
    world_size: int,
    timeout_s: float,
    is_valid: Callable[[str], bool] = bool,
) -> str:
    """What the rank `teller` has told. Asks again and again, because torch's own wait prints a warning."""
    begin_s = time.monotonic()
    try:
        while (after_s := time.monotonic() - begin_s) < timeout_s:
            if call_with_timeout(lambda: torchs.check([key]), ANSWER_S):
                told = call_with_timeout(lambda: torchs.get(key), ANSWER_S).decode()
                if is_valid(told):
                    return told
            time.sleep(min(0.1, 0.002 + after_s / 10))
    except STORE_ERRORS as error:
        raise PeerError(
            f"rank {rank} of {world_size}: joining: the host of torch's store, rank 0 or its launcher, does not answer "
            f"({first_line(error)}); silent: 0. Is its process stopped, or its machine gone?"
        ) from error
    raise PeerError(
        f"rank {rank} of {world_size}: joining: nothing from rank {teller} after {after_s:.3g} s. "
        "Start all ranks, with the same WORLD_SIZE and MASTER_ADDR, within the time-out"
    )


def _torchs_store(rank: int, world_size: int, timeout_s: float) -> dist.Store:
    """The store of torchrun, or else the one that rank 0 hosts at MASTER_PORT."""
    host, port = os.environ.get("MASTER_ADDR", ""), _number("MASTER_PORT", 0)
    if not host or not 0 < port < 2**16:
        raise ConfigurationError(
            f"WORLD_SIZE is {world_size}, but MASTER_ADDR={host} and MASTER_PORT={os.environ.get('MASTER_PORT', '')} "
            "do not say where rank 0 is; start with torchrun"
        )
    is_launchers = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    is_host = rank == 0 and not is_launchers
    time_out = timedelta(seconds=timeout_s)

    def connect() -> dist.TCPStore:
        listener = _listener(host, port) if is_host and (host, port) not in _hosted else None
        return dist.TCPStore(
            host,
            port,
            world_size,
            is_host,
            time_out,
            wait_for_workers=False,
            multi_tenant=True,
            master_listen_fd=listener and listener.detach(),
        )

    try:
        # Torch's own time-out has no effect if a program accepts the connection and never answers.
        store = call_with_timeout(connect, timeout_s + ANSWER_S)
    except (*STORE_ERRORS, ValueError) as error:
        if "EADDRINUSE" in str(error) or "address already in use" in str(error).lower():
            raise ConfigurationError(
                f"rank {rank} of {world_size}: port {port} on {host} is in use by another program, or by another "
                "process with RANK=0; choose another MASTER_PORT (torchrun: --master-port), or let torchrun "
                "--standalone choose"
            ) from error
        if is_host:
            raise ConfigurationError(
                f"rank 0 of {world_size}: cannot reach its own store at {host}:{port}; MASTER_ADDR should name the "
                "machine that runs rank 0, as all ranks can reach it"
            ) from error
        whose, who = ("the launcher's", "torchrun on rank 0's host") if is_launchers else ("rank 0's", "rank 0")
        raise PeerError(
            f"rank {rank} of {world_size}: no answer from {whose} store at {host}:{port} within {timeout_s:g} s. "
            f"Is {who} running, with the same WORLD_SIZE and MASTER_PORT, and is the port reachable from here?"
        ) from error
    if is_host:
        _hosted.setdefault((host, port), store)  # torch gives later stores of this host and port the same server
    return store


def keep_store_alive(torchs: dist.Store) -> None:
    """Keeps the store of a process group that is about to end: the ranks meet there again, and rank 0 may host it."""
    while isinstance(torchs, dist.PrefixStore):
        torchs = torchs.underlying_store
    if isinstance(torchs, dist.TCPStore):
        _hosted.setdefault((torchs.host, torchs.port), torchs)


def _listener(host: str, port: int) -> socket.socket | None:
    """Listens where MASTER_ADDR is, so that torch does not listen on all interfaces.

    None if that cannot be told: the others may know this machine by an address or a name that means another one here.
    """
    try:
        address = ipaddress.ip_address("127.0.0.1" if host == "localhost" else host)
        family = socket.AF_INET if address.version == 4 else socket.AF_INET6
        return socket.create_server((str(address), port), family=family, backlog=1024)
    except ValueError:
        return None
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise
        return None


def _rank_and_world_size() -> tuple[int, int]:
    rank, world_size = _number("RANK", 0), _number("WORLD_SIZE", 1)
    if os.environ.get("RANK") and not os.environ.get("WORLD_SIZE"):
        raise ConfigurationError(f"RANK={rank} is set, WORLD_SIZE is not; set both, or neither to train on one rank")
    if world_size > 1 and not os.environ.get("RANK"):
        raise ConfigurationError(f"WORLD_SIZE={world_size} is set, RANK is not; each rank needs its own")
    if world_size < 1:
        raise ConfigurationError(f"WORLD_SIZE={world_size} should be at least 1, the number of ranks")
    if not 0 <= rank < world_size:
        raise ConfigurationError(
            f"RANK={rank} is not one of 0 to {world_size - 1}, for WORLD_SIZE={world_size}; "
            "each rank needs its own number"
        )
    return rank, world_size


def _number(name: str, default: int) -> int:
    text = os.environ.get(name, "")
    if not text:
        return default
    try:
        return int(text)
    except ValueError:
        raise ConfigurationError(f"the environment variable {name} should be a whole number, got {text!r}") from None
