"""Chooses between Gloo, which is for one host or cluster, and the encrypted ZeroMQ transport."""

from __future__ import annotations

import contextlib
import ipaddress
import logging
import os
import time
from dataclasses import dataclass, replace

import torch.distributed as dist

from lasgd.library.common.errors import ConfigurationError, PeerError
from lasgd.library.common.protocol import Label, decode_all, encode
from lasgd.library.communication.network import interfaces
from lasgd.library.communication.network.messenger import Contact, Messenger
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.network.sockets import format_address, parse_address
from lasgd.library.communication.transport.base import Transport, TransportOptions
from lasgd.library.communication.transport.connectivity import wait_unreachable_pairs
from lasgd.library.communication.transport.gloo_transport import GlooTransport
from lasgd.library.communication.transport.store_exchange import StoreExchange
from lasgd.library.communication.transport.zmq_transport import ZmqTransport

TRANSPORTS = ("auto", "gloo", "zeromq")
MAX_CLUSTER_ROUND_TRIP_S = 0.005
"""A rank whose requests to the store take longer than this is not in the same cluster as the store.
"""
FAR_ROUND_TRIP_S = 0.15
"""After a request that takes this long, no more are timed, because they would delay the start."""
MAX_PEER_PORTS = 64

_logged: set[str] = set()


@dataclass(frozen=True)
class TransportSelector:
    """The default `TransportFactory`.

    All ranks choose the same transport, and one log line names it.

    "auto" chooses Gloo if all ranks are on one host, or if a static run is inside a cluster: its
    ranks have private addresses, reach each other, and are close to the store. In every other case
    the traffic is encrypted.
    """

    name: str = "auto"

    def __call__(
        self,
        store: dist.Store,
        rank: int,
        world_size: int,
        timeout_s: float,
        options: TransportOptions,
    ) -> Transport:
        """Connects to the other ranks.

        Raises PeerError, or ConfigurationError if the ranks' settings conflict.
        """
        if options.contacts:
            is_local = len({contact.host for contact in options.contacts}) == 1
            if self.name == "zeromq" or (self.name == "auto" and not is_local):
                # each machine has its own log
                _log_choice("zeromq", is_local, rank if is_local else 0, world_size)
                return ZmqTransport(rank, options)
            _log_choice("gloo", is_local, rank, world_size)
            return GlooTransport(store, rank, world_size, timeout_s, options)
        exchange = StoreExchange(store, rank, world_size, options)
        with exchange.reporting_errors(), contextlib.ExitStack() as unused:
            # It connects to the relay during the registration and the choice, which saves five
            # round trips.
            if messenger := options.relay and create_messenger(*options.relay):
                unused.callback(messenger.close, flush=False)
            exchange.wait_registered(timeout_s)
            relay = options.relay[0] if options.relay else ""
            if messenger and (
                contacts := self._wait_zeromq_contacts(
                    exchange, messenger.contact, relay, timeout_s
                )
            ):
                unused.pop_all()
                return ZmqTransport(
                    rank,
                    replace(options, messenger=messenger, contacts=contacts),
                    owns_messenger=True,
                )
        return GlooTransport(store, rank, world_size, timeout_s, options, exchange)

    def _wait_zeromq_contacts(
        self, exchange: StoreExchange, own: Contact, relay: str, timeout_s: float
    ) -> list[Contact]:
        """Returns the contacts of all ranks if they choose ZeroMQ, and an empty list if they choose Gloo."""
        address = interfaces.local_address(
            parse_address(relay)[0], interfaces.configured_interface()
        )
        is_near = self.name == "auto" and ipaddress.ip_address(address).is_private
        is_near = (
            is_near
            and exchange.round_trip_s < FAR_ROUND_TRIP_S
            and any(_is_fast(exchange) for _ in range(3))
        )
        blocks_s = 3.0 * (
            exchange.round_trip_s > MAX_CLUSTER_ROUND_TRIP_S and not interfaces.is_loopback(address)
        )
        row = encode([self.name, is_near, own])
        rows = exchange.wait_exchange("joining the run", row, timeout_s, blocks_s)
        rows = decode_all(
            rows, range(exchange.world_size), "its contact", schema=tuple[Label, bool, Contact]
        )
        names, are_near, contacts = map(list, zip(*rows, strict=True))
        if len(set(names)) > 1:
            raise ConfigurationError(
                f"ranks disagree on transport: they have {', '.join(names)}. Choose one for all"
            )
        is_local = len({contact.host for contact in contacts}) == 1
        name = self.name
        if name == "auto":
            is_cluster = is_local or (
                all(are_near)
                and not wait_unreachable_pairs(
                    lambda topic, value: exchange.wait_exchange(topic, value, timeout_s),
                    exchange.rank,
                    address,
                )
            )
            name = "gloo" if is_cluster else "zeromq"
        _log_choice(name, is_local, exchange.rank, exchange.world_size)
        return contacts if name == "zeromq" else []


def _is_fast(exchange: StoreExchange) -> bool:
    begin_s = time.monotonic()
    exchange.failure_reports.has_failure()
    return time.monotonic() - begin_s < MAX_CLUSTER_ROUND_TRIP_S


def _log_choice(name: str, is_local: bool, rank: int, world_size: int) -> None:
    text = "ZeroMQ, encrypted and authenticated" if name == "zeromq" else "Gloo, not encrypted"
    if name == "gloo":
        text += (
            ", on loopback"
            if is_local
            else ". Outside a trusted network, set LASGD_TRANSPORT=zeromq"
        )
    if world_size > 1 and rank == 0 and text not in _logged:
        _logged.add(text)
        logging.getLogger("lasgd.transport").warning(f"transport: {text}")


def create_messenger(relay: str, secret: Secret) -> Messenger:
    """Returns a messenger that uses the store server at `relay`, and listens on the address of the route to it.

    It listens on the first free port from LASGD_PEER_PORT on, if that is set. LASGD_PEER_ADDRESS is
    the HOST:PORT that is mapped to LASGD_PEER_PORT, and likewise for the following ports. Raises
    ConfigurationError.
    """
    port = os.environ.get("LASGD_PEER_PORT", "")
    address = os.environ.get("LASGD_PEER_ADDRESS", "")
    try:
        first = int(port) if port or address else 0
        public = parse_address(address) if address else None
    except ValueError:
        raise ConfigurationError(
            f"LASGD_PEER_PORT should be a number and LASGD_PEER_ADDRESS HOST:PORT, got {port!r} "
            f"and {address!r}"
        ) from None
    try:
        host = interfaces.local_address(parse_address(relay)[0], interfaces.configured_interface())
    except PeerError:
        if interfaces.configured_interface():
            raise
        host = interfaces.LOOPBACK  # the caller's requests report that the server is unreachable
    for offset in range(MAX_PEER_PORTS if first else 0):
        with contextlib.suppress(ConfigurationError):
            announced = format_address(public[0], public[1] + offset) if public else ""
            return Messenger(secret, host, relay, first + offset, announced)
    return Messenger(secret, host, relay, first)
