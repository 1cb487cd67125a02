"""The command `lasgd doctor`, which says what is wrong before a run does."""

from __future__ import annotations

import time
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from rich.text import Text

from lasgd.diagnostics.finding import Finding
from lasgd.diagnostics.host_checks import findings
from lasgd.errors import ConfigurationError
from lasgd.network.secret import Secret
from lasgd.processes.console import EscapingConsole
from lasgd.processes.output import print_line
from lasgd.processes.signals import raise_on_sigint

HELP = (
    "Check this host, and the network between hosts.\n\n"
    "Without arguments the command looks at this host alone. For runs on several hosts, start it with --listen on one "
    "of them, and then on each of the others the command that it prints. The exit code is 0 if nothing is wrong."
)

_HOST = "HOST:PORT of the host on which `lasgd doctor --listen` runs."
_LISTEN = "Wait for other hosts, until Ctrl-C."
_PORT = "The port at which hosts meet."
_OUT = "The folder for runs, whose disk is looked at."

LISTEN_S = 600.0
"""Longest wait for the next visitor."""


def doctor(
    host: Annotated[str | None, Parameter(help=_HOST)] = None,
    /,
    *,
    listen: Annotated[bool, Parameter(help=_LISTEN)] = False,
    port: Annotated[int, Parameter(help=_PORT)] = 29500,
    out: Annotated[Path, Parameter(help=_OUT)] = Path("runs"),
) -> int:
    """Returns the exit code. Raises ConfigurationError."""
    if host is not None and listen:
        raise ConfigurationError("--listen is for the host that the others visit; leave either it or HOST:PORT out")
    there = None if host is None else _checked(host)
    secret = None if there is None else _secret(there)
    is_healthy = show(findings(out))
    if there is not None and secret is not None:
        from lasgd.diagnostics.network_checks import visit

        print_line(f"\nbetween this host and {there}")
        is_healthy &= show(visit(there, secret))
    if listen:
        is_healthy &= _listen(port)
    return 0 if is_healthy else 1


def show(found: Iterable[Finding]) -> bool:
    """Prints each finding as soon as it is there. Returns whether nothing is wrong."""
    console, is_healthy = EscapingConsole(highlight=False), True
    for finding in found:
        is_healthy &= not finding.is_wrong
        word, style = (
            ("wrong", "bold red") if finding.is_wrong else ("note", "yellow") if finding.remedy else ("ok", "green")
        )
        console.print(Text.assemble((f"{word:<6}", style), f"{finding.about}: {finding.found}"), soft_wrap=True)
        if finding.remedy:
            console.print(Text(f"      -> {finding.remedy}"), soft_wrap=True)
    return is_healthy


def _listen(port: int) -> bool:
    """Meets visitors until Ctrl-C, or until nobody has come for long. Returns whether nothing was wrong with them."""
    from lasgd.diagnostics.network_checks import Listener, ports

    given, is_healthy = Secret.from_environment(), True
    secret = given or Secret.generate()
    with raise_on_sigint(), Listener(secret, port) as listener:
        variables = "" if given else secret.shell_prefix()
        print_line(f"\nRun on each of the other hosts{', with the same secret' if given else ''}:\n")
        print_line(f"    {variables}lasgd doctor {listener.address}\n")
        print_line(f"TCP connections to the ports {port} and {ports()} must be let in on every host. Ctrl-C ends this.")
        try:
            while (visitor := listener.wait_visitor(LISTEN_S)) is not None:
                name, found = visitor
                print_line(f"\n{name}, {time.strftime('%H:%M:%S')}")
                is_healthy &= show(found)
            print_line(f"nobody has come for {LISTEN_S / 60:.0f} minutes")
        except KeyboardInterrupt:
            print_line("")
    return is_healthy


def _checked(host: str) -> str:
    """`host:port`; without a port, the usual one is meant."""
    name, colon, port = host.rpartition(":")
    if not colon or host.endswith("]"):
        name, port = host, "29500"
    if not name or not port.isdecimal() or not 0 < int(port) < 2**16:
        raise ConfigurationError(
            f"{host!r} should be HOST:PORT, as `lasgd doctor --listen` prints it on the other host"
        )
    return f"{name}:{port}"


def _secret(address: str) -> Secret:
    secret = Secret.from_environment()
    if secret is None:
        raise ConfigurationError(
            f"LASGD_SECRET is not set; copy the whole command that `lasgd doctor --listen` prints at {address}"
        )
    return secret
