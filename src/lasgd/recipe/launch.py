"""Starts the local ranks of `lasgd train`, supervises them, and reports how the run ended."""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from rich.console import Console

import lasgd.library.common.errors
from lasgd.emulation import network_namespaces
from lasgd.emulation.network_namespaces import ShapedNetwork
from lasgd.launcher.invitation import Invitation
from lasgd.launcher.lighthouse import Lighthouse, LighthouseOptions
from lasgd.launcher.local_ranks import RankLauncher, torchrun_environment
from lasgd.launcher.machine_registry import MachineRegistry
from lasgd.launcher.processes.safe_output import print_line
from lasgd.launcher.processes.supervisor import RankCommand, RankExit, SupervisorResult
from lasgd.launcher.rank_outcomes import MachineResult, describe_script_failure
from lasgd.library.common.errors import ConfigurationError, LasgdError, escape_controls
from lasgd.library.common.rank_state_file import INTERRUPTED
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.network.store_server import StoreServer
from lasgd.library.communication.rendezvous.membership_service import MembershipService
from lasgd.library.run_folder.records import (
    DEPARTED_MESSAGE,
    LinkEmulation,
    file_version,
    has_checkpoint,
    read_json,
    write_json_atomically,
    write_unfinished,
)
from lasgd.library.system.host import loopback_interface
from lasgd.library.system.signals import SIGKILL
from lasgd.recipe.display.live import ProgressDisplay, RunWatcher, print_summary
from lasgd.recipe.settings import TrainSettings, resume_options

TRAIN = ("-P", "-m", "lasgd.launcher.processes.rank_process", "lasgd.recipe.rank")
"""The Python arguments that start a rank. -P keeps files in the working directory from shadowing
packages."""

MASTER_PORT = 29500  # the default of torch.distributed, which is free in a new network namespace


def launch(
    settings: TrainSettings,
    out: Path,
    resume: Path | None,
    *,
    trackers: Sequence[str] = (),
    join: Invitation | LighthouseOptions | None = None,
    command: Sequence[str] = TRAIN,
) -> int:
    """Runs one process per local rank until all have exited.

    Returns the exit code: 0, or 130 after Ctrl-C.

    `join` is the invitation to a multi-host run, or the options for hosting one. Writes
    settings.json and logs/ to the run folder `out`, and run.json if no rank could. Raises a
    LasgdError for the first rank that failed.
    """
    (out / "logs").mkdir(parents=True, exist_ok=True)
    write_json_atomically(out / "settings.json", settings.model_dump(mode="json"))
    # A resumed run may have a run.json already, which must not be mistaken for this attempt's.
    previous_version = file_version(out / "run.json")
    notes: list[str] = []

    with contextlib.ExitStack() as stack:
        network, emulation = _open_network(settings, join is not None, stack)
        argv = _rank_argv(command, out, resume, emulation, trackers)
        lighthouse, environment = _open_rendezvous(settings, join, network, stack)
        rank_command = functools.partial(_rank_command, settings, out, argv, environment, network)
        ranks = RankLauncher(
            lighthouse,
            rank_command,
            settings.world_size,
            stack,
            settings.max_restarts,
            settings.elastic_node_size,
            on_lost=lambda _, message: notes.append(message),
            forwards_sigterm=join is not None,
            survives_lost_rank=settings.elastic,
        )
        outcome = _wait_exited(ranks, settings, out, notes)
        # Say this at once, because the full report waits until the other machines are done.
        if outcome.cause and isinstance(lighthouse, Lighthouse):
            print_line(f"rank {outcome.cause.rank} {outcome.cause.description}")
        result = _machine_result(ranks, outcome)
        run_failure = ""
        if join is not None:
            run_failure = ranks.wait_run_ended(result)

    for status in outcome.ended.values():
        _clean_up_after(status, out)
    error = _complete_record(settings, out, emulation, outcome, result, notes, previous_version)
    if error is not None:
        if outcome.cause is not None:
            error = _add_hints(error, settings, out, outcome.cause.rank, resume)
        raise error
    if run_failure:
        raise LasgdError(run_failure)
    if _shows_progress(settings):
        _print_result(out)
    # This is raised last and is not in run.json, because the other ranks have continued and the
    # record is theirs.
    failure = ranks.script_failure
    if failure is not None:
        raise LasgdError(f"{describe_script_failure(failure)}\nSee {log_path(out, failure.rank)}")
    return INTERRUPTED if _was_interrupted(outcome) else 0


def _shows_progress(settings: TrainSettings) -> bool:
    """Returns whether the launcher draws the progress display, because any rank may be lost."""
    return settings.elastic


def _was_interrupted(outcome: SupervisorResult) -> bool:
    exit_codes = [status.code for status in outcome.ended.values()]
    return outcome.interrupted or INTERRUPTED in exit_codes


