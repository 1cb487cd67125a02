"""Chooses between Gloo, which is for one host or cluster, and the encrypted ZeroMQ transport."""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import logging
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from lasgd.library.common.errors import ConfigurationError, PeerError
from lasgd.library.common.protocol import Label, decode_all, encode
from lasgd.library.common.rank_state_file import detail_level
from lasgd.library.common.torch_distributed import gloo_build, require_gloo
from lasgd.library.communication.network import interfaces
from lasgd.library.communication.network.messenger import Contact, Messenger
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.network.sockets import format_address, parse_address
from lasgd.library.communication.network.store import Store
from lasgd.library.communication.transport.base import Transport, TransportOptions
from lasgd.library.communication.transport.connectivity import wait_unreachable_pairs
from lasgd.library.communication.transport.gloo_transport import GlooTransport
from lasgd.library.communication.transport.store_exchange import StoreExchange
from lasgd.library.communication.transport.zmq_transport import ZmqTransport

TRANSPORTS = ("auto", "gloo", "zeromq")
RELIABLE_GLOO_SYSTEM = "Linux"
"""Gloo is unreliable on Windows (pytorch#150381), and untested on macOS."""
MAX_CLUSTER_ROUND_TRIP_S = 0.005
"""A rank whose requests to the store take longer than this is not in the same cluster as the store.
"""
FAR_ROUND_TRIP_S = 0.15
"""After a request that takes this long, no more are timed, because they would delay the start."""
TIMED_REQUESTS = 3
PROBE_BYTES = 4096
MAX_PROBE_S = 0.02
"""Gloo's protocol adds kilobytes to every round, so it needs a link that carries them quickly."""
PROBES = 6
"""A rate limiter passes a short burst at full speed, so a single probe would not reveal it."""
DISTANT_WAIT_S = 3.0
"""How long each request of a distant rank waits in the store for the other ranks."""
MAX_PEER_PORTS = 64

_logged: set[str] = set()


