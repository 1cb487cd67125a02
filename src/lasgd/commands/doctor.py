"""The `lasgd doctor` command, which diagnoses problems of a host and its network."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from rich.text import Text

from lasgd.commands.diagnostics.host_checks import DiagnosticResult, check_host
from lasgd.launcher.invitation import Invitation
from lasgd.launcher.processes.escaping_console import EscapingConsole
from lasgd.launcher.processes.safe_output import print_line

HELP = (
    "Check this host, and its links to a run.\n\nWithout arguments, only this host is checked. "
    "With --join, it also measures the route, rate and round trip to each rank of a run, also "
    "through NAT. The exit code is 0 if no check fails."
)


def doctor(join: str | None = None, *, address: str | None = None, out: Path = Path("runs")) -> int:
    """Runs `lasgd doctor` and returns its exit code.

    Args:
        join: The invitation of a run, or a file that holds it. Default: LASGD_INVITATION.
        address: HOST:PORT of that run's lighthouse, if this host reaches it at another address than
            the invitation's.
        out: Folder whose disk is checked.
    """
    invitation = Invitation.wait_given(join, address)
    is_healthy = print_results(check_host(out))
    if invitation is not None:
        from lasgd.commands.diagnostics.run_checks import check_run

        print_line(f"\nbetween this host and the run at {invitation.address}")
        is_healthy &= print_results(check_run(invitation.address, invitation.secret))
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
