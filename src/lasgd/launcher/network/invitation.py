"""The invitation: one word with the protocol version, the lighthouse's address and the secret.

It also names the system of the first machine, so that a failed connection gets the right remedy.

An invitation is as confidential as the secret, so no error message quotes one.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import ipaddress
import os
import re
import socket
import sys
import time
from typing import NamedTuple

from lasgd.errors import ConfigurationError
from lasgd.launcher.network.reachability import SYSTEMS, WSL_NAT, UnreachableError, explain
from lasgd.network.messaging.connection import proxy_for, use_proxy_for
from lasgd.network.messaging.protocol import ADDRESS, PROTOCOL_VERSION, check_protocol
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.sockets import format_address, parse_address
from lasgd.system import files
from lasgd.system.user_input import NOT_UTF8, read_text, read_variable, trim

INVITATION = re.compile(r"lasgd-[A-Z2-7]{20,}")
PROMPT = "-"
"""The value of --join that reads the invitation from the standard input."""
MAX_FILE_BYTES = 2**14
CHECKSUM_BYTES = 2  # a CRC-16, which tells a mistyped invitation from a wrong secret
SECRET_BYTES = 16
# An invitation's flag bits. The lower bits of the same byte hold the index into SYSTEMS.
_HAS_BINARY_SECRET = 0x10
_HAS_BINARY_ADDRESS = 0x20
STARTUP_RETRIES = 3  # the first machine may have been started at the same time
PROBE_TIMEOUT_S = 8.0
"""The timeout of one round trip. It allows for router buffers of 2 s in both directions, and for
lost packets."""


class Invitation(NamedTuple):
    """The `HOST:PORT` of a lighthouse, and the secret that it requires.

    `repr` does not reveal the secret.
    """

    address: str
    secret: Secret
    version: int = PROTOCOL_VERSION
    system: str = ""
    """The result of `reachability.own_system` on the first machine, if it is known."""

    def encode(self) -> str:
        """Returns the text for `--join`, in which no character is special to a shell.

        It has 48 characters with an IPv4 address and a generated secret.
        """
        flags = SYSTEMS.index(self.system) if self.system in SYSTEMS else 0
        text = self.secret.environment()["LASGD_SECRET"]
        secret = text.encode() + b"\0"
        if re.fullmatch(f"[0-9a-f]{{{2 * SECRET_BYTES}}}", text):
            secret = bytes.fromhex(text)
            flags |= _HAS_BINARY_SECRET
        address = self.address.encode()
        with contextlib.suppress(ValueError):
            host, port = parse_address(self.address)
            address = ipaddress.IPv4Address(host).packed + port.to_bytes(2)
            flags |= _HAS_BINARY_ADDRESS
        payload = bytes([self.version, flags]) + secret + address
        return "lasgd-" + base64.b32encode(payload + _checksum(payload)).decode().rstrip("=")

    @staticmethod
    def read(text: str, source: str = "--join") -> Invitation:
        """Parses an invitation, a file that holds one, or HOST:PORT with LASGD_SECRET.

        Raises ConfigurationError.
        """
        if text == PROMPT:
            text = _ask()
        text = trim(text)
        path = os.path.expanduser(text)
        if os.path.exists(path):
            source = f"{source}: {text}"
            text = _read_file(path, source)
        elif ADDRESS.fullmatch(text):
            secret = Secret.from_environment()
            if secret is None:
                raise ConfigurationError(
                    f"{source} {text}: give the run's invitation instead, or set LASGD_SECRET"
                )
            return Invitation(text, secret)
        invitation = _decode(trim(text)) or _find_in(text)
        if invitation is not None:
            return invitation
        raise ConfigurationError(
            f"{source}: the invitation is incomplete or mistyped, or its file does not exist. "
            "Copy all of it from the first machine"
        )

    @staticmethod
    def wait_given(join: str | None, address: str | None = None) -> Invitation | None:
        """Returns the invitation from `given`, after checking that its lighthouse accepts it."""
        invitation = Invitation.given(join, address)
        if invitation is not None:
            invitation.wait_checked()
        return invitation

    @staticmethod
    def given(join: str | None, address: str | None = None) -> Invitation | None:
        """Returns the invitation of `--join` or LASGD_INVITATION, or None without one.

        `address`, if given, replaces the address in the invitation.
        """
        if join is None and not read_variable("LASGD_INVITATION"):
            return None
        if join is None:
            invitation = Invitation.read(os.environ["LASGD_INVITATION"], "LASGD_INVITATION")
        else:
            invitation = Invitation.read(join, "--join")
        if address and not re.search(r":\d+$", address):  # it has no port
            address += f":{parse_address(invitation.address)[1]}"
        if not address:
            return invitation
        try:
            parse_address(address)
        except ValueError as error:
            raise ConfigurationError(f"--address should be HOST:PORT, but {error}") from None
        # At another address, WSL2's NAT is no obstacle any more, but the firewall of Windows is.
        system = invitation.system.replace(WSL_NAT, "windows")
        return invitation._replace(address=address, system=system)

    def wait_checked(self, timeout_s: float = PROBE_TIMEOUT_S) -> None:
        """Raises a LasgdError unless the lighthouse accepts the secret.

        `timeout_s` applies to each round trip.
        """
        check_protocol(self.version, "the invitation")
        use_proxy_for(self.address)
        # ZeroMQ reconnects silently, so a plain socket finds out why a connection fails.
        proxy = proxy_for(self.address)
        if proxy:
            _check_proxy(proxy, self.address, timeout_s)
        else:
            _wait_greeting(self.address, self.system, timeout_s)
        if self._wait_rejected(proxy, timeout_s):
            raise ConfigurationError(
                f"the run at {self.address} rejects this invitation or secret, which belongs to "
                "another run. Get the current invitation from the first machine"
            )

    def _wait_rejected(self, proxy: str, timeout_s: float) -> bool:
        """Returns whether the lighthouse closes the connection during the handshake."""
        import zmq
        from zmq.utils.monitor import recv_monitor_message

        from lasgd.network.messaging.authentication import configure_client

        events = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
        handshake_timeout_ms = int(2000 * timeout_s)  # two round trips
        event = None
        with zmq.Context() as context, context.socket(zmq.DEALER) as client:
            client.linger = 0
            client.ipv6 = True
            configure_client(client, self.secret)
            if proxy:
                client.setsockopt_string(zmq.SOCKS_PROXY, proxy)
            with client.get_monitor_socket(events) as monitor:
                client.connect(f"tcp://{self.address}")
                if monitor.poll(handshake_timeout_ms):
                    event = recv_monitor_message(monitor)["event"]
                client.disable_monitor()
        # The wait is too short for the server to time out a slow handshake, so a disconnection
        # means a wrong secret.
        return event == zmq.EVENT_DISCONNECTED


def _ask() -> str:
    if sys.stdin is None:
        return ""
    if sys.stdin.isatty():
        print("Invitation: ", end="", file=sys.stderr, flush=True)
    try:
        return sys.stdin.readline(MAX_FILE_BYTES).strip()
    except ValueError:  # it is not text
        return ""


def _read_file(path: str, source: str) -> str:
    """Returns the text of a file, unless another user may have put an invitation there."""
    try:
        if files.belongs_to_other_user(path):
            raise ConfigurationError(
                f"{source} belongs to another user. If that is the run you mean, copy the "
                "invitation into a file of your own"
            )
        return read_text(path, MAX_FILE_BYTES)
    except UnicodeError:
        raise ConfigurationError(f"{source} cannot be read: {NOT_UTF8}") from None
    except OSError as error:
        raise ConfigurationError(
            f"{source} cannot be read: {error.strerror}. Give the invitation itself instead"
        ) from error


def _checksum(payload: bytes) -> bytes:
    return binascii.crc_hqx(payload, 0xFFFF).to_bytes(CHECKSUM_BYTES)


def _decode(text: str) -> Invitation | None:
    """Parses the result of `Invitation.encode`. Returns None for anything else."""
    # Terminals and mail programs wrap long lines.
    prefix, _, code = "".join(text.split()).upper().partition("-")
    with contextlib.suppress(ValueError, IndexError, ConfigurationError):
        data = base64.b32decode(code + "=" * (-len(code) % 8))
        payload = data[:-CHECKSUM_BYTES]
        if prefix == "LASGD" and data[-CHECKSUM_BYTES:] == _checksum(payload):
            return _unpack(payload)
    return None


def _find_in(text: str) -> Invitation | None:
    """Returns the invitation in a copied command or message, unless it has several."""
    words = {match[0] for match in INVITATION.finditer(text)}
    if len(words) != 1:
        return None
    return _decode(words.pop())


def _unpack(payload: bytes) -> Invitation | None:
    version, flags, rest = payload[0], payload[1], payload[2:]
    if flags & _HAS_BINARY_SECRET:
        secret, rest = rest[:SECRET_BYTES].hex(), rest[SECRET_BYTES:]
    else:
        text, _, rest = rest.partition(b"\0")
        secret = text.decode()
    if flags & _HAS_BINARY_ADDRESS:
        address = format_address(str(ipaddress.IPv4Address(rest[:-2])), int.from_bytes(rest[-2:]))
    else:
        address = rest.decode()
    if not ADDRESS.fullmatch(address):
        return None
    return Invitation(address, Secret(secret), version, SYSTEMS[flags % _HAS_BINARY_SECRET])


def _check_proxy(proxy: str, address: str, timeout_s: float) -> None:
    """Raises UnreachableError unless the SOCKS5 `proxy` connects to `address` (RFC 1928)."""
    host, port = parse_address(address)
    target = b"\x03%c%b" % (len(host), host.encode())  # a name, which the proxy resolves
    with contextlib.suppress(ValueError):
        ip_address = ipaddress.ip_address(host)
        target = (b"\x01" if ip_address.version == 4 else b"\x04") + ip_address.packed
    try:
        connection = socket.create_connection(parse_address(proxy), timeout_s)
    except (OSError, ValueError) as error:
        symptom = getattr(error, "strerror", None) or error
        raise UnreachableError(
            f"the proxy at {proxy}, which ALL_PROXY names, cannot be reached ({symptom})",
            "Start it, or unset ALL_PROXY to connect directly",
        ) from error
    with connection, contextlib.suppress(OSError):
        connection.sendall(b"\x05\x01\x00")  # version 5, without authentication
        if connection.recv(2) == b"\x05\x00":
            connection.sendall(b"\x05\x01\x00" + target + port.to_bytes(2))
            if connection.recv(2) == b"\x05\x00":
                return
    raise UnreachableError(
        f"the proxy at {proxy}, which ALL_PROXY names, refuses to connect to {address}",
        "Check that the first machine's command is running and that the proxy needs no password, "
        "or unset ALL_PROXY to connect directly",
    )


def _wait_greeting(address: str, system: str, timeout_s: float) -> None:
    """Raises UnreachableError unless a ZeroMQ socket answers at `address`."""
    try:
        probe = _wait_connected(address, timeout_s)
    except (OSError, OverflowError, ValueError) as error:
        raise explain(error, address, system) from error
    with probe, contextlib.suppress(OSError):
        if probe.recv(1) == b"\xff":  # the first byte of ZeroMQ's greeting
            return
    raise UnreachableError(
        f"{address} accepts connections, but no run answers there: it is another program, "
        "a port mapping that leads nowhere, or a suspended command",
        "Check the first machine's command, its --port and the mapping",
    )


def _wait_connected(address: str, timeout_s: float) -> socket.socket:
    for _ in range(STARTUP_RETRIES):
        with contextlib.suppress(ConnectionRefusedError):
            return socket.create_connection(parse_address(address), timeout_s)
        time.sleep(1.0)
    return socket.create_connection(parse_address(address), timeout_s)
