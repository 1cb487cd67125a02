"""Selects the IP address at which other ranks reach this host.

Gloo resolves the host name by default, which is unreliable: on Debian it maps to 127.0.1.1. This
module uses the routing table instead. Each rank publishes the source address of its route to
MASTER_ADDR. On the master host that may be a loopback address, in which case the route to a rank on
another host is used.
"""

from __future__ import annotations

import ipaddress
import itertools
import os
import socket
from collections.abc import Sequence

import psutil

from lasgd.library.common.errors import PeerError, format_ranks

LOOPBACK = "127.0.0.1"
_EXTERNAL_ADDRESS = "192.0.2.1"  # reserved by RFC 5737; used only for a route lookup
_PROBE_PORT = 9  # any port will do
_MAX_LISTED_ADDRESSES = 8


def configured_interface() -> str | None:
    """Returns the first network interface in GLOO_SOCKET_IFNAME, or None if it is not set."""
    return os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0] or None


def local_address(remote_host: str, interface: str | None = None) -> str:
    """Returns this host's IP address on `interface`, or else that of its route to `remote_host`.

    An empty `remote_host` selects the default route, or loopback if there is none. IPv4 is
    preferred, so that all ranks use the same address family. Raises PeerError if there is no such
    address.
    """
    if interface:
        addresses = interfaces()
        if not addresses.get(interface):
            raise PeerError(
                f"the network interface {interface!r} (GLOO_SOCKET_IFNAME) has no address on this "
                "machine"
            )
        return addresses[interface][0]
    return _route_source(remote_host)


def _route_source(remote_host: str) -> str:
    """Returns the source address of the route to `remote_host`. Raises PeerError."""
    candidates = []
    last_error = OSError("no route to host")
    try:
        candidates = socket.getaddrinfo(
            remote_host or _EXTERNAL_ADDRESS, _PROBE_PORT, type=socket.SOCK_DGRAM
        )
    except OSError as error:
        last_error = error
    except ValueError:
        pass  # it is not even a host name
    candidates = sorted(candidates, key=lambda candidate: candidate[0] != socket.AF_INET)
    for family, kind, protocol, _, target in candidates:
        try:
            with socket.socket(family, kind, protocol) as probe:
                # connecting a UDP socket looks up the route and sends nothing
                probe.connect(target)
                return probe.getsockname()[0]
        except OSError as error:
            last_error = error
    if not remote_host:
        return LOOPBACK
    raise PeerError(
        f"this machine cannot reach {remote_host} (MASTER_ADDR): "
        f"{last_error.strerror or last_error}"
    ) from last_error


def advertised_address(local: str, rank_addresses: Sequence[str]) -> str:
    """Returns the address at which other ranks reach this host.

    `local` is this rank's `local_address`, and `rank_addresses` are those of all ranks.

    If all ranks are on one host, this is a loopback address, which other hosts cannot reach. Raises
    PeerError if a rank has published an invalid address.
    """
    if len(set(rank_addresses)) == 1:
        return local if is_loopback(local) else LOOPBACK
    remote = [address for address in rank_addresses if not is_loopback(address)]
    if is_loopback(local) and remote:
        # This is the master's host, on which MASTER_ADDR resolves to loopback.
        return local_address(remote[0])
    return local


def interface_of(address: str) -> str:
    """Returns the name of the interface that has `address`, or "" if it is unknown."""
    return next((name for name, addresses in interfaces().items() if address in addresses), "")


def format_rank_addresses(addresses: Sequence[str]) -> str:
    """Formats one address per rank, as in `ranks 0, 1 at 10.0.0.1 (eth0); rank 2 at ...`."""
    ranks: dict[str, list[int]] = {}
    for rank, address in enumerate(addresses):
        ranks.setdefault(address, []).append(rank)
    groups = [f"{format_ranks(group)} at {address}" for address, group in ranks.items()]
    if len(groups) > _MAX_LISTED_ADDRESSES:
        groups[_MAX_LISTED_ADDRESSES:] = [
            f"and others at {len(groups) - _MAX_LISTED_ADDRESSES} more addresses"
        ]
    return "; ".join(groups)


def interfaces() -> dict[str, list[str]]:
    """Returns the IP addresses of each network interface, IPv4 first."""
    addresses = {}
    for name, entries in psutil.net_if_addrs().items():
        ipv4 = [entry.address for entry in entries if entry.family == socket.AF_INET]
        ipv6 = [entry.address for entry in entries if entry.family == socket.AF_INET6]
        # A link-local IPv6 address ends with "%" and the name of the interface.
        addresses[name] = [address.partition("%")[0] for address in ipv4 + ipv6]
    return addresses


def local_networks() -> list[ipaddress.IPv4Network | ipaddress.IPv6Network]:
    """Returns the networks to which this host's interfaces are connected directly."""
    networks = []
    for entry in itertools.chain.from_iterable(psutil.net_if_addrs().values()):
        if entry.family not in (socket.AF_INET, socket.AF_INET6):
            continue
        address = ipaddress.ip_address(entry.address.partition("%")[0])
        # Windows reports no netmask for IPv6, whose networks have half of the bits.
        prefix_bits = address.max_prefixlen // 2
        if entry.netmask:
            prefix_bits = int(ipaddress.ip_address(entry.netmask)).bit_count()
        networks.append(ipaddress.ip_network((address, prefix_bits), strict=False))
    return list(dict.fromkeys(networks))


def is_loopback(address: str) -> bool:
    """Returns whether `address` is a loopback address.

    Raises PeerError if it is not an IP address.
    """
    try:
        return ipaddress.ip_address(address).is_loopback
    except ValueError:
        raise PeerError(f"a rank advertised {address[:80]!r}, which is not an IP address") from None
