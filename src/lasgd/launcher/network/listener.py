"""Opens the one port of a run on its first machine, and prints the invitation to it."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import socket
import sys
import threading
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from lasgd.errors import ConfigurationError
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.network.reachability import WSL_NAT, WSL_NAT_REMEDY, own_system
from lasgd.network.messaging import sockets
from lasgd.network.messaging.interfaces import (
    configured_interface,
    interfaces,
    is_loopback,
    local_address,
)
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_server import StoreServer, StoreService
from lasgd.system import files
from lasgd.system.host import host_name
from lasgd.system.output import print_error, print_line
from lasgd.system.terminal import quote_command

EXPIRY_S = 7 * 24 * 3600.0
"""A stored invitation is replaced if no run has used it for this long."""
TOUCH_INTERVAL_S = 3600.0

_ANNOUNCED_ADDRESS = re.compile(r"([\w.-]*|\[[\w:]+\])(?::(\d{1,5}))?")  # HOST or HOST:PORT


@dataclass(frozen=True, kw_only=True)
class ListenerOptions:
    """The command-line options that say where the first machine listens."""

    address: str | None = None
    """HOST[:PORT] at which other machines reach this one, through a port mapping or `ssh -R`."""
    bind: str | None = None
    """Local address to listen on. Default: the default route's address, or all with --address."""
    port: int = 29600
    """TCP port to listen on. It is the only port that other machines must be able to reach."""
    invitation_file: Path | None = None
    """File that keeps the invitation. Default: a private file in the user's cache folder."""


@dataclass(frozen=True, kw_only=True)
class LighthouseOptions(ListenerOptions):
    """The command-line options of the machine that hosts the lighthouse."""

    machines: int = 1
    """Number of machines to wait for before training starts."""


class Listener:
    """A listening socket, whose invitation stays valid while its file exists and is in use.

    The modification time of the file is that of its last use.
    """

    operations: Collection[str] = ()
    """It is a `StoreService` only to be called for as long as the server runs."""

    def __init__(self, options: LighthouseOptions, file: Path, command: str, renews: bool = False):
        """Listens, and prints `command`, if any, with the invitation in the place of "{}".

        With `renews`, the secret in `file` is replaced. Raises ConfigurationError.
        """
        announced = _ANNOUNCED_ADDRESS.fullmatch(options.address or "")
        if announced is None:
            raise ConfigurationError(
                f"--address should be HOST or HOST:PORT, got {options.address!r}"
            )
        if options.machines < 1:
            raise ConfigurationError(f"--machines should be at least 1, got {options.machines}")
        announced_host, announced_port = announced.groups()
        supplied = Secret.from_environment()
        self._file = file
        self._touched_s = time.perf_counter()

        # After a restart, the other machines still use the secret and port of the old invitation.
        stored = None
        port = options.port
        if self._file.exists():
            stored = _read_stored(self._file)
            port = port or sockets.parse_address(stored.address)[1]
            if time.time() - self._file.stat().st_mtime > EXPIRY_S and not supplied:
                print_line("the last invitation has expired, because it was not used for a week")
                stored = None
        if supplied:
            secret = supplied
        elif stored and not renews:
            secret = stored.secret
        else:
            secret = Secret.generate()

        self._socket, host, port = _listen(options, announced_host, port)
        system = own_system(is_port_mapped=bool(options.address))
        self.local = Invitation(sockets.format_address(host, port), secret, system=system)
        """The invitation for this machine's ranks, which may be unable to reach the announced
        address."""
        address = sockets.format_address(
            announced_host.strip("[]") or host, int(announced_port or port)
        )
        self.is_new = not (stored or supplied)
        """Whether no earlier run can have had this secret."""
        writes_file = not supplied or bool(options.invitation_file)
        with contextlib.ExitStack() as on_error:
            on_error.enter_context(self._socket)
            self._announce(self.local._replace(address=address), command, writes_file)
            on_error.pop_all()

    def serve(self, services: Sequence[StoreService]) -> StoreServer:
        """Hands the socket to a new server for the store, the relay and `services`."""
        with self._socket:
            host, port = sockets.parse_address(self.local.address)
            return StoreServer(host, port, self.local.secret, [*services, self], self._socket)

    def handle_request(self, *_: object) -> None:
        """Is never called, because there are no `operations`."""

    def tick(self, now_s: float) -> None:
        """Marks the invitation as used, so that a long run can be restarted with it."""
        if now_s - self._touched_s > TOUCH_INTERVAL_S:
            self._touched_s = now_s
            # A network file system may block, which the server's thread must not.
            threading.Thread(target=self._touch, name="lasgd-invitation", daemon=True).start()

    def _touch(self) -> None:
        with contextlib.suppress(OSError):  # there is no file for the user's own secret
            os.utime(self._file)

    def _announce(self, invitation: Invitation, command: str, writes_file: bool) -> None:
        """Prints the command for the other machines.

        It includes the secret only on a terminal, which keeps it out of logs. A secret that the
        user has supplied is never printed.
        """
        intro = "To add a machine, run this there with the same LASGD_SECRET:"
        argument = invitation.address
        if writes_file:
            self._write_file(invitation)
            intro = "To add a machine, copy this invitation file to it, and run there:"
            argument = str(self._file)
            if sys.stdout is not None and sys.stdout.isatty() and Secret.from_environment() is None:
                intro = "To add a machine, run this there. Keep the invitation secret:"
                argument = invitation.encode()
        if not command:
            return
        print_line(f"This is {host_name()}, at {invitation.address}. {intro}")
        print_line(f"\n    {command.replace('{}', quote_command([argument]), 1)}\n")
        if invitation.system == WSL_NAT:
            print_error(
                "lasgd: this machine is behind the NAT of WSL2, so other machines cannot reach "
                f"{invitation.address}. {WSL_NAT_REMEDY}"
            )

    def _write_file(self, invitation: Invitation) -> None:
        try:
            files.write_private(self._file, invitation.encode() + "\n")
        except OSError as error:
            raise ConfigurationError(f"cannot write the invitation: {error}") from error


