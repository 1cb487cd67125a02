"""Hosts the lighthouse of a multi-host run, and prints the invitation to it."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import re
import signal
import socket
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from lasgd.launcher.invitation import Invitation
from lasgd.launcher.machine_registry import SILENT_TIMEOUT_S, MachineRegistry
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
from lasgd.library.communication.network.store_server import StoreServer, StoreService
from lasgd.library.communication.rendezvous.membership_service import (
    HEARTBEAT_TIMEOUT_S,
    MembershipService,
)
from lasgd.library.system import private_files
from lasgd.library.system.host import host_name
from lasgd.library.system.terminal import quote_command

POLL_INTERVAL_S = 0.2
ANNOUNCE_AFTER_S = 2.0
"""The other machines usually end within this time, in which case the lighthouse does not say that
it waits."""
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
        services: Sequence[StoreService] = (),
    ):
        """Starts the server, and prints `command`, in which "{}" stands for the invitation.

        The working directory, `name` and the port identify the run. Its start waits for at least
        `ranks` ranks. An empty `command` is not printed. The server also hosts `services`. Raises
        ConfigurationError.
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
        self._members: tuple[int, ...] = ()  # of that line
        self._reported_failures: set[str] = set()  # by the name of the machine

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
            self.machines = MachineRegistry(self.service, options.machines)
            services = [self.service, self.machines, *services]
            self._server = StoreServer(host, port, secret, services, listener)

    def __exit__(self, *_: object) -> None:
        self._server.close()
        if self.service.has_ended:
            self.retire_invitation()

    def retire_invitation(self) -> None:
        """Makes the next run get a new secret, because this one has finished."""
        self._file.unlink(missing_ok=True)
        self._mark(False)

    def report(self) -> None:
        """Prints changes of the members and of the number of missing machines, and new failures."""
        self._report_failures()
        members = self.service.present
        missing = self.service.missing_machines
        if members:
            status = f"{format_count(len(members), 'rank')}: {', '.join(map(str, members))}"
        elif missing:
            status = f"waiting for {format_count(missing, 'more machine')}"
        else:
            return
        if status != self._status and not self.service.has_ended:
            self._status = status
            self._mark(bool(members))
            changes = self._describe_changes(members)
            self._members = members
            print_line(f"{time.strftime('%H:%M:%S')}  {changes}{status}")

    def _describe_changes(self, members: Sequence[int]) -> str:
        """Returns which machines have joined and left since the latest line, and why."""
        changes = []
        for rank in sorted(set(members) ^ set(self._members)):
            if rank in members:
                event = "has joined"
            elif rank in self.service.left:
                event = "has left"
            else:
                event = "was lost, because it was killed or does not answer"
            changes.append(f"{self.machines.hosts.get(rank, 'a machine')} (rank {rank}) {event}")
        if not changes:
            return ""
        return f"{', '.join(changes)}. Training with "

    def _report_failures(self) -> None:
        for machine in self.machines.others:
            if machine.failure and machine.name not in self._reported_failures:
                self._reported_failures.add(machine.name)
                ranks = format_ranks(list(machine.exit_codes))
                print_line(
                    f"{time.strftime('%H:%M:%S')}  {machine.host} ({ranks}) has failed: "
                    f"{machine.failure}"
                )

    def serve_others(self) -> str:
        """Blocks until the other machines are done or a signal arrives.

        Call it after this machine's ranks have exited. Returns why the run has failed, or "" if it
        has not or if that is unknown.
        """
        service = self.service
        machines = self.machines
        interrupts = InterruptCounter()
        # The latest members. They count too, because their launcher may not send reports.
        others: set[int] = set()
        seen_s = time.perf_counter()
        has_announced = False
        announce_s = seen_s + ANNOUNCE_AFTER_S
        with interrupts.install([signal.SIGINT, signal.SIGTERM]):
            while not interrupts.count:
                self._report_failures()
                present = set(service.present) - service.exited
                if present:
                    others = present
                    seen_s = time.perf_counter()
                # A member that has neither left nor exited may only have lost its connection.
                may_return = not service.has_ended and bool(others - service.left - service.exited)
                is_waiting = may_return and time.perf_counter() - seen_s < SILENT_TIMEOUT_S
                if not (present or is_waiting or machines.is_needed):
                    self._mark(False)
                    return machines.status.failure
                if not has_announced and time.perf_counter() > announce_s:
                    has_announced = True
                    print_line(
                        "this command keeps serving the other machines; Ctrl-C or SIGTERM stops it"
                    )
                time.sleep(POLL_INTERVAL_S)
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
