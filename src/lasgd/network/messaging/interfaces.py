"""Selects the IP address at which other ranks reach this host, and identifies the host.

Gloo resolves the host name by default, which is unreliable: on Debian it maps to 127.0.1.1. This
module uses the routing table instead. Each rank listens on the source address of its route to the
run's store.
"""

from __future__ import annotations

import hashlib
import ipaddress
import itertools
import os
import socket

import psutil

from lasgd.errors import PeerError
from lasgd.system import host

LOOPBACK = "127.0.0.1"
_EXTERNAL_ADDRESS = "192.0.2.1"  # reserved by RFC 5737; used only for a route lookup
_PROBE_PORT = 9  # any port will do


def configured_interface() -> str | None:
    """Returns the first network interface in GLOO_SOCKET_IFNAME, or None if it is not set."""
    return os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0] or None


def nccl_address(default: str) -> str:
    """Returns this host's IP address on an interface that NCCL_SOCKET_IFNAME selects.

    The variable lists prefixes of names, or whole names after "=". A leading "^" excludes them.
    The address `default` is returned if it qualifies, or if only loopback does.
    """
    text = os.environ.get("NCCL_SOCKET_IFNAME", "")
    is_exclusion = text.startswith("^")
    is_exact = text.removeprefix("^").startswith("=")
    names = tuple(filter(None, text.lstrip("^=").split(",")))
    selected = []
    for name, addresses in interfaces().items():
        is_listed = name in names if is_exact else name.startswith(names)
        if is_listed != is_exclusion:
            selected += addresses
    # NCCL's variable is often set for the GPUs of one machine, and does not make others reachable.
    usable = [each for each in selected if not _is_link_local(each) and not is_loopback(each)]
    return usable[0] if usable and default not in selected else default


def _is_link_local(address: str) -> bool:
    return ipaddress.ip_address(address).is_link_local


def local_address(remote_host: str, interface: str | None = None) -> str:
    """Returns this host's IP address on `interface`, or else on its route to `remote_host`.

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


def listening_address(server_host: str) -> str:
    """Returns the `local_address` on the configured interface, or on the route to a server."""
    try:
        return local_address(server_host, configured_interface())
    except PeerError:
        if configured_interface():
            raise
        return LOOPBACK  # a proxy may reach the server, and otherwise the requests to it fail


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


def machine_id(ip_address: str) -> str:
    """Returns an ID that is equal for processes that share a loopback interface and `ip_address`.

    Processes with equal IDs need no encryption between them.

    The ID is based on a random value from the kernel, because host names and addresses behind NAT
    repeat. A cloned disk or a restored snapshot can repeat that value too, so the address is part
    of the ID. Ranks with equal IDs thus have equal addresses, and then Gloo connects over loopback.
    If they are on different machines after all, they fail to connect, but they never send
    unencrypted data over a network.

    On a system without such a value, every call returns another ID, so all traffic is encrypted.
    """
    random_value = host.loopback_id() or os.urandom(16).hex()
    parts = [random_value, socket.gethostname(), ip_address]
    return hashlib.blake2b(" ".join(parts).encode(errors="replace"), digest_size=8).hexdigest()
