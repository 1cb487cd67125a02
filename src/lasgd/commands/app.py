"""The `lasgd` command, which dispatches to a subcommand and reports its errors on stderr.

Exit codes are 0 for success, 1 for an error during the run, 2 for invalid options or files, and 130
for an interrupt. Subcommands import torch lazily to keep --help fast.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Sequence

from cyclopts import App, CycloptsError, Parameter, UnusedCliTokensError
from cyclopts.help import DefaultFormatter, HelpPanel, InlineText
from pydantic import ValidationError
from rich.console import Console, ConsoleOptions
from rich.text import Text

from lasgd.commands import (
    compare,
    doctor,
    inference,
    lighthouse,
    run,
    selftest,
    simulate,
    train,
    watch,
)
from lasgd.commands.options import assign_help_groups, format_validation_error
from lasgd.commands.unexpected_errors import describe_unexpected_error
from lasgd.errors import ConfigurationError, LasgdError
from lasgd.lab.emulation.cluster.spec import ClusterSpec, parse_condition
from lasgd.lab.recipe.settings import SimulationSettings, TrainSettings
from lasgd.launcher.network.invitation import INVITATION
from lasgd.system.escaping_console import EscapingConsole
from lasgd.system.extras import require
from lasgd.system.interrupts import exit_on_sigint
from lasgd.version import __version__

# A condition is an object in the settings, but a single token on the command line.
Parameter(
    converter=lambda _, tokens: parse_condition(tokens[0].value),
    n_tokens=1,
    accepts_keys=False,
    metavar="SPEC",
)(ClusterSpec)
for _model in (TrainSettings, SimulationSettings, compare.CommonRunSettings):
    assign_help_groups(_model)


class _ReflowingFormatter(DefaultFormatter):
    """Prints the help of an option without the line breaks and indents of its docstring."""

    def __call__(self, console: Console, options: ConsoleOptions, panel: HelpPanel) -> None:
        for entry in panel.entries:
            description = entry.description
            if isinstance(description, InlineText):
                words = str(description.primary_renderable).split()
                description.primary_renderable = Text(" ".join(words))
        super().__call__(console, options, panel)


app = App(
    name="lasgd",
    help="Train one PyTorch model on several machines without waiting for the network.",
    version=__version__,
    help_format="plaintext",
    help_formatter=_ReflowingFormatter(),
    default_parameter=Parameter(negative=()),
)
app.command(run.run, help=run.HELP, usage=run.USAGE, sort_key=-1)
app.command(train.train, help=train.HELP, sort_key=0)
app.command(inference.predict, help=inference.PREDICT_HELP, sort_key=1)
app.command(inference.evaluate, help=inference.EVALUATE_HELP, sort_key=2)
app.command(watch.watch, help=watch.HELP, sort_key=3)
app.command(simulate.simulate, help=simulate.HELP, sort_key=5)
app.command(compare.compare, help=compare.HELP, sort_key=6)
app.command(lighthouse.lighthouse, help=lighthouse.HELP, sort_key=8)
app.command(selftest.selftest, help=selftest.HELP, sort_key=9)
app.command(doctor.doctor, help=doctor.HELP, sort_key=10)

_IMAGE_COMMANDS = (train.train, inference.predict, inference.evaluate, simulate.simulate)
_EXTRAS = dict.fromkeys(_IMAGE_COMMANDS, "train") | {compare.compare: "compare"}
"""The pip extra that a command needs. The other commands work after a plain installation."""


def main(tokens: Sequence[str] | None = None) -> int:
    """Runs `lasgd` with these arguments (default: `sys.argv`) and returns the exit code."""
    if tokens is None:
        tokens = sys.argv[1:]
    _open_standard_streams()
    with exit_on_sigint():
        return _run(list(tokens))


def _run(tokens: list[str]) -> int:
    for token in tokens:
        # Python decodes invalid bytes in arguments to surrogates, which cannot be encoded again.
        if token != token.encode(errors="replace").decode():
            message = f"{token}: file and folder names must be valid UTF-8. Rename it."
            return _report_error([message], 2)
    if tokens[:1] == ["run"]:
        tokens = ["run", *run.delimit_command(tokens[1:])]
    try:
        command, bound, _ = app.parse_args(tokens, exit_on_error=False, print_error=False)
        if command in _EXTRAS:
            require(_EXTRAS[command], f"'lasgd {tokens[0]}'")
        return command(*bound.args, **bound.kwargs) or 0
    except CycloptsError as error:
        return _report_error(_format_usage_error(error), 2)
    except ConfigurationError as error:
        return _report_error(str(error).splitlines(), 2)
    except LasgdError as error:
        return _report_error(str(error).splitlines(), 1)
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        # The reader has gone, as in `lasgd --help | head`. Python flushes stdout at exit, which
        # would fail again unless it is redirected.
        with contextlib.suppress(OSError):
            os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        return 1
    except Exception as error:
        return _report_error([describe_unexpected_error(error)], 1)


def _format_usage_error(error: CycloptsError) -> list[str]:
    if isinstance(error.__cause__, ValidationError):
        return format_validation_error(error.__cause__)
    if isinstance(error, UnusedCliTokensError):
        return [f"unexpected: {' '.join(error.unused_tokens or [])}. See --help."]
    return [" ".join(str(error).split())]


def _report_error(lines: list[str], code: int) -> int:
    console = EscapingConsole(stderr=True)
    # Under torchrun all ranks write to one terminal, so a message has to name its rank.
    rank = os.environ.get("RANK", "0")
    prefix = "lasgd:"
    if rank != "0" and not lines[0].startswith(f"rank {rank} of "):
        prefix = f"lasgd: rank {rank}:"
    for line in lines:
        # A message may quote an argument, and an invitation contains the run's secret.
        redacted = INVITATION.sub("INVITATION", line)
        text = Text.assemble((prefix, "bold red"), " ", redacted)
        console.print(text, soft_wrap=not console.is_terminal)
    return code


def _open_standard_streams() -> None:
    """Opens /dev/null for each closed standard stream, so that no file gets its descriptor."""
    for descriptor in (0, 1, 2):
        try:
            os.fstat(descriptor)
        except OSError:
            # The new descriptor has the lowest free number, which is this one. Ranks inherit it.
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)