def _open_rendezvous(
    settings: TrainSettings,
    join: Invitation | LighthouseOptions | None,
    network: ShapedNetwork | None,
    stack: contextlib.ExitStack,
) -> tuple[Invitation | Lighthouse, dict[str, str]]:
    """Returns where the ranks rendezvous, and the environment variables that all of them get."""
    environment = {}
    if settings.elastic_node_size == 1:  # otherwise each node has a process group of its own
        environment = torchrun_environment(settings.world_size, stack)
    if join is None:
        return _host_store(settings, network, environment, stack), environment
    if isinstance(join, LighthouseOptions):
        lighthouse = Lighthouse(join, "lasgd train --join {}    # with the same settings")
        return stack.enter_context(lighthouse), environment
    return join, environment


def _wait_exited(
    ranks: RankLauncher,
    settings: TrainSettings,
    out: Path,
    notes: list[str],
) -> SupervisorResult:
    """Supervises the ranks until all have exited, while showing progress."""
    with ranks.supervisor as supervisor, contextlib.ExitStack() as displays:
        callbacks = []
        if _shows_progress(settings):
            display = displays.enter_context(ProgressDisplay(str(out)))
            callbacks.append(RunWatcher(out, display, notes).poll)
        return supervisor.wait_ended(callbacks=callbacks)


def _complete_record(
    settings: TrainSettings,
    out: Path,
    emulation: LinkEmulation,
    outcome: SupervisorResult,
    result: MachineResult,
    notes: Sequence[str],
    previous_version: object,
) -> LasgdError | None:
    """Makes run.json say how the run has ended on this machine, and returns its error, if any."""
    interrupted = _was_interrupted(outcome)
    error = _find_error(outcome, result, settings.world_size)
    try:
        if file_version(out / "run.json") not in (None, previous_version):
            _amend_record(out / "run.json", error, notes)
        elif error or interrupted or _shows_progress(settings):
            _write_missing_record(settings, out, emulation, error, interrupted)
    except LasgdError as write_error:
        # It is only printed, so that it does not hide the run's own error.
        print(escape_controls(f"lasgd: {write_error}"), file=sys.stderr)
    return error


def _rank_argv(
    command: Sequence[str],
    out: Path,
    resume: Path | None,
    emulation: LinkEmulation,
    trackers: Sequence[str],
) -> tuple[str, ...]:
    """Returns the command line that all ranks share."""
    argv = [sys.executable, *command, str(out)]
    if resume is not None:
        argv += ["--resume", str(resume)]
    argv += ["--link-emulation", emulation]
    if trackers:
        argv += ["--trackers", *trackers]
    return tuple(argv)


def _find_error(
    outcome: SupervisorResult,
    result: MachineResult,
    world_size: int,
) -> LasgdError | None:
    """Returns the error with which the run has ended on this machine, if any."""
    if outcome.cause is not None:
        return _rank_error(outcome.cause, world_size)
    if result.state in ("left", "lost") and result.failure:
        # The cause is not the failure of a local rank.
        return LasgdError(result.failure)
    return None


def _write_missing_record(
    settings: TrainSettings,
    out: Path,
    emulation: LinkEmulation,
    error: LasgdError | None,
    interrupted: bool,
) -> None:
    """Writes the run.json of a run in which no rank of this machine wrote one."""
    status = "interrupted"
    if error:
        status = "failed"
        message = str(error)
    elif interrupted:
        message = "interrupted before a clean shutdown"
    else:
        message = DEPARTED_MESSAGE
    values = settings.model_dump(mode="json")
    write_unfinished(out, values, settings.world_size, emulation, status, message)


def _print_result(out: Path) -> None:
    run = read_json(out / "run.json")
    if run["error"] == DEPARTED_MESSAGE:
        print_line(DEPARTED_MESSAGE)
    else:
        print_summary(run, out=str(out))


def _machine_result(ranks: RankLauncher, outcome: SupervisorResult) -> MachineResult:
    """Returns this machine's result. It names no leader, because every machine writes results."""
    result = ranks.wait_judged(outcome)
    # If the rank that was writing the results was lost, the next one has taken over.
    if outcome.cause is None and result.leader is not None:
        return MachineResult("finished", 0)
    if result.state == "lost":
        return MachineResult("lost", 1, "the run has ended before this machine could return to it")
    return replace(result, leader=None)


def log_path(out: Path, rank: int) -> Path:
    """Returns the file in the run folder `out` that receives a rank's stdout and stderr."""
    return out / "logs" / f"rank-{rank}.log"


def _host_store(
    settings: TrainSettings,
    network: ShapedNetwork | None,
    environment: dict[str, str],
    stack: contextlib.ExitStack,
) -> Invitation:
    """Hosts the store of a single-host run, and adds its address to the ranks' `environment`.

    Other hosts cannot reach the store.
    """
    secret = Secret.generate()
    service = MembershipService(settings.replicas, is_new=True)
    host = network.host_address if network else "127.0.0.1"
    server = stack.enter_context(StoreServer(host, 0, secret, [service, MachineRegistry(service)]))
    environment["LASGD_LIGHTHOUSE"] = server.address if settings.elastic else ""
    if loopback := loopback_interface():  # the host name may not resolve
        environment["GLOO_SOCKET_IFNAME"] = loopback
    if settings.elastic_node_size == 1:  # otherwise each node has a store of its own
        environment["LASGD_STORE"] = server.address
        if network:
            environment["MASTER_ADDR"] = network.rank_address(0)
            environment["MASTER_PORT"] = str(MASTER_PORT)
    return Invitation(server.address, secret)


