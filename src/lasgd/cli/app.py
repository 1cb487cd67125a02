"""The command `lasgd`, which runs a subcommand and turns every error into a line on stderr and an exit code.

Exit codes: 0 success, 1 an error during the run, 2 a mistake in options or files, 130 interrupted. Subcommands import
torch only when they need it, so that --help is quick.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Sequence

from cyclopts import App, CycloptsError, Parameter, UnusedCliTokensError
from pydantic import ValidationError
from rich.text import Text

from lasgd import __version__
from lasgd.cli import chaos as trying
from lasgd.cli import compare as comparing
from lasgd.cli import doctor as checking
from lasgd.cli import lighthouse as meeting
from lasgd.cli import report as reporting
from lasgd.cli import simulate as simulating
from lasgd.cli import watch as watching
from lasgd.cli.config import problems
from lasgd.cli.train import HELP, train
from lasgd.cli.unexpected_errors import keep_traceback, surprise
from lasgd.errors import ConfigurationError, LasgdError
from lasgd.lab.cluster import faults
from lasgd.lab.cluster.spec import ClusterSpec, parse_condition
from lasgd.processes.console import EscapingConsole
from lasgd.processes.output import escape_controls
from lasgd.processes.signals import exit_on_sigint

# A condition is one word on the command line, and an object in the settings. So are faults.
Parameter(n_tokens=1, accepts_keys=False, metavar="STR", converter=lambda _, tokens: parse_condition(tokens[0].value))(
    ClusterSpec
)
Parameter(
    n_tokens=1, accepts_keys=False, metavar="STR", converter=lambda _, tokens: faults.parse_faults(tokens[0].value)
)(faults.FaultPlan)

app = App(
    name="lasgd",
    help="Train one PyTorch model on many unequal machines without any of them ever waiting.",
    version=__version__,
    help_format="plaintext",
    default_parameter=Parameter(negative=()),
)
app.command(train, help=HELP)
app.command(simulating.simulate, help=simulating.HELP)
app.command(comparing.compare, help=comparing.HELP)
app.command(reporting.report, help=reporting.HELP)
app.command(watching.watch, help=watching.HELP)
app.command(checking.doctor, help=checking.HELP)
app.command(trying.chaos, help=trying.HELP)
app.command(meeting.lighthouse, help=meeting.HELP)


def main(tokens: Sequence[str] | None = None) -> int:
    """Runs `lasgd` with these arguments, by default those of the process, and returns the exit code."""
    _open_standard_streams()
    with exit_on_sigint():
        return _run(sys.argv[1:] if tokens is None else list(tokens))


def _run(tokens: list[str]) -> int:
    for token in tokens:
        if not token.isascii() and token != token.encode(errors="replace").decode():
            return _complain(
                [f"{escape_controls(token)}: names of files and folders have to be in UTF-8. Rename it."], 2
            )
    try:
        command, bound, _ = app.parse_args(tokens, exit_on_error=False, print_error=False)
        return command(*bound.args, **bound.kwargs) or 0
    except CycloptsError as error:
        return _complain(_misuse(error), 2)
    except ConfigurationError as error:
        return _complain(str(error).splitlines(), 2)
    except LasgdError as error:
        return _complain(str(error).splitlines(), 1)
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:  # `lasgd --help | head`
        with contextlib.suppress(OSError):
            os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        return 1
    except Exception as error:
        return _complain([surprise(error, keep_traceback(error))], 1)


def _misuse(error: CycloptsError) -> list[str]:
    if isinstance(error.__cause__, ValidationError):
        return problems(error.__cause__)
    if isinstance(error, UnusedCliTokensError):
        return [f"unexpected: {' '.join(error.unused_tokens or [])}. See --help."]
    return [" ".join(str(error).split())]


def _complain(lines: list[str], code: int) -> int:
    console, rank = EscapingConsole(stderr=True), os.environ.get("RANK", "0")
    who = "lasgd:" if rank == "0" else f"lasgd: rank {rank}:"
    for line in lines:
        console.print(Text.assemble((who, "bold red"), " ", line), soft_wrap=not console.is_terminal)
    return code


def _open_standard_streams() -> None:
    """Opens /dev/null for each standard stream that the shell closed, so that no file or socket takes its number."""
    for descriptor in (0, 1, 2):
        try:
            os.fstat(descriptor)
        except OSError:
            # The new descriptor has the lowest free number, which is this one. Ranks inherit it.
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)
