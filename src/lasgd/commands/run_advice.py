"""The commands that `lasgd run` suggests: those that join a job, and those that continue it."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace

from lasgd.commands.run_options import FirstMachineOptions, RunOptions
from lasgd.errors import escape_controls
from lasgd.launcher.ddp.offers import RunSettings
from lasgd.network.messaging.protocol import ADDRESS
from lasgd.system.output import print_error, report
from lasgd.system.terminal import portable_path, quote_command
from lasgd.system.user_input import read_variable


def format_join_command(options: RunOptions, arguments: Sequence[str]) -> str:
    """Returns the command for the other machines, with {} in the place of the invitation."""
    prefix = []
    if options.elastic:
        prefix.append("--elastic")
    if options.within_node == "sync":
        prefix += ["--within-node", "sync"]
    if options.keep_backend:
        prefix.append("--keep-backend")
    if options.sync is not None:
        prefix += ["--sync", portable_path(options.sync)]
    if options.module:
        prefix.append("-m")
    words = quote_command([*prefix, *map(portable_path, arguments)])
    return f"lasgd run --join {{}} {words}"


def report_continuation(
    options: RunOptions, program: Sequence[str], settings: RunSettings, has_joined: bool
) -> None:
    """Prints the commands with which a job that has not finished keeps its progress.

    Without --sync or restarts, nothing says that the program can resume.
    """
    if options.sync is None and not settings.max_restarts:
        return
    keep = "keep the program's checkpoints" if options.sync is None else f"keep {options.sync}"
    if not has_joined:
        others = ", and repeat the commands of the other machines" * settings.admits_machines
        _suggest(f"to continue the job, {keep}{others}. Run here:", options, program)
        return
    _suggest(
        f"to continue the job while its first machine runs, {keep}. Run here:", options, program
    )
    unset = " without LASGD_INVITATION" if read_variable("LASGD_INVITATION") else ""
    introduction = f"if the first machine is gone, run this here{unset}, and join the others to it:"
    _suggest(introduction, _promote(options, settings), program)


def _promote(options: RunOptions, settings: RunSettings) -> RunOptions:
    """Returns the options that make a machine that has joined a job its first machine."""
    machines = str(settings.machines)
    if settings.extra_machines:
        machines += f":{settings.max_machines}"
    return replace(
        options,
        join=None,
        hosting=FirstMachineOptions(machines=machines),
        max_restarts=settings.max_restarts,
        timeout=settings.timeout_s,
        shutdown_timeout=options.shutdown_timeout or settings.shutdown_timeout_s,
        allow_differences=settings.allows_differences,
        any_world_size=settings.allows_any_world_size,
    )


def _suggest(introduction: str, options: RunOptions, program: Sequence[str]) -> None:
    report(introduction)
    command = quote_command(["lasgd", "run", *_format_options(options), "--", *program])
    print_error(f"    {escape_controls(command)}")


def _format_options(options: RunOptions) -> list[str]:
    """Returns the words for all options that differ from their defaults."""
    # A new invitation would lock the other machines out.
    options = replace(options, renew_invitation=False)
    if options.join and not (ADDRESS.fullmatch(options.join) or os.path.isfile(options.join)):
        options = replace(options, join="INVITATION")  # the secret does not belong in a log
    values = vars(options.hosting) | vars(options)
    defaults = vars(FirstMachineOptions()) | vars(RunOptions())
    words = []
    for name, value in values.items():
        if name == "hosting" or value == defaults[name]:
            continue
        words.append("--" + name.replace("_", "-"))
        if isinstance(value, float):
            words.append(f"{value:g}")
        elif value is not True:
            words.append(str(value))
    return words
