"""The `lasgd run` command, which runs a training program on this machine as part of a run."""

from __future__ import annotations

import re
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Annotated

from lasgd.commands.options import FLATTEN
from lasgd.commands.run_advice import format_join_command, report_continuation
from lasgd.commands.run_options import (
    RunOptions,
    check_options,
    read_settings,
    read_shutdown_timeout_s,
)
from lasgd.errors import ConfigurationError, LasgdError, PeerError, format_ranks
from lasgd.launcher.ddp import placeholders, ssh_hosts
from lasgd.launcher.ddp.attempts import AttemptRegistry
from lasgd.launcher.ddp.job import (
    Job,
    JobRunner,
    check_command,
    exit_on_signal,
    wait_serving,
)
from lasgd.launcher.ddp.offers import RunSettings
from lasgd.launcher.elastic import attach_check
from lasgd.launcher.elastic.hosting import ANNOUNCE_AFTER_S, Lighthouse
from lasgd.launcher.elastic.local_ranks import ElasticAgent
from lasgd.launcher.network.invitation import INVITATION, PROMPT, Invitation
from lasgd.launcher.network.listener import Listener
from lasgd.launcher.processes.gpus import visible_gpus
from lasgd.launcher.processes.program_command import ProgramCommand
from lasgd.launcher.processes.supervisor import RankCommand, RankExit, SupervisorResult
from lasgd.launcher.sync.shared_folder import check_folder
from lasgd.network.messaging.interfaces import LOOPBACK
from lasgd.network.messaging.secret import Secret, private_folder
from lasgd.network.messaging.store_server import StoreServer
from lasgd.system.interrupts import signal_handler
from lasgd.system.output import QUIET, fail_safe_output, print_error, print_line, report
from lasgd.system.signals import STOP_SIGNALS

HELP = (
    "Run a DistributedDataParallel program on several machines, like torchrun.\n\nIt starts one "
    "process per GPU, with lasgd's DDP class in the place of PyTorch's. The first machine prints "
    "an invitation with which the others --join through one encrypted port, or --hosts starts all "
    "of them through SSH. A script that calls lasgd.attach needs --elastic."
)
USAGE = "Usage: lasgd run [OPTIONS] [--] COMMAND [ARGUMENTS]"
_FLAGS = ("-h", "-m", "--module", "--keep-backend", "--allow-differences", "--renew-invitation")
_FLAGS += ("--elastic", "--any-world-size", "--verbose", "--help")
"""The options that take no value."""


def delimit_command(tokens: Sequence[str]) -> list[str]:
    """Returns the arguments of `lasgd run` with "--" before the program.

    Otherwise the parser would take a program's options, such as its own --timeout, for lasgd's.
    """
    words = list(tokens)
    end = 0
    while end < len(words) and words[end].startswith("-") and words[end] != "--":
        lacks_value = end + 1 == len(words) or re.match("-.", words[end + 1])
        if words[end] == "--join" and lacks_value:
            words[end] += f"={PROMPT}"
        end += 1 if words[end] in _FLAGS or "=" in words[end] else 2
    return [*words[:end], "--", *words[end:]]


def run(*command: str, options: Annotated[RunOptions | None, FLATTEN] = None) -> int:
    """Runs `lasgd run` and returns its exit code.

    Args:
        command: A Python script or any command, with its arguments.
    """
    options = options or RunOptions()
    if options.within_node is not None:
        options = replace(options, elastic=True)
    try:
        with fail_safe_output(), ExitStack() as stack:
            return _run(options, command, stack)
    except (LasgdError, OSError) as error:
        print_error(f"lasgd: {error}")
        return 2 if isinstance(error, ConfigurationError) else 1


def _run(options: RunOptions, arguments: Sequence[str], stack: ExitStack) -> int:
    words = list(arguments)
    if words[:1] == ["--"]:
        del words[0]
    if any(map(INVITATION.search, words)):
        raise ConfigurationError(
            "the invitation belongs before the script: lasgd run --join INVITATION SCRIPT"
        )
    command = ProgramCommand(words, options.module)
    check_options(options)
    join_command = format_join_command(options, arguments)
    if options.elastic:
        return _run_elastic(options, command, join_command, stack)
    stack.enter_context(signal_handler(exit_on_signal, STOP_SIGNALS))
    return _run_ddp(options, command, join_command, stack)


