"""Hosts the lighthouse of a multi-host run, and prints the invitation to it."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import re
import shlex
import signal
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from lasgd.launcher.invitation import Invitation
from lasgd.launcher.machine_registry import SILENT_TIMEOUT_S, MachineRegistry
from lasgd.launcher.processes.safe_output import print_line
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

POLL_INTERVAL_S = 0.2
ANNOUNCE_AFTER_S = 2.0
"""The other machines usually end within this time, in which case the lighthouse does not say that
it waits."""
RECOVERY_S = 20.0
"""How long a restarted lighthouse waits for the ranks that it served. Otherwise it could start a
second run."""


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
    ~/.cache/lasgd."""


class Lighthouse(contextlib.AbstractContextManager):
    """Serves an elastic run until the block ends.

    A restart reads the secret and port from the invitation file.
    """

    def __init__(self, options: LighthouseOptions, command: str, name: str = "", ranks: int = 1):
        """Prints `command`, if any, in which "{}" stands for the invitation.

        Raises ConfigurationError.

        The working directory, `name` and the port identify the run. Its start waits for at least
        `ranks` ranks.
        """
        announced = re.fullmatch(r"([\w.-]*|\[[\w:]+\])(?::(\d{1,5}))?", options.address or "")
        if announced is None or options.machines < 1:
            raise ConfigurationError(
                "--address should be HOST or HOST:PORT, and --machines at least 1"
            )
        key = hashlib.sha256(os.fsencode(f"{os.getcwd()} {name} {options.port}")).hexdigest()[:12]
        folder = private_folder()
        supplied = Secret.from_environment()
        self._file = options.invitation_file or folder / f"invitation-{key}"
        self._marker = folder / f"serving-{key}"  # exists while ranks depend on this lighthouse
        stored = (
            Invitation.read(str(self._file), "--invitation-file") if self._file.exists() else None
        )
        secret = supplied or (stored.secret if stored else Secret.generate())
        port = options.port or (sockets.parse_address(stored.address)[1] if stored else 0)
        default = local_address("", configured_interface())
        if is_loopback(default) and not configured_interface():  # a network without a default route
            default = next(
                (a for each in interfaces().values() for a in each if "." in a and a[:4] != "127."),
                default,
            )
        host = options.host or (
            "::" if ":" in announced[1] else "0.0.0.0" if options.address else default
        )
        try:
            listener = sockets.listen(host, port)
        except OSError as error:
            hint = (
                "Choose another --port, or join the run that uses it"
                if error.errno == errno.EADDRINUSE
                else ""
            )
            cause = os.strerror(errno.EADDRINUSE) if hint else str(error).rstrip(".")
            reason = f"{cause}. {hint or 'Check --host and --port'}"
            raise ConfigurationError(
                f"the lighthouse cannot listen on port {port} of {host}: {reason}"
            ) from error
        host, port = listener.getsockname()[:2]
        host = default if host == "0.0.0.0" else "::1" if host == "::" else host
        self.local = Invitation(sockets.format_address(host, port), secret)
        """The invitation for this machine's ranks, which may be unable to reach the announced
        address."""
        address = sockets.format_address(
            announced[1].strip("[]") or host, int(announced[2] or port)
        )
        with listener:
            self._announce(
                Invitation(address, secret),
                command,
                stores=not supplied or bool(options.invitation_file),
            )
            recovery_s = RECOVERY_S if os.path.exists(self._marker) else HEARTBEAT_TIMEOUT_S
            is_new = not (stored or supplied)
            machines = options.machines
            self.service = MembershipService(
                ranks, is_new=is_new, machines=machines, recovery_s=recovery_s
            )
            self.machines = MachineRegistry(self.service, machines)
            self._server = StoreServer(host, port, secret, [self.service, self.machines], listener)
            self._status = ""
        self._reported_failures: set[str] = set()  # by the name of the machine

    def __exit__(self, *_: object) -> None:
        self._server.close()
        if self.service.has_ended:  # the next run gets a new secret
            self._file.unlink(missing_ok=True)
            self._mark(False)

    def report(self) -> None:
        """Prints the members, the number of machines that are still missing, and failures, when they change."""
        self._report_failures()
        members = self.service.present
        missing = self.service.missing_machines
        status = (
            f"{format_count(len(members), 'rank')}: {', '.join(map(str, members))}"
            if members
            else ""
        )
        status = status or (
            f"waiting for {format_count(missing, 'more machine')}" if missing else ""
        )
        if status not in ("", self._status) and not self.service.has_ended:
            self._status = status
            self._mark(bool(members))
            print_line(f"{time.strftime('%H:%M:%S')}  {status}")

    def _report_failures(self) -> None:
        for machine in self.machines.others:
            if machine.failure and machine.name not in self._reported_failures:
                self._reported_failures.add(machine.name)
                ranks = format_ranks(list(machine.exit_codes))
                print_line(
                    f"{time.strftime('%H:%M:%S')}  the machine of {ranks} has failed: "
                    f"{machine.failure}"
                )

    def serve_others(self) -> str:
        """Blocks, after this machine's ranks have exited, until the other machines are done or a signal arrives.

        Returns why the run has failed, or "" if it has not or if that is unknown.
        """
        service = self.service
        machines = self.machines
        interrupts = InterruptCounter()
        # the latest members, which may have another launcher that does not report
        others: set[int] = set()
        seen_s = time.monotonic()
        has_announced = False
        announce_s = seen_s + ANNOUNCE_AFTER_S
        with interrupts.install([signal.SIGINT, signal.SIGTERM]):
            while not interrupts.count:
                self._report_failures()
                if present := set(service.present) - service.exited:
                    others = present
                    seen_s = time.monotonic()
                may_return = not service.has_ended and bool(others - service.left - service.exited)
                is_waiting = may_return and time.monotonic() - seen_s < SILENT_TIMEOUT_S
                if not (present or is_waiting or machines.is_needed):
                    self._mark(False)
                    return machines.status.failure
                if not has_announced and time.monotonic() > announce_s:
                    has_announced = True
                    print_line(
                        "the lighthouse keeps serving the other machines; Ctrl-C or SIGTERM stops "
                        "it"
                    )
                time.sleep(POLL_INTERVAL_S)
        return ""

    def _mark(self, is_serving: bool) -> None:
        with contextlib.suppress(OSError):
            (self._marker.touch if is_serving else self._marker.unlink)()

    def _announce(self, invitation: Invitation, command: str, stores: bool) -> None:
        """Prints the command for the other machines.

        It includes the secret only if that is new, on a terminal.
        """
        intro = "Run this on the other machines, with the same LASGD_SECRET:"
        argument = invitation.address
        if stores:
            try:
                with tempfile.TemporaryDirectory(dir=self._file.parent) as folder:
                    (draft := Path(folder, "invitation")).touch(0o600)
                    draft.write_text(invitation.encode() + "\n")
                    draft.replace(self._file)
            except OSError as error:
                raise ConfigurationError(
                    f"cannot write the invitation to {self._file}: {error.strerror}"
                ) from error
            intro = "Copy this invitation file to the other machines, and run there:"
            argument = str(self._file)
            if sys.stdout is not None and sys.stdout.isatty() and Secret.from_environment() is None:
                intro = "Run this on the other machines. Keep the invitation secret:"
                argument = invitation.encode()
        if not command:
            return
        print_line(f"The lighthouse is at {invitation.address}. {intro}")
        print_line(f"\n    {command.replace('{}', shlex.quote(argument), 1)}\n")
