"""The `lasgd run` command, which runs a training program on this machine as part of an elastic run.

It uses argparse, so that it needs no optional dependency.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import re
import shlex
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from lasgd.launcher.instrumentation.private_directory import create_mirror
from lasgd.launcher.instrumentation.settings import ProgramSettings
from lasgd.launcher.invitation import INVITATION, Invitation
from lasgd.launcher.lighthouse import ANNOUNCE_AFTER_S, Lighthouse, LighthouseOptions
from lasgd.launcher.processes.safe_output import fail_safe_output, print_error, print_line
from lasgd.launcher.processes.supervisor import RankCommand, RankExit, SupervisorResult
from lasgd.launcher.program_command import ProgramCommand
from lasgd.library.common.errors import ConfigurationError, LasgdError, format_ranks
from lasgd.library.communication.network.secret import Secret, private_folder

if TYPE_CHECKING:
    from lasgd.launcher.local_ranks import RankLauncher

HELP = (
    "Run a PyTorch training program on several machines, with one command on each.\n\nThe program "
    "needs no changes: lasgd finds its model, optimizer and data. It may also call lasgd.attach "
    "itself. The first machine prints an invitation, with which the others --join. Each starts one "
    "rank per GPU and restarts lost ranks. On SIGTERM or Ctrl-C, a machine contributes its last "
    "steps and leaves, and the others continue."
)


SILENCE_WARNING_S = 120.0
"""The launcher warns if an unchanged program has not begun to train after this long."""


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        super().error(INVITATION.sub("INVITATION", message))


def build_parser() -> argparse.ArgumentParser:
    """Returns the parser of the command.

    Everything after the program's name belongs to the program.
    """
    usage = "lasgd run [OPTIONS] [--] COMMAND [ARGUMENTS]"
    parser = _Parser("lasgd run", usage, HELP, allow_abbrev=False)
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
        metavar="INVITATION",
        help="Invitation, or a file that holds it. Default: $LASGD_INVITATION.",
    )
    add(
        "--ranks",
        "--nproc-per-node",
        type=int,
        metavar="N",
        help="Processes to start. Default: one per GPU, or 1.",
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
    add = parser.add_argument_group("options for programs that do not import lasgd").add_argument
    add(
        "--speed",
        type=float,
        metavar="X",
        help="Relative speed of this machine's ranks. Default: measured.",
    )
    add(
        "--exact-length",
        action="store_true",
        help="Never give the program more batches than len(loader).",
    )
    add(
        "--check",
        action="store_true",
        help="Run a few steps on this machine alone, and report what would be shared.",
    )
    add = parser.add_argument_group("options of the first machine").add_argument
    add(
        "--machines",
        type=int,
        metavar="N",
        help="Machines to wait for before training starts. Default: 1.",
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
        help="File for the invitation. Default: in ~/.cache/lasgd.",
    )
    return parser


def main(tokens: Sequence[str]) -> int:
    """Runs `lasgd run` with these arguments and returns its exit code."""
    try:
        with fail_safe_output(), ExitStack() as stack:
            return _run(build_parser().parse_args(tokens), stack)
    except (LasgdError, OSError) as error:
        print_error(f"lasgd: {error}")
        return 2 if isinstance(error, ConfigurationError) else 1


def _run(options: argparse.Namespace, stack: ExitStack) -> int:
    words = options.command[options.command[:1] == ["--"] :]
    if any(map(INVITATION.search, words)):
        raise ConfigurationError(
            "the invitation belongs before the script: lasgd run --join INVITATION SCRIPT"
        )
    command = ProgramCommand(words, options.module)
    is_instrumented = options.within_node != "sync" and not command.imports_lasgd
    _check_options(options, is_instrumented)
    lighthouse = None if options.check else Invitation.wait_given(options.join, options.address)

    import torch  # it takes seconds, and would stall a running lighthouse

    from lasgd.launcher.local_ranks import RankLauncher

    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    gpus = [
        visible.split(",")[index] if visible else str(index)
        for index in range(torch.cuda.device_count())
    ]
    count = 1 if options.check else options.ranks or len(gpus) or 1
    node_size = count if options.within_node == "sync" else 1
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lasgd-")))
    if lighthouse is None:
        lighthouse = stack.enter_context(_start_lighthouse(options, words, folder))
    secret = (lighthouse.local if isinstance(lighthouse, Lighthouse) else lighthouse).secret
    settings = _program_settings(options, secret) if is_instrumented else None

    def rank_command(rank: int, local_rank: int) -> RankCommand:
        environment = (
            {"CUDA_VISIBLE_DEVICES": gpus[local_rank % len(gpus)]}
            if gpus and node_size == 1
            else {}
        )
        directory = None
        if settings is not None:
            if local_rank > 0 and not command.has_rank_placeholder:
                directory = create_mirror(Path.cwd(), local_rank)
                print_line(f"rank {rank} writes its files to {directory}")
            speeds_folder = os.path.join(settings.speeds_folder, str(local_rank))
            own = replace(
                settings, speeds_folder=speeds_folder, private_directory=str(directory or "")
            )
            environment |= own.environment()
        return RankCommand(
            command.argv(local_rank), environment, folder / str(rank), None, directory
        )

    max_restarts = 0 if options.check else options.max_restarts
    ranks = RankLauncher(
        lighthouse,
        rank_command,
        count,
        stack,
        max_restarts,
        node_size=node_size,
        sets_torchrun_variables=not is_instrumented,
        on_lost=_report_failure,
        forwards_sigterm=True,
    )
    print_line(f"starting {format_ranks(list(ranks.local_ranks))} on this machine")
    if is_instrumented:
        _warn_of_silence(ranks)
    with ranks.supervisor as supervisor:
        outcome = supervisor.wait_ended()
    return _finish(ranks, outcome)


def _check_options(options: argparse.Namespace, is_instrumented: bool) -> None:
    if (options.ranks is not None and options.ranks < 1) or (options.max_restarts or 0) < 0:
        raise ConfigurationError("--ranks should be at least 1, and --max-restarts at least 0")
    if options.speed is not None and not 1e-6 <= options.speed <= 1e6:
        raise ConfigurationError(
            f"--speed should be a positive number, such as 1 or 0.3, got {options.speed:g}"
        )
    if not is_instrumented and (options.check or options.exact_length or options.speed is not None):
        raise ConfigurationError(
            "--check, --exact-length and --speed are for programs that do not import lasgd"
        )


def _start_lighthouse(
    options: argparse.Namespace, words: Sequence[str], folder: Path
) -> Lighthouse:
    if options.check:
        private = LighthouseOptions(host="127.0.0.1", port=0, invitation_file=folder / "invitation")
        return Lighthouse(private, "", "--check")
    given = {
        name: value
        for name in vars(LighthouseOptions())
        if (value := getattr(options, name)) is not None
    }
    prefix = ["--within-node", "sync"] * (options.within_node == "sync") + ["-m"] * options.module
    prefix += ["--"] * (options.command[0] == "--")
    template = f"lasgd run --join {{}} {shlex.join([*prefix, *words])}"
    return Lighthouse(LighthouseOptions(**given), template, words[0])


def _program_settings(options: argparse.Namespace, secret: Secret) -> ProgramSettings:
    directory = Path.cwd()
    is_recorded = not options.check and os.access(directory, os.W_OK)
    return ProgramSettings(
        seed=int.from_bytes(secret.derive_key("seed")[:3]),
        run_folder=str(directory / "runs" / time.strftime("lasgd-%Y%m%d-%H%M%S"))
        if is_recorded
        else "",
        speeds_folder=str(
            private_folder() / "speeds" / hashlib.sha256(bytes(directory)).hexdigest()[:12]
        ),
        speed=options.speed,
        needs_exact_length=options.exact_length,
        is_check=options.check,
    )


def _warn_of_silence(ranks: RankLauncher) -> None:
    """Warns once if the program may be training alone, because the instrumentation has not reached its Python."""
    deadline_s = time.monotonic() + SILENCE_WARNING_S

    def check() -> None:
        nonlocal deadline_s
        if time.monotonic() > deadline_s:
            deadline_s = float("inf")
            if not ranks.has_connected:
                print_error(
                    f"lasgd: no training has been seen for {SILENCE_WARNING_S:g} s. If the program "
                    "is training, it does so alone: it must use torch.optim, and must not replace "
                    "PYTHONPATH or run in a container"
                )

    ranks.supervisor.poll_callbacks.append(check)


def _finish(ranks: RankLauncher, outcome: SupervisorResult) -> int:
    """Says how this machine's ranks have ended, stays while the run needs it, and returns the exit code."""
    result = ranks.wait_judged(outcome)
    was_just_printed = outcome.cause is not None and ranks.script_failure in (
        None,
        ranks.last_reported,
    )
    if result.failure and not was_just_printed:
        print_error(f"lasgd: {result.failure}")
    elif result.state == "lost":
        print_line("the other machines have finished the training before this one could return")
    elif result.state == "left" and result.leader is None:
        print_line("this machine has left the run")

    begin_s = time.monotonic()
    run_failure = ranks.wait_run_ended(result)
    # the last line explains the exit code
    if result.failure and time.monotonic() - begin_s > ANNOUNCE_AFTER_S:
        print_error(f"lasgd: {result.failure}")
    elif run_failure and not result.failure:
        print_error(f"lasgd: {run_failure}")
    if run_failure and result.exit_code == 0:
        return 1
    return result.exit_code


def _report_failure(status: RankExit, message: str) -> None:
    traceback = "" if status.error is None or status.is_lasgd_error else status.error.traceback
    # rather than in Python's search for a missing module
    is_in_script = re.search('File "[^<]', traceback)
    print_error(f"{traceback if is_in_script else ''}lasgd: {message}")
