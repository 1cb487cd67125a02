"""Chooses between Gloo, which is for one host or cluster, and the encrypted ZeroMQ transport."""

from __future__ import annotations

import contextlib
import functools
import logging
import socket
from dataclasses import dataclass

from lasgd.errors import ConfigurationError
from lasgd.network.messaging import interfaces
from lasgd.network.messaging.messenger import Messenger
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.sockets import format_address, parse_address
from lasgd.network.transport.base import Transport
from lasgd.network.transport.gloo import GlooTransport
from lasgd.network.transport.peers import Peers
from lasgd.network.transport.zeromq import ZmqTransport
from lasgd.system.output import detail_level
from lasgd.system.torch_distributed import gloo_build, require_gloo
from lasgd.system.user_input import read_variable

TRANSPORTS = ("auto", "gloo", "zeromq")
RELIABLE_GLOO_SYSTEM = "Linux"
"""The only system on which "auto" chooses Gloo. Gloo is unreliable on Windows (pytorch#150381), and
untested on macOS."""
DIAL_TIMEOUT_S = 2.5
"""The timeout of a trial connection. It allows for the retransmission of a lost packet."""
MAX_PEER_PORTS = 64

_logged: set[str] = set()


@dataclass(frozen=True)
class TransportSelector:
    """The default `TransportFactory`.

    The ranks use Gloo if all of them vote for it, and otherwise ZeroMQ, which encrypts. A rank
    votes for Gloo only if it can connect to all others. With "auto", the ranks must also have the
    same release of PyTorch on Linux, and share a host or form a static run inside a cluster. An
    elastic run on several hosts is encrypted, because a member from anywhere may join later.
    """

    name: str = "auto"

    def __post_init__(self) -> None:
        # This fails before the rank connects, so it does not disturb a run in progress.
        if self.name == "gloo":
            require_gloo(
                'transport="gloo", which the DDP baseline implies,',
                "Use the default transport and another algorithm, or another build of PyTorch",
            )

    def __call__(self, peers: Peers, timeout_s: float) -> Transport:
        """Connects to the other ranks. Raises PeerError or ConfigurationError."""
        try:
            if not self._votes_for_gloo(peers):
                peers.publish("transport", b"")  # this vote decides, so no other is awaited
            elif all(peers.wait_exchange("transport", b"gloo", timeout_s)):
                self._log_choice(peers, uses_gloo=True)
                return GlooTransport(peers, timeout_s)
        except BaseException as error:
            peers.leave(str(error))
            raise
        self._log_choice(peers, uses_gloo=False)
        return ZmqTransport(peers)

    def _votes_for_gloo(self, peers: Peers) -> bool:
        builds = sorted({contact.gloo_build or "no Gloo" for contact in peers.contacts})
        if self.name == "gloo" and len(builds) > 1:
            raise ConfigurationError(
                'transport="gloo", which the DDP baseline implies, needs the same operating system '
                f"and release of PyTorch on all ranks, but they have {' and '.join(builds)}. Use "
                "the default transport and another algorithm"
            )
        is_reliable = len(builds) == 1 and builds[0].startswith(RELIABLE_GLOO_SYSTEM)
        is_suitable = is_reliable and (peers.is_local or peers.is_in_cluster)
        is_wanted = self.name == "gloo" or (self.name == "auto" and is_suitable)
        return is_wanted and (peers.is_local or _reaches_all(peers))

    def _log_choice(self, peers: Peers, uses_gloo: bool) -> None:
        if uses_gloo and peers.is_local:
            text = "Gloo, not encrypted, on loopback"
        elif uses_gloo:
            text = (
                f"Gloo, not encrypted, at {peers.messenger.host}. Outside a trusted network, set "
                "LASGD_TRANSPORT=zeromq"
            )
        else:
            text = "ZeroMQ, encrypted and authenticated"
            if self.name == "gloo":
                text += (
                    ", because not all ranks want Gloo and reach each other directly. "
                    "GLOO_SOCKET_IFNAME names the interface to use"
                )
        # On several machines every rank logs the choice, since each machine has its own log.
        is_logger = peers.world_size > 1 and (peers.rank == 0 or not peers.is_local)
        if is_logger and text not in _logged:  # an elastic run chooses again in every generation
            _logged.add(text)
            logging.getLogger("lasgd.transport").log(detail_level(), f"transport: {text}")


def _reaches_all(peers: Peers) -> bool:
    """Returns whether this rank can open a TCP connection to every other rank.

    Gloo itself takes a long time to detect an unreachable peer, and it crashes the process if a
    connection completes after the wait for it has timed out.
    """
    if read_variable("LASGD_PEER_ADDRESS"):  # only the messenger's port is mapped
        return False
    try:
        for peer in peers.others:
            address = parse_address(peers.contacts[peer].address)
            socket.create_connection(address, DIAL_TIMEOUT_S).close()
    except (OSError, ValueError):
        return False
    return True


def create_messenger(relay: str, secret: Secret, host: str = "") -> Messenger:
    """Returns a messenger that uses the store server at `relay`, and listens on `host`.

    The default `host` is this machine's address on the route to `relay`.

    The messenger listens on the first free port from LASGD_PEER_PORT on, if that is set.
    LASGD_PEER_ADDRESS is the HOST:PORT that is mapped to LASGD_PEER_PORT, and likewise for the
    following ports. Raises ConfigurationError.
    """
    first_port, public = _configured_peer_address()
    host = host or interfaces.listening_address(parse_address(relay)[0])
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
    # No port was free. This attempt raises an error that names the configured port.
    return create(first_port)


def _configured_peer_address() -> tuple[int, tuple[str, int] | None]:
    """Returns LASGD_PEER_PORT or 0, and the host and the port in LASGD_PEER_ADDRESS or None."""
    port = read_variable("LASGD_PEER_PORT")
    address = read_variable("LASGD_PEER_ADDRESS")
    try:
        if address:
            return int(port), parse_address(address)
        return int(port or 0), None
    except ValueError:
        raise ConfigurationError(
            f"LASGD_PEER_PORT should be a number and LASGD_PEER_ADDRESS HOST:PORT, got {port!r} "
            f"and {address!r}"
        ) from None