@dataclass(frozen=True)
class TransportSelector:
    """The default `TransportFactory`.

    All ranks choose the same transport, and one log line names it.

    "auto" chooses Gloo if all ranks have the same release of it on Linux, and if they are on one
    host or form a static run inside a cluster: they have private addresses, reach each other, and
    have a fast link to the store. In every other case the traffic is encrypted.
    """

    name: str = "auto"

    def __post_init__(self) -> None:
        # This fails before the rank connects, so it does not disturb a run in progress.
        if self.name == "gloo":
            require_gloo(
                'transport="gloo", which the DDP baseline implies,',
                "Use the default transport and another algorithm, or another build of PyTorch",
            )

    def __call__(
        self,
        store: Store,
        rank: int,
        world_size: int,
        timeout_s: float,
        options: TransportOptions,
    ) -> Transport:
        """Connects to the other ranks.

        Raises PeerError, or ConfigurationError if the ranks' settings conflict.
        """
        if options.contacts:
            return self._connect_elastic(store, rank, world_size, timeout_s, options)
        return self._connect_static(store, rank, world_size, timeout_s, options)

    def _connect_elastic(
        self,
        store: Store,
        rank: int,
        world_size: int,
        timeout_s: float,
        options: TransportOptions,
    ) -> Transport:
        """Chooses without communication, from the contacts that the lighthouse has sent to all."""
        is_local = _share_host(options.contacts)
        self._check_builds(options.contacts)
        # Even inside a cluster, "auto" encrypts, because a member from anywhere may join later.
        suits_gloo = is_local and _all_prefer_gloo(options.contacts)
        if self.name == "zeromq" or (self.name == "auto" and not suits_gloo):
            # On several machines every rank logs the choice, since each machine has its own log.
            if world_size > 1 and (rank == 0 or not is_local):
                _log_choice("zeromq", is_local)
            return ZmqTransport(rank, options)
        if world_size > 1 and rank == 0:
            _log_choice("gloo", is_local)
        return GlooTransport(store, rank, world_size, timeout_s, options)

    def _connect_static(
        self,
        store: Store,
        rank: int,
        world_size: int,
        timeout_s: float,
        options: TransportOptions,
    ) -> Transport:
        """Registers in the store, and chooses together with the other ranks."""
        exchange = StoreExchange(store, rank, world_size, options)
        with exchange.reporting_errors(), contextlib.ExitStack() as cleanup:
            if options.relay is None:
                exchange.wait_registered(timeout_s)
            else:
                # The messenger is created before it is known to be needed. It then connects to the
                # relay during the registration and the choice, which saves five round trips.
                relay, secret = options.relay
                messenger = create_messenger(relay, secret)
                cleanup.callback(messenger.close, flush=False)
                exchange.wait_registered(timeout_s)
                contacts = self._wait_zeromq_contacts(exchange, messenger.contact, relay, timeout_s)
                if contacts:
                    cleanup.pop_all()
                    options = replace(options, messenger=messenger, contacts=contacts)
                    return ZmqTransport(rank, options, owns_messenger=True)
        return GlooTransport(store, rank, world_size, timeout_s, options, exchange)

    def _wait_zeromq_contacts(
        self, exchange: StoreExchange, own: Contact, relay: str, timeout_s: float
    ) -> list[Contact]:
        """Returns the contacts of all ranks if they choose ZeroMQ, or an empty list for Gloo."""
        relay_host, _ = parse_address(relay)
        address = interfaces.local_address(relay_host, interfaces.configured_interface())
        is_near = self.name == "auto" and _is_near_store(exchange, address, timeout_s)
        # Polling costs traffic, so a distant rank lets its requests wait in the store instead.
        blocks_s = 0.0
        if exchange.round_trip_s > MAX_CLUSTER_ROUND_TRIP_S and not interfaces.is_loopback(address):
            blocks_s = DISTANT_WAIT_S
        payload = encode([self.name, is_near, own])
        payloads = exchange.wait_exchange("joining the run", payload, timeout_s, blocks_s)
        ranks = range(exchange.world_size)
        rows = decode_all(payloads, ranks, "its contact", schema=tuple[Label, bool, Contact])
        names, are_near, contacts = map(list, zip(*rows, strict=True))
        if len(set(names)) > 1:
            raise ConfigurationError(
                f"ranks disagree on transport: they have {', '.join(names)}. Choose one for all"
            )

        # The choice depends only on values that all ranks have received, so it is equal on all.
        is_local = _share_host(contacts)
        self._check_builds(contacts)
        if self.name != "auto":
            name = self.name
        elif not _all_prefer_gloo(contacts):
            name = "zeromq"
        elif is_local or (all(are_near) and _wait_fully_connected(exchange, address, timeout_s)):
            name = "gloo"
        else:
            name = "zeromq"
        if exchange.world_size > 1 and exchange.rank == 0:
            _log_choice(name, is_local)
        return contacts if name == "zeromq" else []

    def _check_builds(self, contacts: Sequence[Contact]) -> None:
        """Raises ConfigurationError if Gloo was requested, but cannot connect these ranks."""
        builds = sorted({contact.gloo_build or "a build without Gloo" for contact in contacts})
        if self.name == "gloo" and len(builds) > 1:
            raise ConfigurationError(
                'transport="gloo", which the DDP baseline implies, needs the same operating system '
                f"and release of PyTorch on all ranks, but they have {' and '.join(builds)}. Use "
                "the default transport and another algorithm"
            )


def prefers_gloo() -> bool:
    """Returns whether "auto" would choose Gloo for a run of only this process."""
    return gloo_build().startswith(RELIABLE_GLOO_SYSTEM)


def _all_prefer_gloo(contacts: Sequence[Contact]) -> bool:
    builds = {contact.gloo_build for contact in contacts}
    return len(builds) == 1 and builds.pop().startswith(RELIABLE_GLOO_SYSTEM)