def _rank_command(
    settings: TrainSettings,
    out: Path,
    argv: Sequence[str],
    environment: dict[str, str],
    network: ShapedNetwork | None,
    rank: int,
    local_rank: int,
) -> RankCommand:
    """Returns the command of a rank. Its `local_rank` selects its GPU and its emulated link."""
    environment = environment | {"LOCAL_RANK": str(local_rank)}
    if settings.elastic_node_size == 1:
        environment["RANK"] = str(rank)
    if network is not None:
        # The ranks of a node share one link.
        link = local_rank * settings.replicas // settings.world_size
        argv = (*network.command_prefix(link), *argv)
        environment = environment | network.environment(link)
    log = log_path(out, rank)
    error_file = log.with_suffix(".error.json")
    if rank == 0 and not settings.elastic:
        log = None  # this rank draws the progress display, so it keeps the terminal
    return RankCommand(argv, environment, error_file, log)


def _open_network(
    settings: TrainSettings, is_multi_host: bool, stack: contextlib.ExitStack
) -> tuple[ShapedNetwork | None, LinkEmulation]:
    """Returns the network namespaces that the `--condition` needs, and the kind of emulation."""
    condition = settings.condition
    if is_multi_host and condition.link is not None:
        raise ConfigurationError(
            "--join: links to other hosts cannot be emulated. Leave link= out of --condition"
        )
    links = condition.links(settings.replicas)
    if len(links) <= 1:
        return None, "none"
    reason = network_namespaces.namespaces_unavailable_reason(links)
    if reason is None:
        network = stack.enter_context(network_namespaces.ShapedNetwork(len(links), links))
        return network, "namespaces"

    # The fallback delays only the collectives of a static run's averaging.
    message = f"links can be emulated only with network namespaces: {reason}"
    if settings.elastic:
        raise ConfigurationError(f"--elastic: {message}")
    if settings.nodes is not None:
        raise ConfigurationError(f"--nodes: {message}")
    if condition.needs_namespaces:
        raise ConfigurationError(f"--condition {condition}: {message}")
    print(
        f"lasgd: the link is emulated in user space, not with network namespaces: {reason}",
        file=sys.stderr,
    )
    return None, "user space"


def _clean_up_after(status: RankExit, out: Path) -> None:
    """Appends a failed rank's traceback to its log, and restores the terminal's cursor."""
    if status.error is not None:
        with (
            contextlib.suppress(OSError),
            open(log_path(out, status.rank), "a", encoding="utf-8") as log,
        ):
            log.write(status.error.traceback)
    # The progress display of rank 0 hides the cursor, and cannot show it again if it is killed.
    if status.rank == 0 and status.code < 0:
        console = Console()
        if console.is_terminal:
            console.show_cursor()
            console.line()


def _rank_error(status: RankExit, world_size: int) -> LasgdError:
    """Returns the exception to raise for a failed rank process.

    A LasgdError that the rank raised keeps its type.
    """
    rank = f"rank {status.rank} of {world_size}"
    if status.error is not None:
        error_type = getattr(lasgd.library.common.errors, status.error.kind, None)
        message = status.error.text.strip()
        if isinstance(error_type, type) and issubclass(error_type, LasgdError):
            if not message.startswith("rank "):
                message = f"{rank}: {message}"
            return error_type(message)
        summary = status.error.kind
        if message:
            summary += f": {message.splitlines()[0]}"
        return LasgdError(f"{rank} failed with an unexpected error: {summary}")
    description = status.description
    hint = ""
    if status.code >= 0:
        description += " without reporting an error"
    elif status.code == -SIGKILL:
        hint = (
            " The usual cause is running out of memory; reduce --ranks, --workers or --batch-size."
        )
    return LasgdError(f"{rank} {description}; the other ranks were ended.{hint}")


def _add_hints(
    error: LasgdError, settings: TrainSettings, out: Path, rank: int, resume: Path | None
) -> LasgdError:
    """Returns a copy of `error` that names the failed rank's log and the command to resume."""
    lines = [str(error)]
    log = log_path(out, rank)
    if log.exists() and log.stat().st_size:
        lines.append(f"See {log}")
    # Resuming again would fail in the same way if the checkpoint was refused.
    is_checkpoint_unusable = resume is not None and type(error) is ConfigurationError
    if has_checkpoint(out) and not is_checkpoint_unusable:
        lines.append(
            "The newest checkpoint is kept; resume with: lasgd train "
            f"{resume_options(settings, out)}"
        )
    return type(error)("\n".join(lines))


def _amend_record(path: Path, error: LasgdError | None, notes: Sequence[str]) -> None:
    """Adds what only the launcher knows to a rank's run.json: root cause and restarts."""
    if not (error or notes):
        return
    record = read_json(path)
    if error:
        record["status"] = "failed"
        record["error"] = str(error)
    record["notes"] = [*record.get("notes", ()), *notes]
    write_json_atomically(path, record)
