"""Finds the other ranks of a static run from torchrun's variables.

`lasgd train` hosts the store and passes its address and secret in LASGD_STORE and LASGD_SECRET.
Otherwise rank 0 hosts the store and publishes the address in a bootstrap store: torchrun's
TCPStore, a TCPStore that rank 0 starts at MASTER_PORT, or the store of the default process group. A
TCPStore is not authenticated, so the secret comes from LASGD_SECRET or, on a single host, from a
file that only the user can read.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import itertools
import os
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from datetime import timedelta

import torch.distributed as dist

from lasgd.errors import ConfigurationError, PeerError
from lasgd.network.messaging.interfaces import (
    LOOPBACK,
    configured_interface,
    is_loopback,
    local_address,
)
from lasgd.network.messaging.messenger import Contact, Messenger
from lasgd.network.messaging.protocol import (
    ADDRESS,
    PROTOCOL_VERSION,
    Count,
    check_protocol,
    decode,
    decode_text,
    encode,
    require,
)
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.sockets import listen, parse_address
from lasgd.network.messaging.store_client import SharedStore, StoreClient
from lasgd.network.messaging.store_server import StoreServer
from lasgd.network.transport.gloo_process_group import first_line
from lasgd.network.transport.peers import Peers
from lasgd.network.transport.selection import create_messenger
from lasgd.system.host import HAS_FULL_TCP_STORE
from lasgd.system.torch_distributed import gloo_build, has_default_group, require_gloo

STORE_TIMEOUT_S = 3.0
"""How long a request to torch's store may take."""
PROBE_BYTES = 4096
FAST_PROBE_S = 0.008
"""The time within which a fast probe reaches the store and returns. Gloo needs such a link, because
it adds kilobytes and many round trips to every round."""
FAST_PROBES = 6
MAX_PROBING_S = 0.5
"""A rank is in the cluster of the store if `FAST_PROBES` probes are fast within this time. One
probe is not enough, because a rate limiter passes a short burst at full speed, and load can delay
any request."""

_call_numbers = itertools.count(1)  # equal on all ranks, which rendezvous in the same order

# Stores live until the process exits, because another rank may already have connected to a server
# for the next run.
_bootstrap_servers: dict[tuple[str, int], dist.TCPStore] = {}
_servers: dict[Secret, StoreServer] = {}


def wait_peers(timeout_s: float) -> Peers:
    """Finds the other ranks from RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT. Collective.

    Without these variables there is a single rank. Raises ConfigurationError if the variables are
    inconsistent or a multi-host run has no secret, and PeerError if another rank does not respond.
    """
    prefix = f"lasgd/{next(_call_numbers)}"
    rank, world_size = _rank_and_world_size()
    if world_size == 1:
        return single_rank()
    if address := os.environ.get("LASGD_STORE"):
        secret = Secret.from_environment()
        hosts_relay = False
        if secret is None:
            raise ConfigurationError(
                f"LASGD_STORE={address} is set, LASGD_SECRET is not; set both, or neither"
            )
    else:
        bootstrap = _connect_bootstrap_store(rank, world_size, timeout_s)
        discovery = _StoreDiscovery(bootstrap, prefix, rank, world_size, timeout_s)
        address, secret = discovery.wait_address_and_secret()
        hosts_relay = rank == 0

    messenger = create_messenger(address, secret)
    try:
        with contextlib.closing(StoreClient(address, secret, waits_for_restart=False)) as client:
            store = SharedStore(client, timeout_s)
            contacts, is_near = _wait_contacts(store, prefix, messenger, rank, world_size)
    except BaseException:
        messenger.close(flush=False)
        raise
    return Peers(
        messenger,
        contacts,
        prefix,
        owns_messenger=True,
        hosts_relay=hosts_relay,
        is_in_cluster=is_near,
    )


def single_rank() -> Peers:
    """Returns the `Peers` of a run with only this process, which no other process can reach."""
    messenger = Messenger(Secret.generate(), LOOPBACK, gloo_build=gloo_build())
    return Peers(messenger, [messenger.contact], "alone", owns_messenger=True)


def _wait_contacts(
    store: SharedStore, prefix: str, messenger: Messenger, rank: int, world_size: int
) -> tuple[list[Contact], bool]:
    """Returns the contacts of all ranks, and whether this rank is in the store's cluster."""
    context = f"rank {rank} of {world_size}"
    own = encode([PROTOCOL_VERSION, world_size, messenger.contact])
    contacts = []
    other = 0  # rank 0 or its launcher hosts the store
    try:
        if store.claim(f"{prefix}/{rank}", own) != own:
            raise ConfigurationError(
                f"{context}: RANK={rank} is taken by another process. Each process needs its own "
                "RANK, and each run its own MASTER_PORT"
            )
        is_near = ipaddress.ip_address(messenger.host).is_private and _is_near(store)
        for other in range(world_size):
            payload = store.get(f"{prefix}/{other}")
            sender = f"rank {other}"
            version, size, contact = decode(
                payload, sender, "its contact", schema=tuple[Count, Count, Contact]
            )
            check_protocol(version, sender)
            if size != world_size:
                raise ConfigurationError(
                    f"ranks disagree on WORLD_SIZE: rank {other} has {size}, rank {rank} has "
                    f"{world_size}. Start all ranks with the same WORLD_SIZE"
                )
            contacts.append(contact)
    except OSError as error:
        raise PeerError(
            f"{context}: nothing from rank {other} ({error}). Start all ranks, with the same "
            "WORLD_SIZE and MASTER_ADDR, within the timeout"
        ) from error
    require(contacts[rank] == messenger.contact, "the store", "this rank's contact", "it differs")
    return contacts, is_near


