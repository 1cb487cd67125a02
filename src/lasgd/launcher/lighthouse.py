"""Hosts the lighthouse of a multi-host run, and prints the invitation to it."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import math
import os
import re
import signal
import socket
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from lasgd.launcher.invitation import Invitation
from lasgd.launcher.machine_registry import MachineRegistry
from lasgd.launcher.processes.safe_output import print_error, print_line
from lasgd.launcher.reachability import WSL_NAT, WSL_NAT_REMEDY, own_system
from lasgd.library.common.errors import ConfigurationError, format_count, format_ranks
from lasgd.library.common.signals import InterruptCounter
from lasgd.library.communication.network import sockets
from lasgd.library.communication.network.interfaces import (
    configured_interface,
    interfaces,
    is_loopback,
    local_address,
)
from lasgd.library.communication.network.secret import Secret, private_folder
from lasgd.library.communication.network.store_server import StoreServer
from lasgd.library.communication.rendezvous.membership_service import (
    HEARTBEAT_TIMEOUT_S,
    MembershipService,
)
from lasgd.library.core.run_state.timeouts import POLL_INTERVAL_S
from lasgd.library.system import files, private_files
from lasgd.library.system.host import host_name
from lasgd.library.system.terminal import quote_command

ANNOUNCE_AFTER_S = 2.0
"""The other machines usually end within this time, in which case a launcher does not say that it
waits."""
RECOVERY_S = 20.0
"""How long a restarted lighthouse waits for the ranks that it served. Otherwise it could start a
second run."""

_ANNOUNCED_ADDRESS = re.compile(r"([\w.-]*|\[[\w:]+\])(?::(\d{1,5}))?")  # HOST or HOST:PORT


@dataclass(frozen=True, kw_only=True)
class LighthouseOptions:
    """The command-line options of the machine that hosts the lighthouse."""

    machines: int = 1
    """Number of machines to wait for before training starts. More can join at any time."""
    address: str | None = None
    """HOST or HOST:PORT at which other machines reach this one, if a port mapping or `ssh -R` is in
    between."""
    host: str | None = None
    """Local address to listen on. Default: that of the default route, or all addresses with
    --address."""
    port: int = 29600
    """TCP port to listen on. It is the only one that other machines must be able to reach."""
    invitation_file: Path | None = None
    """File to keep the invitation in until the run has finished. Default: a private file in
    the user's cache folder."""


