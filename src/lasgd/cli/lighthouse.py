"""The `lasgd lighthouse` command, which runs the rendezvous and membership server of an elastic run."""

from __future__ import annotations

import shlex
import sys
import tempfile
import time
from collections.abc import Sequence

from lasgd.errors import format_count
from lasgd.network.interfaces import configured_interface, local_address
from lasgd.network.secret import Secret
from lasgd.network.store_server import StoreServer
from lasgd.processes.safe_output import print_line
from lasgd.processes.signals import raise_on_sigint
from lasgd.rendezvous.membership_service import MembershipService

HELP = (
    "Run the rendezvous and membership server of a multi-host elastic run.\n\n"
    "Start it on a host that all others can reach. It prints the command for joining the run, and exits when the run "
    "ends. Training continues if it fails; restart it with the same port and secret to let more ranks join. Without "
    "LASGD_SECRET or LASGD_SECRET_FILE it generates a secret, which it prints only to a terminal."
)

POLL_INTERVAL_S = 0.2


def lighthouse(*, host: str | None = None, port: int = 29600, ranks: int = 1) -> int:
    """Runs `lasgd lighthouse` and returns its exit code.

    Args:
        host: Address at which other hosts reach this one. Default: the address of the default route.
        port: Port to listen on.
        ranks: Number of ranks to wait for, at most 30 seconds, before the run starts.
    """
    secret, service = Secret.from_environment() or Secret.generate(), MembershipService(ranks)
    host = host or local_address("", configured_interface())
    with raise_on_sigint(), StoreServer(host, port, secret, [service]) as server:
        print_remote_command(f"lasgd train --join {server.address} --ranks 4", secret)
        print_line("Use the same settings, such as --data, everywhere. Ctrl-C stops the lighthouse but not the run.")
        try:
            _wait_ended(service)
        except KeyboardInterrupt:
            return 0
    print_line("the run has ended")
    return 0


def print_remote_command(command: str, secret: Secret) -> None:
    """Prints a command for the user to run on other hosts, and how to pass `secret` to it.

    A secret from the environment is never printed. A generated one is printed only to a terminal. Otherwise it is
    written to a file with mode 0600, which keeps it out of logs.
    """
    if secret == Secret.from_environment():
        print_line(f"Run on each host, with the same LASGD_SECRET:\n\n    {command}\n")
    elif sys.stdout is not None and sys.stdout.isatty():
        print_line(f"Run on each host:\n\n    {secret.shell_prefix()}{command}\n")
    else:
        with tempfile.NamedTemporaryFile("w", prefix="lasgd-secret-", delete=False) as file:
            file.write(secret.environment()["LASGD_SECRET"])
        print_line(f"Copy the generated secret in {file.name} to each host, and run there:\n")
        print_line(f"    LASGD_SECRET_FILE={shlex.quote(file.name)} {command}\n")


def _wait_ended(service: MembershipService) -> None:
    """Prints the members whenever they change, until the run has ended and all ranks have left."""
    members: Sequence[int] = ()
    while not (service.has_ended and not service.present):
        if service.present != members:
            members = service.present
            names = ", ".join(map(str, members)) or "none"
            print_line(f"{time.strftime('%H:%M:%S')}  {format_count(len(members), 'rank')}: {names}")
        time.sleep(POLL_INTERVAL_S)
