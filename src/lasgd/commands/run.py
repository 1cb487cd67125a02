"""The `lasgd run` command, which runs a training program on this machine as part of a run."""

from __future__ import annotations

import re
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, Literal

from cyclopts import Group, Parameter

from lasgd.commands.options import FLATTEN
from lasgd.errors import ConfigurationError, LasgdError, format_ranks
from lasgd.launcher.control.machine_registry import MAX_MACHINES
from lasgd.launcher.ddp import placeholders, ssh_hosts
from lasgd.launcher.ddp.attempts import AttemptRegistry
from lasgd.launcher.ddp.job import Job, JobRunner, check_command, count_ranks, exit_on_signal
from lasgd.launcher.ddp.offers import RunSettings
from lasgd.launcher.elastic import attach_check
from lasgd.launcher.elastic.hosting import ANNOUNCE_AFTER_S, Lighthouse
from lasgd.launcher.elastic.local_ranks import ElasticAgent
from lasgd.launcher.network.invitation import INVITATION, PROMPT, Invitation
from lasgd.launcher.network.listener import LighthouseOptions, Listener, ListenerOptions
from lasgd.launcher.processes.gpus import visible_gpus
from lasgd.launcher.processes.program_command import ProgramCommand
from lasgd.launcher.processes.supervisor import RankCommand, RankExit, SupervisorResult
from lasgd.launcher.sync.shared_folder import check_folder
from lasgd.network.messaging.interfaces import LOOPBACK
from lasgd.network.messaging.protocol import MAX_SECONDS
from lasgd.network.messaging.secret import Secret, private_folder
from lasgd.network.messaging.store_server import StoreServer
from lasgd.system.interrupts import signal_handler
from lasgd.system.output import QUIET, fail_safe_output, print_error, print_line, report
from lasgd.system.signals import STOP_SIGNALS
from lasgd.system.terminal import portable_path, quote_command

HELP = (
    "Run a DistributedDataParallel program on several machines, like torchrun.\n\nIt starts one "
    "process per GPU, with lasgd's DDP class in the place of PyTorch's. The first machine prints "
    "an invitation with which the others --join through one encrypted port, or --hosts starts all "
    "of them through SSH. A script that calls lasgd.attach needs --elastic."
)
USAGE = "Usage: lasgd run [OPTIONS] [--] COMMAND [ARGUMENTS]"
MIN_TIMEOUT_S = 5.0
RESTARTS_WITH_RANGE = 10

_MACHINES = re.compile(r"\s*([0-9]{1,9})\s*(?::\s*([0-9]{1,9})\s*)?")

_DDP_OPTIONS = ("hosts", "keep_backend", "allow_differences", "wait", "timeout", "renew_invitation")
_DDP_OPTIONS += ("sync", "any_world_size")
_INVITATION_OPTIONS = ("join", "renew_invitation", *vars(LighthouseOptions()))
_FLAGS = ("-h", "-m", "--module", "--keep-backend", "--allow-differences", "--renew-invitation")
_FLAGS += ("--elastic", "--any-world-size", "--verbose", "--help")
"""The options that take no value."""

_DDP = Parameter(group=Group("Options for DDP programs", sort_key=1))
_ELASTIC = Parameter(group=Group("Options for scripts that call lasgd.attach", sort_key=2))
_FIRST_MACHINE = Parameter(name="*", group=Group("Options of the first machine", sort_key=3))


@dataclass(frozen=True, kw_only=True)
class FirstMachineOptions(ListenerOptions):
    """The command-line options that only the first machine needs."""

    machines: str = "1"
    """Number of machines to wait for. With MIN:MAX, a DDP program restarts with as many as are
    there, and admits further ones after a checkpoint. Its command then needs a placeholder that
    keeps the total batch size, as in `--gradient_accumulation_steps {16/ranks}`."""

    def read_range(self) -> tuple[int, int]:
        """Returns the least and the largest number of machines. Raises ConfigurationError."""
        if match := _MACHINES.fullmatch(self.machines):
            minimum, maximum = int(match[1]), int(match[2] or match[1])
            if 1 <= minimum <= maximum <= MAX_MACHINES:
                return minimum, maximum
        raise ConfigurationError(
            f"--machines should be at least 1 and at most {MAX_MACHINES}, as in 2 or in the range "
            f"1:4, got {self.machines!r}"
        )

    def for_lighthouse(self) -> LighthouseOptions:
        """Returns the same options with the least number of machines."""
        values: dict[str, Any] = vars(self) | {"machines": self.read_range()[0]}
        return LighthouseOptions(**values)


