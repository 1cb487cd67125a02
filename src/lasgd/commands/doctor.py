"""The `lasgd doctor` command, which diagnoses problems of a host and its network."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from pathlib import Path

from rich.text import Text

from lasgd.commands.diagnostics.host_checks import DiagnosticResult, check_host
from lasgd.launcher.invitation import Invitation
from lasgd.launcher.processes.escaping_console import EscapingConsole
from lasgd.launcher.processes.safe_output import print_line

HELP = (
    "Check this host and its devices, or its links to a run.\n\nWithout arguments, it checks this "
    "host, trains on its GPUs or its CPU, and prints a report for an issue. With --join, it "
    "measures the route, rate and round trip to each rank of a run instead, also through NAT, or "
    "names the likely cause if it cannot connect. The exit code is 0 if no check fails."
)


def doctor(
    join: str | None = None,
    *,
    address: str | None = None,
    out: Path = Path("runs"),
    skip_devices: bool = False,
) -> int:
    """Runs `lasgd doctor` and returns its exit code.

    Args:
        join: The invitation of a run, or a file that holds it. Default: LASGD_INVITATION.
        address: HOST:PORT of that run's lighthouse, if this host reaches it at another address than
            the invitation's.
        out: Folder whose disk is checked.
        skip_devices: Do not train on this host's devices, which takes about a minute. --join
            implies it.
    """
    invitation = Invitation.given(join, address)
    host_results = check_host(out)
    is_healthy = print_results(host_results)
    # A run in progress may need the devices.
    if not skip_devices and invitation is None:
        is_healthy &= _print_device_checks(host_results)
    if invitation is not None:
        from lasgd.commands.diagnostics.run_checks import check_invitation

        print_line(f"\nbetween this host and the run at {invitation.address}")
        is_healthy &= print_results(check_invitation(invitation))
    return 0 if is_healthy else 1


def _print_device_checks(host_results: list[DiagnosticResult]) -> bool:
    """Checks the devices, and prints a report of all results. Returns True if none has failed."""
    from lasgd.commands.diagnostics.device_processes import check_devices
    from lasgd.commands.diagnostics.issue_report import format_report

    print_line("\ntraining on each kind of device beside a CPU, which takes about a minute")
    printed, reported = itertools.tee(check_devices())
    is_healthy = print_results(printed)
    print_line("\nthe report for an issue, without names, addresses or folders:\n")
    for line in format_report(host_results, list(reported)).splitlines():
        print_line(line)
    return is_healthy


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
