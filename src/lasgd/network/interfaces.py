"""At which of its addresses a machine is reached by the other ranks: one answer for Gloo's connections and for letters.

A machine's own name is no guide, though Gloo follows it: on an ordinary Debian it stands for 127.0.1.1. What counts is
the way to the others. So each rank begins with the address from which it reaches MASTER_ADDR, and tells it to all. On
the host that MASTER_ADDR names this may be a loopback address, and then the way to a rank elsewhere decides.
"""

from __future__ import annotations

import ipaddress
import os
import socket
from collections.abc import Sequence
from importlib.util import find_spec

from lasgd.errors import PeerError, format_ranks

LOOPBACK = "127.0.0.1"
_OUTSIDE = "192.0.2.1"  # nobody's address (RFC 5737); only the way there is asked for
_PORT = 9  # any port will do
_MAX_NAMED = 8


def configured_interface() -> str | None:
    """The network interface that GLOO_SOCKET_IFNAME names, the first one if it names several; None without it."""
    return os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0] or None


def local_address(towards: str, interface: str | None = None) -> str:
    """The address from which this machine reaches the host `towards`; that of the network `interface`, if it is given.

    Without either it is the address from which this machine reaches the world outside, or else the loopback's. IPv4
    comes first, so that all ranks take the same kind. Raises PeerError if there is no such address.
    """
    known = interfaces() if interface else {}
    if known:  # empty without psutil; Gloo finds the interface by itself
        if not known.get(str(interface)):
            raise PeerError(f"the network interface {interface!r} (GLOO_SOCKET_IFNAME) has no address on this machine")
        return known[str(interface)][0]
    problem = OSError("no way there")
    try:
        ways = socket.getaddrinfo(towards or _OUTSIDE, _PORT, type=socket.SOCK_DGRAM)
    except OSError as error:
        ways, problem = [], error
    for family, kind, protocol, _, there in sorted(ways, key=lambda way: way[0] != socket.AF_INET):
        try:
            with socket.socket(family, kind, protocol) as probe:
                probe.connect(there)  # only asks the system for the way; sends nothing
                return probe.getsockname()[0]
        except OSError as error:
            problem = error
    if not towards:
        return LOOPBACK
    raise PeerError(f"this machine cannot reach {towards} (MASTER_ADDR): {problem.strerror or problem}") from problem


def advertised_address(own: str, told: Sequence[str]) -> str:
    """The address at which the others reach this machine, by what every rank has told of its `local_address`.

    Raises PeerError if a rank has told something else.

    If all have told the same, they are on one machine, and the loopback is enough, which no other machine can reach.
    """
    if len(set(told)) == 1:
        return own if is_loopback(own) else LOOPBACK
    elsewhere = [address for address in told if not is_loopback(address)]
    return local_address(elsewhere[0]) if is_loopback(own) and elsewhere else own


def interface_of(address: str) -> str:
    """The name of the network interface that has this address; empty if it cannot be told, as without psutil."""
    return next((name for name, addresses in interfaces().items() if address in addresses), "")


def format_rank_addresses(places: Sequence[str]) -> str:
    """Which ranks are reached where, from every rank's place: `ranks 0, 1 at 10.0.0.1 (eth0); ranks ...`."""
    ranks: dict[str, list[int]] = {}
    for rank, place in enumerate(places):
        ranks.setdefault(place, []).append(rank)
    named = [f"{format_ranks(those)} at {place}" for place, those in ranks.items()]
    if len(named) > _MAX_NAMED:
        named[_MAX_NAMED:] = [f"and others at {len(named) - _MAX_NAMED} more addresses"]
    return "; ".join(named)


def interfaces() -> dict[str, list[str]]:
    """The addresses of each network interface, IPv4 first; empty if psutil is not installed."""
    if find_spec("psutil") is None:
        return {}
    import psutil

    families = (socket.AF_INET, socket.AF_INET6)
    return {
        name: [a.address.partition("%")[0] for family in families for a in addresses if a.family == family]
        for name, addresses in psutil.net_if_addrs().items()
    }


def is_loopback(address: str) -> bool:
    """Whether only this machine reaches the address. Raises PeerError if it is none."""
    try:
        return ipaddress.ip_address(address).is_loopback
    except ValueError:
        raise PeerError(f"a rank says that it is reached at {address[:80]!r}, which is no address") from None