def _is_near(store: SharedStore) -> bool:
    """Returns whether the link to the store is as fast as a link inside a cluster."""
    deadline_s = time.perf_counter() + MAX_PROBING_S
    num_fast = 0
    while num_fast < FAST_PROBES and (begin_s := time.perf_counter()) < deadline_s:
        store.set("link probe", bytes(PROBE_BYTES))
        num_fast += time.perf_counter() - begin_s < FAST_PROBE_S
    return num_fast == FAST_PROBES


@dataclass(frozen=True)
class _StoreDiscovery:
    """Starts the authenticated store on rank 0, and publishes it in the bootstrap store."""

    bootstrap: dist.Store
    prefix: str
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
            if secret not in _servers:
                _servers[secret] = StoreServer(self._wait_store_host(), 0, secret)
            self._publish("store", _servers[secret].address)
            return _servers[secret].address, secret
        address = self._wait_value("store", 0, _is_listening)
        is_valid = ADDRESS.fullmatch(address)
        require(is_valid, "rank 0", "the address of its store", "it is not HOST:PORT")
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

    def _wait_default_secret(self) -> Secret:
        """Returns the secret to use if none is set. Raises ConfigurationError on several hosts."""
        if is_single_host(self.world_size):
            return Secret.from_user_file()
        # Launchers other than torchrun do not say how many ranks are local. A forged host name
        # reveals nothing.
        if "LOCAL_WORLD_SIZE" not in os.environ and self._wait_same_hostname():
            return Secret.from_user_file()
        raise ConfigurationError(
            f"rank {self.rank} of {self.world_size}: a run on several hosts needs a shared secret. "
            "Run `export LASGD_SECRET=$(openssl rand -hex 32)` on one host and set the same value "
            "on the others"
        )

    def _wait_same_hostname(self) -> bool:
        """Returns whether all ranks have published this machine's host name."""
        for rank in range(self.world_size):
            if self._wait_value(f"hostname/{rank}", rank) != socket.gethostname():
                return False
        return True

    def _publish(self, key: str, value: str) -> None:
        # the rank that waits for the key reports the failure
        with contextlib.suppress(RuntimeError, OSError):
            _call_with_timeout(
                lambda: self.bootstrap.set(f"{self.prefix}/{key}", value), STORE_TIMEOUT_S
            )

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
                payload = _call_with_timeout(
                    lambda: self.bootstrap.compare_set(f"{self.prefix}/{key}", "?", "?"),
                    STORE_TIMEOUT_S,
                )
                value = decode_text(payload)
                if value != "?" and is_valid(value):
                    return value
                # Poll often at first, since the ranks usually start together.
                time.sleep(min(0.1, 0.002 + elapsed_s / 10))
        except (RuntimeError, OSError) as error:
            raise PeerError(
                f"{context}: the host of torch's store, rank 0 or its launcher, does not answer "
                f"({first_line(error)}); silent: 0. Check that its process and its machine are "
                "running"
            ) from error
        raise PeerError(
            f"{context}: nothing from rank {writer} after {elapsed_s:.3g} s. "
            "Start all ranks, with the same WORLD_SIZE and MASTER_ADDR, within the timeout"
        )


def _call_with_timeout[T](function: Callable[[], T], timeout_s: float) -> T:
    """Calls `function` on a daemon thread. Raises its exception, or TimeoutError.

    TCPStore blocks indefinitely, regardless of its timeout, if the server's process is suspended.
    """
    result: Future[T] = Future()

    def call() -> None:
        try:
            result.set_result(function())
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=call, name="lasgd-store-request", daemon=True).start()
    return result.result(timeout_s)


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


def _is_listening(address: str) -> bool:
    """Returns False if the published address refuses connections, as after a torchrun restart."""
    try:
        socket.create_connection(parse_address(address), STORE_TIMEOUT_S).close()
    except (OSError, OverflowError, ValueError) as error:
        # the store client reports other errors
        return not isinstance(error, ConnectionRefusedError)
    return True


def _connect_bootstrap_store(rank: int, world_size: int, timeout_s: float) -> dist.Store:
    """Returns the default process group's store, or else the TCPStore at MASTER_ADDR."""
    if has_default_group():
        return dist.distributed_c10d._get_default_store()
    require_gloo(
        f"a run with WORLD_SIZE={world_size} and MASTER_ADDR",
        "Start the script with `lasgd run --elastic` instead of torchrun",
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
        return dist.TCPStore(
            host,
            port,
            world_size,
            is_server,
            timeout,
            wait_for_workers=False,
            multi_tenant=True,
            master_listen_fd=fd,
            use_libuv=HAS_FULL_TCP_STORE,
        )

    try:
        # TCPStore's timeout has no effect if another program accepts the connection and never
        # responds.
        store = _call_with_timeout(connect, timeout_s + STORE_TIMEOUT_S)
    except (RuntimeError, OSError, ValueError) as error:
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
        return listen(str(ipaddress.ip_address(host)), port)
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