def _run_ddp(
    options: RunOptions, command: ProgramCommand, join_command: str, stack: ExitStack
) -> int:
    """Runs a DDP program on the --hosts, or on this machine as one of several."""
    shutdown_s = read_shutdown_timeout_s(options)
    job = Job(command, options.ranks, options.wait, options.keep_backend, options.sync, shutdown_s)
    check_command(command)
    if options.sync is not None:
        check_folder(options.sync)
    totals = placeholders.find_totals(command.words)
    hosts = ssh_hosts.parse_hosts(options.hosts)
    invitation = None if hosts else Invitation.given(options.join, options.hosting.address)
    registry = None
    if invitation is None:
        registry = AttemptRegistry(read_settings(options, hosts, totals))
        invitation = _serve(options, join_command, registry, stack)

    runner = None
    has_succeeded = has_given_up = False
    try:
        if registry and hosts:
            outcome = ssh_hosts.wait_ended(hosts, job, invitation, registry)
        else:
            runner = JobRunner(job, invitation, registry.tickets[0] if registry else "")
            outcome = runner.wait_ended()
        if registry and runner:
            stack.callback(registry.wait_informed)
            wait_serving(registry, outcome, options.wait)
        has_succeeded = outcome.exit_code == 0
    except PeerError:
        has_given_up = True
        raise
    finally:
        # Errors and signals end a job too. The last line is left for the cause.
        settings = runner.settings if runner else None
        if registry and (registry.has_started or has_given_up):
            settings = registry.settings
        elif has_given_up and settings is None:
            settings = RunSettings(1, 0, None)  # the folder may have an earlier command's progress
        if settings and not has_succeeded:
            report_continuation(options, command.words, settings, has_joined=registry is None)
    if outcome.message:
        report(outcome.message)
    return outcome.exit_code


def _serve(
    options: RunOptions, join_command: str, registry: AttemptRegistry, stack: ExitStack
) -> Invitation:
    """Serves `registry`, and returns its invitation for this machine."""
    hosting = options.hosting.for_lighthouse()
    if not (registry.settings.admits_machines or options.renew_invitation):
        secret = Secret.generate()
        server = stack.enter_context(StoreServer(LOOPBACK, 0, secret, [registry]))
        return Invitation(server.address, secret)
    file = hosting.invitation_file or private_folder() / f"invitation-{hosting.port}"
    listener = Listener(hosting, file, join_command, options.renew_invitation)
    stack.enter_context(listener.serve([registry]))
    return listener.local


def _run_elastic(
    options: RunOptions, command: ProgramCommand, join_command: str, stack: ExitStack
) -> int:
    """Runs a program that calls `attach` as ranks of an elastic run."""
    lighthouse = Invitation.given(options.join, options.hosting.address)
    # This may import PyTorch, which would stall a running lighthouse, so it happens first. A
    # machine that joins thus takes as long to connect as the first one takes to listen.
    gpus = visible_gpus()
    count = options.ranks or max(1, len(gpus))
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lasgd-")))
    if lighthouse is None:
        lighthouse = Lighthouse(options.hosting.for_lighthouse(), join_command, command.words[0])
        stack.enter_context(lighthouse)
    else:
        lighthouse.wait_checked()

    def rank_command(rank: int, local_rank: int) -> RankCommand:
        environment = {QUIET: "" if options.verbose else "1"} | attach_check.check_variables()
        # The processes of a node see all GPUs, and choose theirs by LOCAL_RANK.
        if gpus and options.within_node != "sync":
            environment |= gpus[local_rank % len(gpus)]
        return RankCommand(command.argv(is_elastic=True), environment, folder / str(rank), None)

    ranks = ElasticAgent(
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


def _finish(ranks: ElasticAgent, outcome: SupervisorResult) -> int:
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