def _read_stored(path: Path) -> Invitation:
    """Returns the invitation of an earlier start, unless another user may know its secret."""
    try:
        files.read_private(path, 1)
        return Invitation.read(str(path))
    except (OSError, ValueError, ConfigurationError):
        raise ConfigurationError(
            f"{path} belongs to another user, can be read by others, or holds no invitation of "
            "this version. Delete it, or choose another --invitation-file"
        ) from None


def _listen(
    options: LighthouseOptions, announced_host: str, port: int
) -> tuple[socket.socket, str, int]:
    """Returns a listening socket, and the host and port at which this machine reaches it."""
    default_host = default_address()
    if options.bind:
        host = options.bind
    elif ":" in announced_host:  # an IPv6 address
        host = "::"
    elif options.address:  # a port mapping or a tunnel may lead to any local address
        host = "0.0.0.0"
    else:
        host = default_host

    try:
        listener = sockets.listen(host, port)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            cause = "Address already in use"
            remedy = "Choose another --port, or join the run that uses it"
        else:
            cause = str(error).rstrip(".")
            remedy = "Check --bind and --port"
        raise ConfigurationError(
            f"this machine cannot listen on port {port} of {host}: {cause}. {remedy}"
        ) from error

    host, port = listener.getsockname()[:2]
    # Clients cannot connect to a wildcard address.
    if host == "0.0.0.0":
        host = default_host
    elif host == "::":
        host = "::1"
    return listener, host, port


def default_address() -> str:
    """Returns the local address that other machines are most likely to reach."""
    host = local_address("", configured_interface())
    if not is_loopback(host) or configured_interface():
        return host
    # The network has no default route, so take the first IPv4 address that is not a loopback.
    for addresses in interfaces().values():
        for address in addresses:
            if "." in address and not address.startswith("127."):
                return address
    return host
