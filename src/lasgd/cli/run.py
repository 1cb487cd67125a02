"""The `lasgd run` command, which runs a training script on this machine as part of an elastic run.

It uses argparse, so that it needs no optional dependency.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from lasgd.errors import ConfigurationError, LasgdError, format_ranks
from lasgd.launcher.invitation import INVITATION, Invitation
from lasgd.launcher.lighthouse import ANNOUNCE_AFTER_S, Lighthouse, LighthouseOptions
from lasgd.processes.safe_output import fail_safe_output, print_error, print_line
from lasgd.processes.supervisor import RankCommand, RankExit, SupervisorResult

if TYPE_CHECKING:
    from lasgd.launcher.local_ranks import RankLauncher

HELP = (
    "Run a training script on several machines, with one command on each.\n\n"
    "The first machine prints an invitation, with which the others --join. Each starts one rank per GPU and restarts "
    "lost ranks. On SIGTERM or Ctrl-C, a machine contributes its last steps and leaves, and the others continue."
)


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        super().error(INVITATION.sub("INVITATION", message))


def build_parser() -> argparse.ArgumentParser:
    """Returns the parser of the command. Everything after the script belongs to the script."""
    usage = "lasgd run [OPTIONS] SCRIPT [ARGUMENTS]"
    parser = _Parser("lasgd run", usage, HELP, allow_abbrev=False)
    add = parser.add_argument
    add("command", nargs=argparse.REMAINDER, metavar="SCRIPT", help="Python script, followed by its arguments.")
    add("-m", "--module", action="store_true", help="Run SCRIPT as a module, like `python -m`.")
    add("--join", metavar="INVITATION", help="Invitation, or a file that holds it. Default: $LASGD_INVITATION.")
    add("--ranks", "--nproc-per-node", type=int, metavar="N", help="Processes to start. Default: one per GPU, or 1.")
    add("--within-node", choices=("async", "sync"), help="`sync` gives the processes one group, for DDP or FSDP2.")
    add("--max-restarts", type=int, metavar="N", help="Maximum number of lost ranks to replace. Default: 10.")
    add = parser.add_argument_group("options of the first machine").add_argument
    add("--machines", type=int, metavar="N", help="Machines to wait for before training starts. Default: 1.")
    add("--address", help="HOST[:PORT] at which others reach this machine, through a port mapping or `ssh -R`.")
    add("--host", help="Local address to listen on. Default: that of the default route, or all with --address.")
    add("--port", type=int, help="TCP port to listen on. Default: 29600.")
    add("--invitation-file", type=Path, metavar="FILE", help="File for the invitation. Default: in ~/.cache/lasgd.")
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
    command = options.command[options.command[:1] == ["--"] :]
    if any(map(INVITATION.search, command)):
        raise ConfigurationError("the invitation belongs before the script: lasgd run --join INVITATION SCRIPT")
    if not command or not (options.module or os.path.isfile(command[0])):
        problem = f"there is no file {command[0]} in {os.getcwd()}" if command else "the script is missing"
        raise ConfigurationError(f"{problem}. Expected: lasgd run [--join INVITATION] SCRIPT [ARGUMENTS]")
    if (options.ranks is not None and options.ranks < 1) or (options.max_restarts or 0) < 0:
        raise ConfigurationError("--ranks should be at least 1, and --max-restarts at least 0")
    lighthouse = Invitation.wait_given(options.join, options.address)

    import torch  # it takes seconds, and would stall a running lighthouse

    from lasgd.launcher.local_ranks import RankLauncher

    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    gpus = [visible.split(",")[index] if visible else str(index) for index in range(torch.cuda.device_count())]
    count = options.ranks or len(gpus) or 1
    node_size = count if options.within_node == "sync" else 1
    if lighthouse is None:
        given = {name: value for name in vars(LighthouseOptions()) if (value := getattr(options, name)) is not None}
        words = ["--within-node", "sync"] * (options.within_node == "sync") + ["-m"] * options.module + command
        template = f"lasgd run --join {{}} {shlex.join(words)}"
        lighthouse = stack.enter_context(Lighthouse(LighthouseOptions(**given), template, command[0]))
    argv = (sys.executable, "-P", "-m", "lasgd.processes.rank_process", "-m" if options.module else "--", *command)
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lasgd-")))

    def rank_command(rank: int, local_rank: int) -> RankCommand:
        environment = {"CUDA_VISIBLE_DEVICES": gpus[local_rank % len(gpus)]} if gpus and node_size == 1 else {}
        return RankCommand(argv, environment, folder / str(rank), None)

    ranks = RankLauncher(lighthouse, rank_command, count, stack, options.max_restarts, node_size=node_size)
    ranks.on_lost, ranks.supervisor.forwards_sigterm = _report_failure, True
    print_line(f"starting {format_ranks(list(ranks.local_ranks))} on this machine")
    with ranks.supervisor as supervisor:
        outcome = supervisor.wait_ended()
    return _finish(ranks, outcome)


def _finish(ranks: RankLauncher, outcome: SupervisorResult) -> int:
    """Says how this machine's ranks have ended, stays while the run needs it, and returns the exit code."""
    result = ranks.wait_judged(outcome)
    was_just_printed = outcome.cause is not None and ranks.script_failure in (None, ranks.last_reported)
    if result.failure and not was_just_printed:
        print_error(f"lasgd: {result.failure}")
    elif result.state == "lost":
        print_line("the other machines have finished the training before this one could return")
    elif result.state == "left" and result.leader is None:
        print_line("this machine has left the run")

    begin_s = time.monotonic()
    run_failure = ranks.wait_run_ended(result)
    if result.failure and time.monotonic() - begin_s > ANNOUNCE_AFTER_S:  # the last line explains the exit code
        print_error(f"lasgd: {result.failure}")
    elif run_failure and not result.failure:
        print_error(f"lasgd: {run_failure}")
    if run_failure and result.exit_code == 0:
        return 1
    return result.exit_code


def _report_failure(status: RankExit, message: str) -> None:
    traceback = "" if status.error is None or status.is_lasgd_error else status.error.traceback
    is_in_script = re.search('File "[^<]', traceback)  # rather than in Python's search for a missing module
    print_error(f"{traceback if is_in_script else ''}lasgd: {message}")