def _share_host(contacts: Sequence[Contact]) -> bool:
    return len({contact.host for contact in contacts}) == 1


def _wait_fully_connected(exchange: StoreExchange, address: str, timeout_s: float) -> bool:
    """Returns whether all pairs of ranks can connect, as Gloo requires. Collective."""
    all_gather = functools.partial(exchange.wait_exchange, timeout_s=timeout_s)
    return not wait_unreachable_pairs(all_gather, exchange.rank, address)


def _is_near_store(exchange: StoreExchange, address: str, timeout_s: float) -> bool:
    """Returns whether this rank, which has the IP `address`, is in the cluster of the store."""
    if not ipaddress.ip_address(address).is_private or exchange.round_trip_s >= FAR_ROUND_TRIP_S:
        return False
    if not _is_fast(exchange.failure_reports.has_failure, MAX_CLUSTER_ROUND_TRIP_S):
        return False
    probe = functools.partial(exchange.publish, "link probe", bytes(PROBE_BYTES), timeout_s)
    return all(_is_fast(probe, MAX_PROBE_S) for _ in range(PROBES))


def _is_fast(request: Callable[[], object], limit_s: float) -> bool:
    # Load can delay a request but never speed it up, so a single fast one is enough.
    for _ in range(TIMED_REQUESTS):
        begin_s = time.perf_counter()
        request()
        duration_s = time.perf_counter() - begin_s
        if duration_s < limit_s:
            return True
        if duration_s >= FAR_ROUND_TRIP_S:
            break
    return False


def _log_choice(name: str, is_local: bool) -> None:
    if name == "zeromq":
        text = "ZeroMQ, encrypted and authenticated"
    elif is_local:
        text = "Gloo, not encrypted, on loopback"
    else:
        text = "Gloo, not encrypted. Outside a trusted network, set LASGD_TRANSPORT=zeromq"
    if text not in _logged:  # an elastic run chooses again in every generation
        _logged.add(text)
        logging.getLogger("lasgd.transport").log(detail_level(), f"transport: {text}")


def create_messenger(relay: str, secret: Secret) -> Messenger:
    """Returns a messenger that uses the store server at `relay`, and listens on the route to it.

    It listens on the first free port from LASGD_PEER_PORT on, if that is set. LASGD_PEER_ADDRESS is
    the HOST:PORT that is mapped to LASGD_PEER_PORT, and likewise for the following ports. Raises
    ConfigurationError.
    """
    first_port, public = _configured_peer_address()
    try:
        host = interfaces.local_address(parse_address(relay)[0], interfaces.configured_interface())
    except PeerError:
        if interfaces.configured_interface():
            raise
        host = interfaces.LOOPBACK  # the caller's requests report that the server is unreachable
    create = functools.partial(Messenger, secret, host, relay, gloo_build=gloo_build())
    if not first_port:
        return create()
    # The ranks of one machine have the same variables, so each takes the next free port.
    for offset in range(MAX_PEER_PORTS):
        announced = ""
        if public is not None:
            public_host, public_port = public
            announced = format_address(public_host, public_port + offset)
        with contextlib.suppress(ConfigurationError):
            return create(first_port + offset, announced)
    # No port was free. This attempt raises an error that names the configured one.
    return create(first_port)


def _configured_peer_address() -> tuple[int, tuple[str, int] | None]:
    """Returns LASGD_PEER_PORT or 0, and the host and the port in LASGD_PEER_ADDRESS or None."""
    port = os.environ.get("LASGD_PEER_PORT", "")
    address = os.environ.get("LASGD_PEER_ADDRESS", "")
    try:
        if address:
            return int(port), parse_address(address)
        return int(port or 0), None
    except ValueError:
        raise ConfigurationError(
            f"LASGD_PEER_PORT should be a number and LASGD_PEER_ADDRESS HOST:PORT, got {port!r} "
            f"and {address!r}"
        ) from None
