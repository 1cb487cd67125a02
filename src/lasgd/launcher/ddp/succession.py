"""Lets a machine that has joined a job take the place of a lost first machine.

No machine can tell a lost machine from a cut network, so both halves of a partition may go on.
That is safe only with --sync: each half writes into its own folders, and when the halves unite,
the longer training wins. They unite because a successor keeps asking at all other addresses of the
job, and brings its machines to one that it prefers. See docs/explanation/launcher.md#takeover.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing

from lasgd.errors import ConfigurationError
from lasgd.launcher.control.heartbeat import SILENT_TIMEOUT_S, Heartbeat, first_report
from lasgd.launcher.ddp.attempts import AttemptRegistry
from lasgd.launcher.ddp.history import History
from lasgd.launcher.ddp.offers import (
    MAX_SUCCESSORS,
    AttemptReport,
    AttemptStatus,
    Offer,
    RunSettings,
)
from lasgd.launcher.network.invitation import Invitation
from lasgd.network.messaging import sockets
from lasgd.network.messaging.store_server import StoreServer
from lasgd.system.output import report
from lasgd.system.tcp import reserve_port

ONE_WAY_S = 5.0
"""A successor that could reach this one would have begun to move here within this time."""


class Preference:
    """Decides to which other registry of the job a successor moves. One thread may use it."""

    def __init__(self, own: str, original: str):
        """The arguments are the addresses of this successor, and of the invitation."""
        self._own = own
        self._original = original
        self._found_s: dict[str, float] = {}  # since when each address has accepted

    def choose(self, accepting: Sequence[str], now_s: float) -> str:
        """Returns one of the addresses that are `accepting` this machine, or "" to stay."""
        self._found_s = {address: self._found_s.get(address, now_s) for address in accepting}
        # A scheduler repeats the first machine's command, and further machines join there.
        if self._original in accepting:
            return self._original
        # Any order will do, as long as all machines have the same one.
        for address in sorted(accepting):
            if address < self._own or now_s - self._found_s[address] > ONE_WAY_S:
                return address
        return ""


class _Search:
    """Keeps asking at some addresses whether a registry there would accept an offer."""

    def __init__(self, invitation: Invitation, addresses: Iterable[str], offer: Offer):
        inquiry = offer._replace(ticket="", history=History())
        self._heartbeats = {
            address: Heartbeat(
                invitation._replace(address=address),
                first_report(AttemptReport, inquiry=inquiry),
                AttemptStatus,
            )
            for address in addresses
        }
        for heartbeat in self._heartbeats.values():
            heartbeat.start()

    def find_accepting(self) -> list[str]:
        """Returns the addresses that would accept the offer now. Any thread may call it."""
        return [
            address
            for address, heartbeat in self._heartbeats.items()
            if heartbeat.is_answered and heartbeat.status.accepts
        ]

    def close(self) -> None:
        for heartbeat in self._heartbeats.values():
            heartbeat.close()


class Succession:
    """Tells one machine where the registry of its job is. Only the main thread may use it."""

    def __init__(self, invitation: Invitation, ip_address: str, wait_s: float):
        """The machine has joined by `invitation`, and waits for the others for `wait_s`."""
        self._invitation = invitation
        self._wait_s = wait_s
        self._reservation = ExitStack()
        self._hosting = ExitStack()
        self._known: list[str] = []  # the addresses of possible successors, the latest first
        self._survivors = 0
        self._search: _Search | None = None
        self.registry: AttemptRegistry | None = None
        """The registry that this machine serves, while it has the place of the first one."""
        self.address = sockets.format_address(ip_address, self._choose_port(ip_address))
        """Where this machine would serve the registry."""

    def _choose_port(self, ip_address: str) -> int:
        """Prefers the port of the first machine, for which the firewalls are probably open."""
        host, port = sockets.parse_address(self._invitation.address)
        if host != ip_address and _is_free(ip_address, port):
            return port
        return self._reservation.enter_context(reserve_port())

    def learn(self, status: AttemptStatus, current: str) -> None:
        """Notes the possible successors in a `status` from the registry at `current`."""
        if status.successors:
            self._survivors = len(set(status.successors) - {current})
            addresses = dict.fromkeys([*status.successors, *self._known])
            self._known = list(addresses)[: 2 * MAX_SUCCESSORS]

    def stay(self) -> None:
        """Ends the search for another registry, unless this machine serves one itself."""
        if self._search and not self.registry:
            self._search.close()
            self._search = None

    def find_move(
        self,
        heartbeat: Heartbeat[AttemptReport, AttemptStatus],
        current: str,
        settings: RunSettings | None,
    ) -> str:
        """Returns the address at which a waiting machine should offer itself instead, or "".

        It is the machine's own after a takeover, for which it needs the `settings` of a start.
        """
        if self.registry:
            return self._hand_over(self.registry)
        if heartbeat.is_answered:
            self.stay()
            return ""
        if self._search is None:
            assert heartbeat.report.offer is not None
            addresses = {self._invitation.address, *self._known} - {self.address}
            self._search = _Search(self._invitation, addresses, heartbeat.report.offer)
        for address in sorted(self._search.find_accepting()):
            if address != current:
                report(f"the job goes on at {address}")
                return address
        if settings and time.perf_counter() - heartbeat.heard_s > self._patience_s(settings):
            return self._take_over(settings, self._search.find_accepting, current)
        return ""

    def _patience_s(self, settings: RunSettings) -> float:
        """Returns the time for a repeated first machine to come up, which saves two restarts."""
        if self._survivors < min(settings.machines, MAX_SUCCESSORS - 1):
            return math.inf
        # The other half of the wait is for the machines that follow this one.
        return min(SILENT_TIMEOUT_S, settings.timeout_s or math.inf, self._wait_s / 2)

    def _take_over(
        self, settings: RunSettings, find_accepting: Callable[[], list[str]], current: str
    ) -> str:
        preference = Preference(self.address, self._invitation.address)
        registry = AttemptRegistry(
            settings, find_move=lambda now_s: preference.choose(find_accepting(), now_s)
        )
        host, port = sockets.parse_address(self.address)
        secret = self._invitation.secret
        try:
            server = StoreServer(host, port, secret, [registry])
        except ConfigurationError:
            # The others do not know this port, but this machine finds them, or goes on alone.
            server = StoreServer(host, 0, secret, [registry])
        self._hosting.enter_context(server)
        self._hosting.callback(registry.wait_informed)
        self.registry = registry
        report(
            f"the first machine does not respond at {current}, so this one takes over. Further "
            f"machines join with --address {server.address} after their --join"
        )
        return server.address

    def _hand_over(self, registry: AttemptRegistry) -> str:
        # The search stays open, because the other registry waits for the machines that inquire.
        if address := registry.moves_to:
            report(f"the job also runs at {address}, so this machine joins it there")
            self._hosting.close()
            self.registry = None
        return address

    def close(self) -> None:
        """Stops serving the registry, once the other machines have learned its last outcome."""
        with self._reservation, self._hosting:
            if self._search:
                self._search.close()


def _is_free(ip_address: str, port: int) -> bool:
    try:
        with closing(sockets.listen(ip_address, port)):
            return True
    except OSError:
        return False
