"""Names the likely cause, and its remedy, when a machine cannot connect to the first machine.

The evidence is the way in which a plain TCP connection has failed, this machine's own addresses,
and the system of the first machine, which its invitation names.
"""

from __future__ import annotations

import errno
import ipaddress
import socket

from lasgd.errors import PeerError
from lasgd.network.messaging.interfaces import local_networks
from lasgd.network.messaging.sockets import parse_address
from lasgd.system import host

GUIDE = "docs/how-to/windows-and-mac.md"

WSL_NAT = "wsl_nat"
SYSTEMS = ("", "linux", "macos", "windows", WSL_NAT, "wsl_mirrored")
"""The results of `own_system` that an invitation can carry. It stores the index."""
WSL_NAT_REMEDY = (
    "Start another machine first, because a machine that joins needs no open port. Or put "
    "networkingMode=mirrored under [wsl2] in %UserProfile%\\.wslconfig, and run `wsl --shutdown`"
)

_FIREWALL_COMMANDS = {
    "linux": (
        "with `sudo ufw allow PORT/tcp` or `sudo firewall-cmd --add-port=PORT/tcp`, and in its "
        "cloud's security group, if any"
    ),
    "macos": "in System Settings > Network > Firewall > Options, by allowing Python",
    "windows": (
        "in an administrator's PowerShell with `New-NetFirewallRule -DisplayName lasgd -Direction "
        "Inbound -Protocol TCP -LocalPort PORT -Action Allow`"
    ),
    "wsl_mirrored": (
        "in an administrator's PowerShell with `New-NetFirewallHyperVRule -Name lasgd -DisplayName "
        "lasgd -Direction Inbound -VMCreatorId '{40E0AC32-46A5-438A-A0B2-2B479E8F2E90}' -Protocol "
        "TCP -LocalPorts PORT`"
    ),
}


class UnreachableError(PeerError):
    """Raised when no lighthouse answers at an address."""

    def __init__(self, problem: str, remedy: str):
        super().__init__(f"{problem}. {remedy}")
        self.problem = problem
        self.remedy = remedy


def own_system(is_port_mapped: bool) -> str:
    """Returns the name of this machine's system, which tells what may block connections to it."""
    networking = host.wsl_networking()
    if networking is None:
        return host.NAME.lower()
    if networking == "nat" and is_port_mapped:
        return "windows"  # the mapped port belongs to the Windows host
    return f"wsl_{networking}"


def explain(error: Exception, address: str, system: str) -> UnreachableError:
    """Returns the diagnosis of a connection to `address` that has failed with `error`.

    `system` is the `own_system` of the first machine, or "" if it is unknown.
    """
    symptom = getattr(error, "strerror", None) or error
    cause, remedy = _find_cause(error, address, system)
    return UnreachableError(
        f"the first machine cannot be reached at {address} ({symptom}): {cause}", remedy
    )


def _find_cause(error: Exception, address: str, system: str) -> tuple[str, str]:
    if not isinstance(error, OSError) or isinstance(error, socket.gaierror):
        return (
            "this machine cannot resolve that address",
            "Pass the first machine's IP address with --address",
        )
    name, port = parse_address(address)
    ip_address = _parse_ip_address(name)
    if name == "localhost" or (ip_address is not None and ip_address.is_loopback):
        return (
            "that is a loopback address, which leads to this machine itself",
            "Check that the run is still going on here, or else connect the first machine to the "
            "network and start it without --bind",
        )
    if isinstance(error, PermissionError):
        return (
            "a firewall on this machine forbids the connection",
            f"Allow Python to connect to TCP port {port}",
        )
    if system == WSL_NAT:
        return "the first machine is behind the NAT of WSL2", WSL_NAT_REMEDY

    open_port = _describe_opening(system, port)
    if isinstance(error, ConnectionRefusedError):
        return (
            "the run of this invitation has ended, or a firewall rejects the connection",
            f"Get the current invitation from the first machine, or {open_port}",
        )
    networks = local_networks()
    is_private = ip_address is not None and not ip_address.is_global
    if is_private and not any(ip_address in network for network in networks):
        own = ", ".join(str(net) for net in networks if net.version == 4 and not net.is_loopback)
        return (
            f"that private address is outside the networks of this machine ({own or 'none'})",
            "Connect both machines to one network, and avoid guest Wi-Fi. If the first machine has "
            "several addresses, choose one with --bind there. If it is behind NAT, give it "
            f"--address. If a router connects the networks, {open_port}",
        )
    return _explain_silence(error, open_port)


def _explain_silence(error: OSError, open_port: str) -> tuple[str, str]:
    """Returns the cause and the remedy if the address is plausible, but nothing has answered."""
    if error.errno == errno.ENETUNREACH:
        return "this machine has no route to it", "Connect this machine to the network"
    if isinstance(error, TimeoutError):
        return (
            "a firewall probably drops the connection, unless that machine is asleep or off",
            f"If its command is running, {open_port}. If it is behind NAT, give it --address",
        )
    remedy = (
        "Check that the first machine is awake and still has this address, and otherwise start it "
        f"again for a new invitation. If the address is unchanged, {open_port}"
    )
    if host.NAME == "macOS":
        remedy += ". On this Mac, allow the terminal under Privacy & Security > Local Network"
    return "no machine has that address, or a firewall rejects the connection", remedy


def _describe_opening(system: str, port: int) -> str:
    if system not in _FIREWALL_COMMANDS:
        return f"open TCP port {port} in its firewall, as in {GUIDE}"
    command = _FIREWALL_COMMANDS[system].replace("PORT", str(port))
    return f"open TCP port {port} there {command}"


def _parse_ip_address(name: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(name)
    except ValueError:
        return None
