"""The `lasgd run` command, which runs a training program on this machine as part of a run.

It uses argparse, so that it needs no optional dependency.
"""

from __future__ import annotations

import argparse
import os
import re
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NoReturn

from lasgd.common.errors import ConfigurationError, LasgdError, format_ranks
from lasgd.common.interrupts import signal_handler
from lasgd.common.protocol import MAX_SECONDS
from lasgd.common.rank_state_file import QUIET
from lasgd.communication.network.interfaces import LOOPBACK
from lasgd.communication.network.secret import Secret, private_folder
from lasgd.communication.network.store_server import StoreServer
from lasgd.ddp.notices import report
from lasgd.launcher.ddp import agent, ssh_hosts
from lasgd.launcher.ddp.rendezvous import Rendezvous, RunSettings
from lasgd.launcher.elastic.hosting import ANNOUNCE_AFTER_S, Lighthouse
from lasgd.launcher.elastic.local_ranks import RankLauncher
from lasgd.launcher.network.invitation import INVITATION, PROMPT, Invitation
from lasgd.launcher.network.listener import LighthouseOptions, Listener
from lasgd.launcher.processes.gpus import visible_gpus
from lasgd.launcher.processes.program_command import ProgramCommand
from lasgd.launcher.processes.safe_output import fail_safe_output, print_error, print_line
from lasgd.launcher.processes.supervisor import RankCommand, RankExit, SupervisorResult
from lasgd.system.signals import STOP_SIGNALS
from lasgd.system.terminal import portable_path, quote_command

HELP = (
    "Run a DistributedDataParallel program on several machines, like torchrun.\n\nIt starts one "
    "process per GPU, with lasgd's DDP class in the place of PyTorch's. The first machine prints "
    "an invitation with which the others --join through one encrypted port, or --hosts starts all "
    "of them through SSH. A script that calls lasgd.attach needs --elastic."
)
MIN_TIMEOUT_S = 5.0

_DDP_OPTIONS = ("hosts", "keep_backend", "allow_differences", "renew_invitation")
_INVITATION_OPTIONS = ("join", "renew_invitation", *vars(LighthouseOptions()))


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
    _add_ddp_options(parser)
    _add_elastic_options(parser)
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
        "--nproc_per_node",
        type=int,
        metavar="N",
        help="Processes to start. Default: one per GPU, or 1.",
    )
    add(
        "--max-restarts",
        type=int,
        metavar="N",
        help="Times to restart all ranks after a failure, as the first machine decides. Default: "
        "0. With --elastic, the lost ranks to replace on this machine. Default: 10.",
    )


def _add_ddp_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("options for DDP programs").add_argument
    add(
        "--hosts",
        metavar="HOST,HOST",
        help="Start the command on these hosts through SSH, in the same folder and environment.",
    )
    add(
        "--keep-backend",
        action="store_true",
        help="Keep NCCL or Gloo between machines too. It needs a trusted network with open ports.",
    )
    add(
        "--allow-differences",
        action="store_true",
        help="Start although the machines have different scripts or arguments.",
    )
    add(
        "--timeout",
        type=float,
        default=os.environ.get("LASGD_DDP_TIMEOUT_S") or "60",
        metavar="SECONDS",
        help="Time after which a silent machine is lost, as the first one decides. Default: 60.",
    )
    add(
        "--wait",
        type=float,
        default=900.0,
        metavar="SECONDS",
        help="Time to wait for the other machines at the start. Default: 900.",
    )
    add(
        "--renew-invitation",
        action="store_true",
        help="Make a new invitation on the first machine. Until then, the old one stays valid.",
    )


def _add_elastic_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("options for scripts that call lasgd.attach").add_argument
    add(
        "--elastic",
        action="store_true",
        help="The script calls lasgd.attach. Machines may join and leave at any time.",
    )
    add(
        "--within-node",
        choices=("async", "sync"),
        help="`sync` gives the processes one group, for DDP or FSDP2. Implies --elastic.",
    )
    add("--verbose", action="store_true", help="Also print how the machines are averaged.")


def _add_first_machine_options(parser: argparse.ArgumentParser) -> None:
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
    options.elastic |= options.within_node is not None
    _check_options(options)
    if options.elastic:
        return _run_elastic(options, command, stack)
    stack.enter_context(signal_handler(agent.exit_on_signal, STOP_SIGNALS))
    return _run_ddp(options, command, stack)


