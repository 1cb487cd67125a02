"""Hosts the lighthouse of a multi-host run, and prints the invitation to it."""

from __future__ import annotations

import contextlib
import hashlib
import math
import os
import signal
import time
from collections.abc import Iterator

from lasgd.elastic.lighthouse.membership_service import HEARTBEAT_TIMEOUT_S, MembershipService
from lasgd.errors import format_count, format_ranks
from lasgd.launcher.elastic.run_outcome import ElasticRegistry
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.network.listener import LighthouseOptions, Listener
from lasgd.network.messaging.secret import Secret, private_folder
from lasgd.network.messaging.store_server import StoreServer
from lasgd.system import files
from lasgd.system.interrupts import InterruptCounter
from lasgd.system.output import print_line
from lasgd.system.timeouts import POLL_INTERVAL_S

ANNOUNCE_AFTER_S = 2.0
"""How long a launcher waits for the other machines before it prints that it is waiting. They
usually end within this time."""
RECOVERY_S = 20.0
"""How long a restarted lighthouse waits for the ranks that it served. Otherwise it could start a
second run."""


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
    ):
        """Starts the server, and prints `command`, in which "{}" stands for the invitation.

        The working directory, `name` and the port identify the run, which waits for at least
        `ranks` ranks. An empty `command` is not printed. Raises ConfigurationError.
        """
        key = hashlib.sha256(os.fsencode(f"{os.getcwd()} {name} {options.port}")).hexdigest()[:12]
        folder = private_folder()
        self._file = options.invitation_file or folder / f"invitation-{key}"
        self._marker = folder / f"serving-{key}"  # exists while ranks depend on this lighthouse
        self._status = ""  # the line that `report` has printed last

        listener = Listener(options, self._file, command)
        self.local = listener.local
        """The invitation for this machine's ranks."""
        recovery_s = RECOVERY_S if os.path.exists(self._marker) else HEARTBEAT_TIMEOUT_S
        self.service = MembershipService(
            ranks, is_new=listener.is_new, machines=options.machines, recovery_s=recovery_s
        )
        self.machines = ElasticRegistry(self.service, options.machines)
        self._server = listener.serve([self.service, self.machines])

    def __exit__(self, *_: object) -> None:
        self._server.close()
        if self.service.has_ended:  # the next run gets a new secret
            files.remove(self._file)
            self._mark(False)

    @property
    def is_needed(self) -> bool:
        """Whether another machine still trains, or waits for the outcome of the run."""
        # Member ranks count too, because ranks that torchrun has started have no launcher.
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
        """Serves the other machines after the local ranks have exited.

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


@contextlib.contextmanager
def serve_local_run(host: str, members: int) -> Iterator[Invitation]:
    """Hosts the rendezvous of a run on this machine alone, without publishing its invitation."""
    secret = Secret.generate()
    service = MembershipService(members, is_new=True)
    with StoreServer(host, 0, secret, [service, ElasticRegistry(service)]) as server:
        yield Invitation(server.address, secret)
