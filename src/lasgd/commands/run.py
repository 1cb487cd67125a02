"""The `lasgd run` command, which runs a training program on this machine as part of a run.

It uses argparse, so that it needs no optional dependency.
"""

from __future__ import annotations

import argparse
import os
import re
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from lasgd.launcher.gpus import visible_gpus
from lasgd.launcher.helper_machine import DEFAULT_WAIT_S, HelperMachine
from lasgd.launcher.instrumentation.settings import MAX_WAIT_S, STARTUP_S, ProgramSettings
from lasgd.launcher.invitation import INVITATION, PROMPT, Invitation
from lasgd.launcher.lighthouse import ANNOUNCE_AFTER_S, Lighthouse, LighthouseOptions
from lasgd.launcher.local_ranks import RankLauncher
from lasgd.launcher.machine_link import MachineLink
from lasgd.launcher.main_machine import run_main_program
from lasgd.launcher.processes import notices
from lasgd.launcher.processes.safe_output import fail_safe_output, print_error, print_line
from lasgd.launcher.processes.supervisor import RankCommand, RankExit, SupervisorResult
from lasgd.launcher.program_command import ProgramCommand
from lasgd.launcher.program_processes import ProgramProcesses
from lasgd.library.common.errors import ConfigurationError, LasgdError, format_ranks
from lasgd.library.common.protocol import MAX_SECONDS
from lasgd.library.common.rank_state_file import QUIET
from lasgd.library.system.terminal import portable_path, quote_command

HELP = (
    "Run a PyTorch training program on several machines, with the same command on each.\n\nThe "
    "first machine runs the main program, and prints an invitation with which the others --join as "
    "helpers. They take a part of each batch, so the main program gets its usual result sooner. "
    "A program that calls lasgd.attach is instead started as one rank per GPU, and lost ranks are "
    "restarted."
)


class _Parser(argparse.ArgumentParser):
    """An argument parser whose errors do not quote an invitation, which contains a secret."""

    def error(self, message: str) -> NoReturn:
        super().error(INVITATION.sub("INVITATION", message))


def build_parser() -> argparse.ArgumentParser:
    """Returns the parser of the command.

    Everything after the program's name belongs to the program.
    """
    usage = "lasgd run [OPTIONS] [--] COMMAND [ARGUMENTS]"
    parser = _Parser("lasgd run", usage, HELP, allow_abbrev=False)
    _add_common_options(parser)
    _add_helper_options(parser)
    _add_attach_options(parser)
    _add_first_machine_options(parser)
    return parser


def _add_common_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "command",
        nargs=argparse.REMAINDER,
        metavar="COMMAND",
        help="Python script or any command, with its arguments.",
    )
    add("-m", "--module", action="store_true", help="Run COMMAND as a module, like `python -m`.")
    add(
        "--join",
        nargs="?",
        const=PROMPT,
        metavar="INVITATION",
        help="Invitation, or a file that holds it. `--join -- COMMAND` asks for it. Default: "
        "$LASGD_INVITATION.",
    )
    add(
        "--ranks",
        "--nproc-per-node",
        type=int,
        metavar="N",
        help="Processes to start. Default: one per GPU, or 1.",
    )
    add("--verbose", action="store_true", help="Also print how the machines are averaged.")


def _add_helper_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("options of a helper").add_argument
    add(
        "--allow-differences",
        action="store_true",
        help="Help although the command, the code or the augmentation differs from the first "
        "machine's.",
    )
    add(
        "--wait",
        type=float,
        default=DEFAULT_WAIT_S,
        metavar="SECONDS",
        help=f"Time to wait for the return of a lost first machine. Default: {DEFAULT_WAIT_S:g}.",
    )


def _add_attach_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("options for programs that call lasgd.attach").add_argument
    add(
        "--attach",
        action="store_true",
        help="The program calls lasgd.attach. Needed only if COMMAND does not name its script.",
    )
    add(
        "--within-node",
        choices=("async", "sync"),
        help="`sync` gives the processes one group, for DDP or FSDP2.",
    )
    add(
        "--max-restarts",
        type=int,
        metavar="N",
        help="Maximum number of lost ranks to replace. Default: 10.",
    )