def _run_ddp(options: argparse.Namespace, command: ProgramCommand, stack: ExitStack) -> int:
    """Runs a DDP program on the --hosts, or on this machine as one of several."""
    job = agent.Job(
        command, options.ranks, options.wait, options.keep_backend, options.allow_differences
    )
    agent.check_command(command)
    hosts = ssh_hosts.parse_hosts(options.hosts)
    invitation = None if hosts else Invitation.given(options.join, options.address)
    if invitation is not None:
        outcome = agent.Agent(job, invitation, position=1).wait_ended()
    else:
        machines = len(hosts) or options.machines or 1
        rendezvous = Rendezvous(RunSettings(machines, options.max_restarts or 0, options.timeout))
        invitation = _serve(options, command, rendezvous, stack)
        if hosts:
            outcome = ssh_hosts.wait_ended(hosts, job, invitation, rendezvous)
        else:
            outcome = agent.Agent(job, invitation, position=0).wait_ended()
            stack.callback(rendezvous.wait_informed)
    if outcome.message:
        report(outcome.message)
    return outcome.exit_code


def _serve(
    options: argparse.Namespace, command: ProgramCommand, rendezvous: Rendezvous, stack: ExitStack
) -> Invitation:
    """Serves `rendezvous`, and returns its invitation for this machine."""
    hosting = _lighthouse_options(options)
    if hosting.machines == 1 and not options.renew_invitation:  # nobody needs to be invited
        secret = Secret.generate()
        server = stack.enter_context(StoreServer(LOOPBACK, 0, secret, [rendezvous]))
        return Invitation(server.address, secret)
    file = hosting.invitation_file or private_folder() / f"invitation-{hosting.port}"
    listener = Listener(hosting, file, _join_command(options, command), options.renew_invitation)
    stack.enter_context(listener.serve([rendezvous]))
    return listener.local


def _run_elastic(options: argparse.Namespace, command: ProgramCommand, stack: ExitStack) -> int:
    """Runs a program that calls `attach` as ranks of an elastic run."""
    lighthouse = Invitation.wait_given(options.join, options.address)
    # This may import PyTorch, which would stall a running lighthouse, so it happens first.
    gpus = visible_gpus()
    count = options.ranks or max(1, len(gpus))
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lasgd-")))
    if lighthouse is None:
        template = _join_command(options, command)
        lighthouse = Lighthouse(_lighthouse_options(options), template, command.words[0])
        stack.enter_context(lighthouse)

    def rank_command(rank: int, local_rank: int) -> RankCommand:
        environment = {QUIET: "" if options.verbose else "1"}
        # The processes of a node see all GPUs, and choose theirs by LOCAL_RANK.
        if gpus and options.within_node != "sync":
            environment |= gpus[local_rank % len(gpus)]
        return RankCommand(command.argv(is_elastic=True), environment, folder / str(rank), None)

    ranks = RankLauncher(
        lighthouse,
        rank_command,
        count,
        stack,
        options.max_restarts,
        node_size=count if options.within_node == "sync" else 1,
        on_lost=_report_failure,
        forwards_sigterm=True,
    )
    print_line(f"starting {format_ranks(list(ranks.local_ranks))} on this machine")
    with ranks.supervisor as supervisor:
        outcome = supervisor.wait_ended()
    return _finish(ranks, outcome)


def _check_options(options: argparse.Namespace) -> None:
    if (options.ranks is not None and options.ranks < 1) or (options.max_restarts or 0) < 0:
        raise ConfigurationError("--ranks should be at least 1, and --max-restarts at least 0")
    if not 0 <= options.wait <= MAX_SECONDS:
        raise ConfigurationError(f"--wait should be a number of seconds, got {options.wait:g}")
    if not MIN_TIMEOUT_S <= options.timeout <= MAX_SECONDS:
        raise ConfigurationError(
            f"--timeout should be a number of seconds from {MIN_TIMEOUT_S:g} on"
        )
    for option, excluded in (("elastic", _DDP_OPTIONS), ("hosts", _INVITATION_OPTIONS)):
        for name in excluded:
            if getattr(options, option) and getattr(options, name):
                other = name.replace("_", "-")
                raise ConfigurationError(f"--{option} cannot be combined with --{other}")


def _lighthouse_options(options: argparse.Namespace) -> LighthouseOptions:
    values = {name: getattr(options, name) for name in vars(LighthouseOptions())}
    return LighthouseOptions(**{name: value for name, value in values.items() if value is not None})


def _join_command(options: argparse.Namespace, command: ProgramCommand) -> str:
    """Returns the command for the other machines, with {} in the place of the invitation."""
    prefix = []
    if options.elastic:
        prefix.append("--elastic")
    if options.within_node == "sync":
        prefix += ["--within-node", "sync"]
    if options.keep_backend:
        prefix.append("--keep-backend")
    if options.module:
        prefix.append("-m")
    if options.command[0] == "--":
        prefix.append("--")
    arguments = quote_command([*prefix, *map(portable_path, command.words)])
    return f"lasgd run --join {{}} {arguments}"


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