class Lighthouse(contextlib.AbstractContextManager):
    """Serves an elastic run until the block ends.

    A restart reads the secret and port from the invitation file.
    """

    def __init__(
        self,
        options: LighthouseOptions,
        command: str,
        name: str = "",
        ranks: int = 1,
        helper_startup_s: float | None = None,
    ):
        """Starts the server, and prints `command`, in which "{}" stands for the invitation.

        The working directory, `name` and the port identify the run. Its start waits for at least
        `ranks` ranks. An empty `command` is not printed. See `MachineRegistry` for
        `helper_startup_s`. Raises ConfigurationError.
        """
        announced = _ANNOUNCED_ADDRESS.fullmatch(options.address or "")
        if announced is None:
            raise ConfigurationError(
                f"--address should be HOST or HOST:PORT, got {options.address!r}"
            )
        if options.machines < 1:
            raise ConfigurationError(f"--machines should be at least 1, got {options.machines}")
        announced_host, announced_port = announced.groups()
        key = hashlib.sha256(os.fsencode(f"{os.getcwd()} {name} {options.port}")).hexdigest()[:12]
        folder = private_folder()
        supplied = Secret.from_environment()
        self._file = options.invitation_file or folder / f"invitation-{key}"
        self._marker = folder / f"serving-{key}"  # exists while ranks depend on this lighthouse
        self._status = ""  # the line that `report` has printed last

        # After a restart, the other machines still use the secret and port of the old invitation.
        stored = None
        port = options.port
        if self._file.exists():
            stored = _read_stored(self._file)
            port = port or sockets.parse_address(stored.address)[1]
        if supplied:
            secret = supplied
        elif stored:
            secret = stored.secret
        else:
            secret = Secret.generate()

        listener, host, port = _listen(options, announced_host, port)
        system = own_system(is_port_mapped=bool(options.address))
        self.local = Invitation(sockets.format_address(host, port), secret, system=system)
        """The invitation for this machine's ranks, which may be unable to reach the announced
        address."""
        address = sockets.format_address(
            announced_host.strip("[]") or host, int(announced_port or port)
        )
        with listener:
            writes_file = not supplied or bool(options.invitation_file)
            self._announce(self.local._replace(address=address), command, writes_file)
            recovery_s = RECOVERY_S if os.path.exists(self._marker) else HEARTBEAT_TIMEOUT_S
            # No rank of an earlier lighthouse can know a secret that has just been generated.
            is_new = not (stored or supplied)
            self.service = MembershipService(
                ranks, is_new=is_new, machines=options.machines, recovery_s=recovery_s
            )
            self.machines = MachineRegistry(self.service, options.machines, helper_startup_s)
            services = [self.service, self.machines]
            self._server = StoreServer(host, port, secret, services, listener)

    def __exit__(self, *_: object) -> None:
        self._server.close()
        if self.service.has_ended:
            self.retire_invitation()

    def retire_invitation(self) -> None:
        """Makes the next run get a new secret, because this one has finished."""
        files.remove(self._file)
        self._mark(False)

    @property
    def is_needed(self) -> bool:
        """Whether another machine still trains, or waits for the outcome of the run."""
        # Members count too, because those that torchrun has started have no launcher.
        return self.machines.is_needed or not self.service.exited.issuperset(self.service.present)

    def report(self) -> None:
        """Prints which machines have joined and left, and changes of the members."""
        while not self.machines.events.empty():
            print_line(f"{time.strftime('%H:%M:%S')}  {self.machines.events.get()}")
        members = self.service.present
        if members:
            names = (self.machines.names.get(rank, "another machine") for rank in members)
            status = f"training with {format_ranks(members)}, on {', '.join(dict.fromkeys(names))}"
        elif missing := self.service.missing_machines:
            status = f"waiting for {format_count(missing, 'more machine')}"
        else:
            return
        if status != self._status and not self.service.has_ended:
            self._status = status
            self._mark(bool(members))
            print_line(f"{time.strftime('%H:%M:%S')}  {status}")

    def wait_unneeded(self) -> str:
        """Serves the other machines after this one's ranks have exited.

        Returns why the run has failed, or "" if it has not or if a signal has ended the wait.
        """
        notice = "this command keeps serving the other machines; Ctrl-C or SIGTERM stops it"
        for _ in poll_until_signal(notice):
            self.report()
            if not self.is_needed:
                self._mark(False)
                return self.machines.status.summary
        return ""

    def _mark(self, is_serving: bool) -> None:
        with contextlib.suppress(OSError):
            if is_serving:
                self._marker.touch()
            else:
                self._marker.unlink()

    def _announce(self, invitation: Invitation, command: str, writes_file: bool) -> None:
        """Prints the command for the other machines.

        It includes the secret only on a terminal, which keeps it out of logs, and never one that
        the user has supplied.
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
            private_files.write(self._file, invitation.encode() + "\n")
        except OSError as error:
            raise ConfigurationError(
                f"cannot write the invitation to {self._file}: {error.strerror}"
            ) from error


def poll_until_signal(notice: str) -> Iterator[None]:
    """Yields periodically until Ctrl-C or SIGTERM. Prints `notice` if that takes a while."""
    interrupts = InterruptCounter()
    announce_s = time.perf_counter() + ANNOUNCE_AFTER_S
    with interrupts.install([signal.SIGINT, signal.SIGTERM]):
        while not interrupts.count:
            yield
            if time.perf_counter() > announce_s:
                announce_s = math.inf
                print_line(notice)
            time.sleep(POLL_INTERVAL_S)


def _read_stored(path: Path) -> Invitation:
    """Returns the invitation of an earlier start, unless another user may know its secret."""
    try:
        private_files.read(path, 1)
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
    default_host = _default_host()
    if options.host:
        host = options.host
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
            remedy = "Check --host and --port"
        raise ConfigurationError(
            f"this machine cannot listen on port {port} of {host}: {cause}. {remedy}"
        ) from error

    host, port = listener.getsockname()[:2]
    # A wildcard is no address to connect to.
    if host == "0.0.0.0":
        host = default_host
    elif host == "::":
        host = "::1"
    return listener, host, port


def _default_host() -> str:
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


@contextlib.contextmanager
def serve_local_run(host: str, members: int) -> Iterator[Invitation]:
    """Hosts the rendezvous of a run on this machine alone, without publishing its invitation."""
    secret = Secret.generate()
    service = MembershipService(members, is_new=True)
    with StoreServer(host, 0, secret, [service, MachineRegistry(service)]) as server:
        yield Invitation(server.address, secret)
