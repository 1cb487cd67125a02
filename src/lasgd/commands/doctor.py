"""The `lasgd doctor` command, which diagnoses problems of a host and its network."""

from __future__ import annotations

import shlex
import sys
import tempfile
import time
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from rich.text import Text

from lasgd.commands.diagnostics.host_checks import DiagnosticResult, check_host
from lasgd.launcher.invitation import INVITATION, Invitation
from lasgd.launcher.processes.escaping_console import EscapingConsole
from lasgd.launcher.processes.safe_output import print_line
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.common.signals import raise_on_sigint
from lasgd.library.communication.network.secret import Secret

HELP = (
    "Check this host, and the network between hosts.\n\nWithout arguments, only this host is "
    "checked. With --join, it measures the route, rate and round trip to each rank of a run, also "
    "through NAT. Before a run, start it with --listen on one host, and run the command that it "
    "prints on each of the others. The exit code is 0 if no check fails."
)

DEFAULT_PORT = 29500
LISTEN_TIMEOUT_S = 600.0


def doctor(
    host: str | None = None,
    /,
    *,
    join: str | None = None,
    address: str | None = None,
    listen: bool = False,
    port: int = DEFAULT_PORT,
    out: Path = Path("runs"),
) -> int:
    """Runs `lasgd doctor` and returns its exit code.

    Args:
        host: HOST:PORT at which `lasgd doctor --listen` is running.
        join: The invitation of a run, or a file that holds it. Default: LASGD_INVITATION.
        address: HOST:PORT of that run's lighthouse, if this host reaches it at another address than
            the invitation's.
        listen: Accept checks from other hosts until Ctrl-C.
        port: Port to listen on. Use the rendezvous port of your runs.
        out: Folder whose disk is checked.
    """
    # An invitation contains the run's secret, so no message may quote it as an invalid address.
    if host is not None and INVITATION.search(host):
        join = host
        host = None
    modes = [host is not None, listen, join is not None]
    if modes.count(True) > 1:
        raise ConfigurationError("give either --listen or HOST:PORT or --join")

    invitation = None
    server = None
    secret = None
    if host is not None:
        server = _normalize_address(host)
        secret = Secret.from_environment()
        if secret is None:
            raise ConfigurationError(
                "LASGD_SECRET is not set; copy the whole command that `lasgd doctor --listen` "
                f"prints at {server}"
            )
    elif not listen:
        invitation = Invitation.wait_given(join, address)

    is_healthy = print_results(check_host(out))
    if server is not None and secret is not None:
        from lasgd.commands.diagnostics.network_checks import check_network

        print_line(f"\nbetween this host and {server}")
        is_healthy &= print_results(check_network(server, secret))
    if invitation is not None:
        from lasgd.commands.diagnostics.run_checks import check_run

        print_line(f"\nbetween this host and the run at {invitation.address}")
        is_healthy &= print_results(check_run(invitation.address, invitation.secret))
    if listen:
        is_healthy &= _listen(port)
    return 0 if is_healthy else 1


def print_results(results: Iterable[DiagnosticResult]) -> bool:
    """Prints each check result as it arrives. Returns True if none is an error."""
    console = EscapingConsole(highlight=False)
    is_healthy = True
    for result in results:
        if result.is_error:
            is_healthy = False
            label, style = "error", "bold red"
        elif result.remedy:
            label, style = "note", "yellow"
        else:
            label, style = "ok", "green"
        line = Text.assemble((f"{label:<6}", style), f"{result.topic}: {result.detail}")
        console.print(line, soft_wrap=True)
        if result.remedy:
            console.print(Text(f"      -> {result.remedy}"), soft_wrap=True)
    return is_healthy


def _listen(port: int) -> bool:
    """Serves network checks for other hosts until Ctrl-C or an idle timeout.

    Returns True if none failed.
    """
    from lasgd.commands.diagnostics.network_checks import NetworkCheckServer

    secret = Secret.from_environment() or Secret.generate()
    is_healthy = True
    with raise_on_sigint(), closing(NetworkCheckServer(secret, port)) as server:
        print_line("")
        _print_remote_command(f"lasgd doctor {server.address}", secret)
        print_line(f"This host must accept TCP connections on port {port}. Stop with Ctrl-C.")
        try:
            while (client := server.wait_client(LISTEN_TIMEOUT_S)) is not None:
                name, results = client
                print_line(f"\n{name}, {time.strftime('%H:%M:%S')}")
                is_healthy &= print_results(results)
            print_line(f"no host has connected for {LISTEN_TIMEOUT_S / 60:.0f} minutes")
        except KeyboardInterrupt:
            print_line("")
    return is_healthy


def _print_remote_command(command: str, secret: Secret) -> None:
    """Prints a command for the user to run on other hosts, and how to pass `secret` to it.

    A secret from the environment is never printed. A generated one is printed only to a terminal.
    Otherwise it is written to a file with mode 0600, which keeps it out of logs.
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


def _normalize_address(host: str) -> str:
    """Validates HOST or HOST:PORT and returns HOST:PORT, adding the default port if necessary."""
    name, colon, port = host.rpartition(":")
    if not colon or host.endswith("]"):  # the colons of [::1] are part of an IPv6 address
        name = host
        port = str(DEFAULT_PORT)
    if not name or not port.isdecimal() or not 0 < int(port) < 2**16:
        raise ConfigurationError(
            f"{host!r} should be HOST:PORT, as `lasgd doctor --listen` prints it on the other host"
        )
    return f"{name}:{port}"
