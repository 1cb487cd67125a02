"""The `lasgd doctor` command, which diagnoses problems of a host and its network."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path

from rich.text import Text

from lasgd.commands.host_checks import DiagnosticResult, check_host, failure
from lasgd.errors import ConfigurationError
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.network.reachability import UnreachableError
from lasgd.system.escaping_console import EscapingConsole
from lasgd.system.output import print_line

HELP = (
    "Say whether this machine can train, or can join a run.\n\nNo run needs this check first. "
    "Without arguments, it checks this machine. With --join, it also connects to a run, or names "
    "the likely cause if it cannot. The exit code is 0 unless something prevents a run. To check "
    "training itself, use `lasgd selftest`."
)


def doctor(
    join: str | None = None,
    *,
    address: str | None = None,
    out: Path = Path("runs"),
) -> int:
    """Runs `lasgd doctor` and returns its exit code.

    Args:
        join: The invitation of a run, or a file that holds it. Default: LASGD_INVITATION.
        address: HOST:PORT of the run's first machine, if this machine cannot reach it at the
            address in the invitation.
        out: Folder whose disk is checked.
    """
    invitation = Invitation.given(join, address)
    results = check_host(out)
    task = "train"
    if invitation is not None:
        task = f"join the run at {invitation.address}"
        results.append(_check_invitation(invitation))
    print_line(f"{_verdict(results, task)}\n")
    is_healthy = print_results(results)
    return 0 if is_healthy else 1


def _check_invitation(invitation: Invitation) -> DiagnosticResult:
    try:
        invitation.wait_checked()
    except UnreachableError as error:
        return failure("first machine", error.problem, f"{error.remedy}.")
    except ConfigurationError as error:  # a wrong secret or version
        problem, _, remedy = str(error).rpartition(". ")
        return failure("first machine", problem, f"{remedy}.")
    return DiagnosticResult("first machine", "it is reachable, and accepts the invitation")


def _verdict(results: Sequence[DiagnosticResult], task: str) -> str:
    for result in results:
        if result.is_error:
            return f"This machine cannot {task}: {result.detail}. {result.remedy}"
    if any(result.remedy for result in results):
        return f"This machine can {task}. The notes below may matter for some programs."
    return f"This machine can {task}."


def print_results(results: Iterable[DiagnosticResult]) -> bool:
    """Prints each check result. Returns True if none is an error."""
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