def _add_first_machine_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("options of the first machine").add_argument
    add(
        "--machines",
        type=int,
        metavar="N",
        help="Machines to wait for before training starts. Default: 1.",
    )
    add(
        "--whole-batches",
        action="store_true",
        help="Do not divide batches. Helpers add batches of their own, which saves no time.",
    )
    add(
        "--shortened",
        action="store_true",
        help="The steps or epochs were shortened as advised. Implies --whole-batches.",
    )
    add(
        "--address",
        help="HOST[:PORT] at which others reach this machine, through a port mapping or `ssh -R`.",
    )
    add(
        "--host",
        help=(
            "Local address to listen on. Default: that of the default route, or all with --address."
        ),
    )
    add("--port", type=int, help="TCP port to listen on. Default: 29600.")
    add(
        "--invitation-file",
        type=Path,
        metavar="FILE",
        help="File for the invitation. Default: in the user's cache folder.",
    )


def main(tokens: Sequence[str]) -> int:
    """Runs `lasgd run` with these arguments and returns its exit code."""
    try:
        with fail_safe_output(), ExitStack() as stack:
            return _run(build_parser().parse_args(tokens), stack)
    except (LasgdError, OSError) as error:
        print_error(f"lasgd: {error}")
        return 2 if isinstance(error, ConfigurationError) else 1


def _run(options: argparse.Namespace, stack: ExitStack) -> int:
    words = options.command
    if words[:1] == ["--"]:
        words = words[1:]
    if any(map(INVITATION.search, words)):
        raise ConfigurationError(
            "the invitation belongs before the script: lasgd run --join INVITATION SCRIPT"
        )
    command = ProgramCommand(words, options.module)
    calls_attach = options.attach or options.within_node == "sync" or command.imports_lasgd
    _check_options(options, calls_attach)

    invitation = Invitation.wait_given(options.join, options.address)
    # This may import PyTorch, which would stall a running lighthouse, so it happens first.
    gpus = visible_gpus()
    count = options.ranks or max(1, len(gpus))
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lasgd-")))
    _set_variable(stack, QUIET, "" if options.verbose else "1")

    # A single process sees all GPUs, as without lasgd. Those of a node choose theirs by LOCAL_RANK.
    devices: list[Mapping[str, str]] = [{}] * count
    if gpus and options.within_node != "sync" and (calls_attach or count > 1):
        devices = [gpus[index % len(gpus)] for index in range(count)]
    if calls_attach:
        lighthouse = invitation or stack.enter_context(_start_lighthouse(options, words))
        return _run_ranks(options, command, lighthouse, devices, folder, stack)
    exit_code = _run_unchanged(options, command, invitation, devices, folder, stack)
    notices.record("exit", str(exit_code))
    return exit_code


def _set_variable(stack: ExitStack, name: str, value: str) -> None:
    """Sets an environment variable for this process and its children, until `stack` is closed."""
    os.environ[name] = value
    stack.callback(os.environ.pop, name, None)


def _run_unchanged(
    options: argparse.Namespace,
    command: ProgramCommand,
    invitation: Invitation | None,
    devices: Sequence[Mapping[str, str]],
    folder: Path,
    stack: ExitStack,
) -> int:
    """Runs helpers for the run of `invitation`, or else the main program."""
    settings = ProgramSettings(
        command=list(map(portable_path, command.words)),
        machines=options.machines or 1,
        keeps_batches_whole=options.whole_batches,
        is_shortened=options.shortened,
        allows_differences=options.allow_differences,
    )
    if invitation is not None:
        link = stack.enter_context(closing(MachineLink(invitation, calls_attach=False)))
        machine = HelperMachine(link, options.wait)
        _set_variable(stack, notices.LOG_VARIABLE, str(notices.start_log()))
        processes = ProgramProcesses(command, devices, invitation.secret, folder)
        return machine.run(processes, replace(settings, lighthouse=invitation.address))

    # A shortened program that begins without its helpers loses training, not only time.
    startup_s = MAX_WAIT_S if options.shortened else STARTUP_S
    lighthouse = stack.enter_context(_start_lighthouse(options, command.words, startup_s))
    _set_variable(stack, notices.LOG_VARIABLE, str(notices.start_log()))
    address, secret, *_ = lighthouse.local
    status = lighthouse.machines.status
    settings = replace(settings, lighthouse=address, seed=status.seed or 0, machine=status.main)
    processes = ProgramProcesses(command, devices, secret, folder)
    exit_code = run_main_program(processes, settings, lighthouse.machines)
    if exit_code == 0:
        lighthouse.retire_invitation()
    return exit_code