@dataclass(frozen=True, kw_only=True)
class RunOptions:
    """The command-line options of `lasgd run`."""

    module: Annotated[bool, Parameter(alias="-m")] = False
    """Run COMMAND as a module, like `python -m`."""
    join: Annotated[str | None, Parameter(allow_leading_hyphen=True)] = None
    """Invitation, or a file that holds it. `--join -- COMMAND` prompts for the invitation. Default:
    $LASGD_INVITATION."""
    ranks: Annotated[int | None, Parameter(alias=("--nproc-per-node", "--nproc_per_node"))] = None
    """Number of processes to start. Default: one per GPU, or 1."""
    max_restarts: int | None = None
    """Maximum number of restarts of all ranks (default: 0, or 10 with --machines MIN:MAX), or of
    single lost ranks with --elastic (default: 10)."""
    sync: Annotated[str | None, _DDP, Parameter(metavar="FOLDER")] = None
    """Folder of the program's checkpoints. They are copied between the machines, so that each has
    the newest complete one at every start. Give it on all machines."""
    hosts: Annotated[str | None, _DDP] = None
    """Comma-separated hosts on which SSH starts the command, in the same folder and environment."""
    keep_backend: Annotated[bool, _DDP] = False
    """Keep NCCL or Gloo between machines too. That needs a trusted network with open ports."""
    allow_differences: Annotated[bool, _DDP] = False
    """Start even if the machines have different scripts or arguments. Set it on the first one."""
    any_world_size: Annotated[bool, _DDP] = False
    """The program itself copes with a changing number of ranks, and needs no placeholder. Set it on
    the first machine."""
    timeout: Annotated[float | None, _DDP, Parameter(env_var="LASGD_DDP_TIMEOUT_S")] = None
    """Seconds after which an unresponsive machine counts as lost. Set it on the first machine.
    Default: 60 while a restart is possible, else the timeout of the program's process group."""
    wait: Annotated[float, _DDP] = 900.0
    """Seconds to wait for the other machines at the start, and for a replacement at a restart."""
    renew_invitation: Annotated[bool, _DDP] = False
    """Make a new invitation on the first machine. Otherwise the old one stays valid until it has
    not been used for a week."""
    elastic: Annotated[bool, _ELASTIC] = False
    """The script calls lasgd.attach. Machines may join and leave at any time."""
    within_node: Annotated[Literal["async", "sync"] | None, _ELASTIC] = None
    """`sync` gives this machine's processes one group, for DDP. Implies --elastic."""
    verbose: Annotated[bool, _ELASTIC] = False
    """Also print how the machines are averaged."""
    hosting: Annotated[FirstMachineOptions, _FIRST_MACHINE] = field(
        default_factory=FirstMachineOptions
    )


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
    _check_options(options)
    join_command = _join_command(options, arguments)
    if options.elastic:
        return _run_elastic(options, command, join_command, stack)
    stack.enter_context(signal_handler(exit_on_signal, STOP_SIGNALS))
    return _run_ddp(options, command, join_command, stack)


def _run_ddp(
    options: RunOptions, command: ProgramCommand, join_command: str, stack: ExitStack
) -> int:
    """Runs a DDP program on the --hosts, or on this machine as one of several."""
    job = Job(command, options.ranks, options.wait, options.keep_backend, options.sync)
    check_command(command)
    if options.sync is not None:
        check_folder(options.sync)
    totals = placeholders.find_totals(command.words)
    hosts = ssh_hosts.parse_hosts(options.hosts)
    invitation = None if hosts else Invitation.given(options.join, options.hosting.address)
    if invitation is not None:
        outcome = JobRunner(job, invitation).wait_ended()
    else:
        registry = AttemptRegistry(_read_settings(options, hosts, totals))
        invitation = _serve(options, join_command, registry, stack)
        if hosts:
            outcome = ssh_hosts.wait_ended(hosts, job, invitation, registry)
        else:
            outcome = JobRunner(job, invitation, registry.tickets[0]).wait_ended()
            stack.callback(registry.wait_informed)
    if outcome.message:
        report(outcome.message)
    return outcome.exit_code


def _read_settings(
    options: RunOptions, hosts: Sequence[str], totals: tuple[int, ...]
) -> RunSettings:
    """Returns what the first machine decides for all. Raises ConfigurationError."""
    minimum, maximum = (len(hosts), len(hosts)) if hosts else options.hosting.read_range()
    if totals and hosts:
        # The GPUs of the hosts are not known yet.
        placeholders.check_range(totals, minimum, maximum, options.ranks or 1, options.ranks)
    elif totals:
        placeholders.check_range(totals, minimum, maximum, count_ranks(options.ranks), None)
    elif maximum > minimum and not options.any_world_size:
        raise ConfigurationError(
            f"--machines {minimum}:{maximum} would change the total batch size, so put a "
            f"placeholder into the command, as in {placeholders.EXAMPLE}, or add --any-world-size "
            "if the program itself copes with a changing number of ranks"
        )
    max_restarts = options.max_restarts
    if max_restarts is None:
        max_restarts = RESTARTS_WITH_RANGE if maximum > minimum else 0
    return RunSettings(
        minimum,
        max_restarts,
        options.timeout,
        options.allow_differences,
        extra_machines=maximum - minimum,
        admits_machines=maximum > 1 and not hosts,
        totals=totals,
        allows_any_world_size=options.any_world_size,
    )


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


def _check_options(options: RunOptions) -> None:
    if (options.ranks is not None and options.ranks < 1) or (options.max_restarts or 0) < 0:
        raise ConfigurationError("--ranks should be at least 1, and --max-restarts at least 0")
    if not 0 <= options.wait <= MAX_SECONDS:
        raise ConfigurationError(f"--wait should be a number of seconds, got {options.wait:g}")
    if options.timeout is not None and not MIN_TIMEOUT_S <= options.timeout <= MAX_SECONDS:
        raise ConfigurationError(
            f"--timeout should be a number of seconds from {MIN_TIMEOUT_S:g} on"
        )
    minimum, maximum = options.hosting.read_range()
    if options.elastic and maximum > minimum:
        raise ConfigurationError(
            "--elastic admits machines at any time, so --machines needs only the number to wait for"
        )
    values = vars(options) | vars(options.hosting)
    defaults = vars(RunOptions()) | vars(FirstMachineOptions())
    for option, excluded in (("elastic", _DDP_OPTIONS), ("hosts", _INVITATION_OPTIONS)):
        for name in excluded:
            if values[option] and values[name] != defaults[name]:
                other = name.replace("_", "-")
                if name == "timeout":
                    other += " or LASGD_DDP_TIMEOUT_S"
                raise ConfigurationError(f"--{option} cannot be combined with --{other}")


def _join_command(options: RunOptions, arguments: Sequence[str]) -> str:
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
