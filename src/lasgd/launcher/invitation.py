"""The invitation: one word with the protocol version, the lighthouse's address and the secret.

It also names the system of the first machine, so that a failed connection gets the right remedy.

An invitation is as confidential as the secret, so no error message quotes one.
"""

from __future__ import annotations

import base64
import contextlib
import os
import re
import socket
import time
import zlib
from typing import NamedTuple

from lasgd.launcher.reachability import WSL_NAT, UnreachableError, explain
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.common.protocol import ADDRESS, PROTOCOL_VERSION, check_protocol
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.network.sockets import parse_address

INVITATION = re.compile(r"lasgd-(\d[\w.+]{0,30})-([A-Z2-7]{20,})", re.ASCII)
MAX_FILE_BYTES = 2**14
CHECKSUM_BYTES = 4  # a CRC-32, which tells a mistyped invitation from a wrong secret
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
    version: str = str(PROTOCOL_VERSION)
    system: str = ""
    """The result of `reachability.own_system` on the first machine, if it is known."""

    def encode(self) -> str:
        """Returns the text for `--join`, in which no character is special to a shell."""
        payload = f"{self.address} {self.secret.environment()['LASGD_SECRET']}".encode()
        code = base64.b32encode(_checksum(payload) + payload)
        label = f"{self.version}+{self.system}" if self.system else self.version
        return f"lasgd-{label}-{code.decode().rstrip('=')}"

    @staticmethod
    def read(text: str, source: str = "--join") -> Invitation:
        """Parses an invitation, a file that holds one, or HOST:PORT with LASGD_SECRET.

        Raises ConfigurationError.
        """
        if os.path.exists(text):
            try:
                with open(text, encoding="utf-8-sig", errors="replace") as file:
                    content = file.read(MAX_FILE_BYTES)
            except OSError as error:
                raise ConfigurationError(
                    f"{source}: cannot read {text}: {error.strerror}"
                ) from error
            source = f"{source}: {text}"
            text = content
        elif ADDRESS.fullmatch(text):
            secret = Secret.from_environment()
            if secret is None:
                raise ConfigurationError(
                    f"{source} {text}: give the run's invitation instead, or set LASGD_SECRET"
                )
            return Invitation(text, secret)
        invitation = _decode(text)
        if invitation is not None:
            return invitation
        raise ConfigurationError(
            f"{source}: the invitation is incomplete or mistyped, or its file does not exist. Copy "
            f"all of it from the first machine; it looks like lasgd-{PROTOCOL_VERSION}-ABC..."
        )

    @staticmethod
    def wait_given(join: str | None, address: str | None = None) -> Invitation | None:
        """Returns the result of `given`, after `wait_checked` has succeeded."""
        invitation = Invitation.given(join, address)
        if invitation is not None:
            invitation.wait_checked()
        return invitation

    @staticmethod
    def given(join: str | None, address: str | None = None) -> Invitation | None:
        """Returns the invitation of `--join` or LASGD_INVITATION, or None without one.

        `address`, if given, replaces the one in the invitation.
        """
        if join is None and not os.environ.get("LASGD_INVITATION"):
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
        # ZeroMQ reconnects silently, so a plain socket finds out why a connection fails.
        _wait_greeting(self.address, self.system, timeout_s)
        if self._wait_rejected(timeout_s):
            raise ConfigurationError(
                f"the lighthouse at {self.address} rejects this invitation or secret, which "
                "belongs to another run. Get the current invitation from the first machine"
            )

    def _wait_rejected(self, timeout_s: float) -> bool:
        """Returns whether the lighthouse closes the connection during the handshake."""
        import zmq
        from zmq.utils.monitor import recv_monitor_message

        from lasgd.library.communication.network.authentication import configure_client

        events = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
        handshake_timeout_ms = int(2000 * timeout_s)  # two round trips
        event = None
        with zmq.Context() as context, context.socket(zmq.DEALER) as client:
            client.linger = 0
            client.ipv6 = True
            configure_client(client, self.secret)
            with client.get_monitor_socket(events) as monitor:
                client.connect(f"tcp://{self.address}")
                if monitor.poll(handshake_timeout_ms):
                    event = recv_monitor_message(monitor)["event"]
                client.disable_monitor()
        # The wait is too short for the server to time out a slow handshake, so a disconnection
        # means a wrong secret.
        return event == zmq.EVENT_DISCONNECTED


def _checksum(payload: bytes) -> bytes:
    return zlib.crc32(payload).to_bytes(CHECKSUM_BYTES)


def _decode(text: str) -> Invitation | None:
    """Parses the result of `Invitation.encode`. Returns None for anything else."""
    # Terminals and mail programs wrap long lines.
    match = INVITATION.fullmatch("".join(text.split()))
    if match is None:
        return None
    label, code = match.groups()
    version, _, system = label.partition("+")
    padding = "=" * (-len(code) % 8)
    with contextlib.suppress(ValueError):
        data = base64.b32decode(code + padding)
        payload = data[CHECKSUM_BYTES:]
        if data[:CHECKSUM_BYTES] != _checksum(payload):
            return None
        address, secret_text = payload.decode().split(" ", 1)
        # Both go into environment variables.
        if ADDRESS.fullmatch(address) and "\0" not in secret_text:
            return Invitation(address, Secret(secret_text), version, system)
    return None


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
        f"{address} accepts connections, but no lighthouse answers there: it is another program, "
        "a port mapping that leads nowhere, or a suspended command",
        "Check the first machine's command, its --port and the mapping",
    )


def _wait_connected(address: str, timeout_s: float) -> socket.socket:
    for _ in range(STARTUP_RETRIES):
        with contextlib.suppress(ConnectionRefusedError):
            return socket.create_connection(parse_address(address), timeout_s)
        time.sleep(1.0)
    return socket.create_connection(parse_address(address), timeout_s)