def _run_ranks(
    options: argparse.Namespace,
    command: ProgramCommand,
    lighthouse: Invitation | Lighthouse,
    devices: Sequence[Mapping[str, str]],
    folder: Path,
    stack: ExitStack,
) -> int:
    """Runs a program that calls `attach` as ranks of an elastic run."""

    def rank_command(rank: int, local_rank: int) -> RankCommand:
        environment = dict(devices[local_rank])
        return RankCommand(command.argv(local_rank), environment, folder / str(rank), None)

    ranks = RankLauncher(
        lighthouse,
        rank_command,
        len(devices),
        stack,
        options.max_restarts,
        node_size=len(devices) if options.within_node == "sync" else 1,
        on_lost=_report_failure,
        forwards_sigterm=True,
    )
    print_line(f"starting {format_ranks(list(ranks.local_ranks))} on this machine")
    with ranks.supervisor as supervisor:
        outcome = supervisor.wait_ended()
    return _finish(ranks, outcome)


def _check_options(options: argparse.Namespace, calls_attach: bool) -> None:
    if (options.ranks is not None and options.ranks < 1) or (options.max_restarts or 0) < 0:
        raise ConfigurationError("--ranks should be at least 1, and --max-restarts at least 0")
    if not 0 <= options.wait <= MAX_SECONDS:
        raise ConfigurationError(f"--wait should be a number of seconds, got {options.wait:g}")
    if calls_attach and (options.whole_batches or options.shortened):
        raise ConfigurationError(
            "--whole-batches and --shortened are for programs that do not call lasgd.attach"
        )


def _start_lighthouse(
    options: argparse.Namespace, words: Sequence[str], helper_startup_s: float | None = None
) -> Lighthouse:
    given = {}
    for name in vars(LighthouseOptions()):
        value = getattr(options, name)
        if value is not None:
            given[name] = value
    # The lighthouse prints the command for the other machines, with the invitation in place of {}.
    prefix = []
    if options.within_node == "sync":
        prefix += ["--within-node", "sync"]
    if options.attach:
        prefix.append("--attach")
    if options.module:
        prefix.append("-m")
    if options.command[0] == "--":
        prefix.append("--")
    arguments = quote_command([*prefix, *map(portable_path, words)])
    template = f"lasgd run --join {{}} {arguments}"
    return Lighthouse(
        LighthouseOptions(**given), template, words[0], helper_startup_s=helper_startup_s
    )


def _finish(ranks: RankLauncher, outcome: SupervisorResult) -> int:
    """Reports how the local ranks ended, and returns the exit code.

    It returns only when the run no longer needs this machine.
    """
    result = ranks.wait_judged(outcome)
    has_no_new_failure = ranks.script_failure in (None, ranks.last_reported)
    was_just_printed = outcome.cause is not None and has_no_new_failure
    if result.failure and not was_just_printed:
        print_error(f"lasgd: {result.failure}")
    elif result.state == "lost":
        print_line("the other machines have finished the training before this one could return")
    elif result.state == "left" and result.leader is None:
        print_line("this machine has left the run")

    begin_s = time.perf_counter()
    run_failure = ranks.wait_run_ended(result)
    # A long wait prints lines of its own, and the last line should explain the exit code.
    if result.failure and time.perf_counter() - begin_s > ANNOUNCE_AFTER_S:
        print_error(f"lasgd: {result.failure}")
    elif run_failure and not result.failure:
        print_error(f"lasgd: {run_failure}")
    if run_failure and result.exit_code == 0:
        return 1
    return result.exit_code


def _report_failure(status: RankExit, message: str) -> None:
    """Prints why a rank was lost, after the traceback if the user's program raised an error."""
    traceback = ""
    error = status.error
    # A traceback with only frames such as <frozen runpy> is Python's search for a missing module.
    if error is not None and not status.is_lasgd_error and re.search('File "[^<]', error.traceback):
        traceback = error.traceback
    print_error(f"{traceback}lasgd: {message}")
