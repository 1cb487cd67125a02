"""The command `lasgd lighthouse`, where the ranks of an elastic run on several hosts meet."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Annotated

from cyclopts import Parameter

from lasgd.errors import counted
from lasgd.network.interfaces import configured_interface, local_address
from lasgd.network.secret import Secret
from lasgd.network.store_server import StoreServer
from lasgd.processes.output import print_line
from lasgd.processes.signals import raise_on_sigint
from lasgd.rendezvous.membership_service import MembershipService

HELP = (
    "Run the meeting point of an elastic run on several hosts.\n\n"
    "Start it on a host that all others reach. It prints the command with which ranks join, at any time. It ends when "
    "the run does. If it is lost, the run goes on. Start it again with the same port and secret, for further joiners."
)

_HOST = "The address at which the others reach this host. Default: the one that leads to the world outside."
_PORT = "The port at which it listens."
_RANKS = "How many ranks the run waits for at its start, thirty seconds at most."

POLL_INTERVAL_S = 0.2


def lighthouse(
    *,
    host: Annotated[str | None, Parameter(help=_HOST)] = None,
    port: Annotated[int, Parameter(help=_PORT)] = 29600,
    ranks: Annotated[int, Parameter(help=_RANKS)] = 1,
) -> int:
    """Serves one run; returns the exit code. Raises ConfigurationError if it cannot listen there."""
    given = Secret.from_environment()
    secret, roster = given or Secret.generate(), MembershipService(ranks)
    host = host or local_address("", configured_interface())
    with raise_on_sigint(), StoreServer(host, port, secret, [roster]) as server:
        variables = "" if given else secret.shell_prefix()
        print_line(f"On each host{', with the same LASGD_SECRET' if given else ''}, now or at any time:\n")
        print_line(f"    {variables}lasgd train --join {server.address} --ranks 4\n")
        print_line("Give all of them the same settings, such as --data. Ctrl-C ends this, and not the run.")
        try:
            _wait_ended(roster)
        except KeyboardInterrupt:
            return 0
    print_line("the run has ended")
    return 0


def _wait_ended(roster: MembershipService) -> None:
    """Says who is in whenever that changes, until the run has ended and all have left."""
    shown: Sequence[int] = ()
    while not (roster.has_ended and not roster.present):
        if roster.present != shown:
            shown = roster.present
            print_line(
                f"{time.strftime('%H:%M:%S')}  {counted(len(shown), 'rank')}: {', '.join(map(str, shown)) or 'none'}"
            )
        time.sleep(POLL_INTERVAL_S)
