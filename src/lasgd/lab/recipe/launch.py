"""Starts the local ranks of `lasgd train`, supervises them, and reports how the run ended."""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import lasgd
from lasgd.errors import ConfigurationError, LasgdError
from lasgd.lab.emulation import network_namespaces
from lasgd.lab.emulation.network_namespaces import ShapedNetwork
from lasgd.lab.recipe.display import ProgressDisplay, print_summary
from lasgd.lab.recipe.settings import TrainSettings
from lasgd.lab.recipe.stored_settings import write_settings
from lasgd.launcher.elastic.hosting import Lighthouse, serve_local_run
from lasgd.launcher.elastic.local_ranks import ElasticAgent, torchrun_environment
from lasgd.launcher.elastic.rank_outcomes import MachineResult, describe_script_failure
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.network.listener import LighthouseOptions
from lasgd.launcher.processes.supervisor import RankCommand, RankExit, SupervisorResult
from lasgd.records.folder.run_info import (
    DEPARTED_MESSAGE,
    STATE_FILE,
    LinkEmulation,
    RunRecord,
    read_run,
    write_run,
)
from lasgd.records.folder.run_info import environment as machine_environment
from lasgd.system import files
from lasgd.system.host import loopback_interface
from lasgd.system.output import print_line
from lasgd.system.signals import INTERRUPTED, SIGKILL

TRAIN = ("-P", "-m", "lasgd.launcher.processes.rank_main", "lasgd.lab.recipe.rank")
"""The Python arguments that start a rank. -P keeps files in the working directory from shadowing
packages."""

MASTER_PORT = 29500  # the default of torch.distributed, which is free in a new network namespace


def launch(
    settings: TrainSettings,
    out: Path,
    resumes: bool = False,
    *,
    trackers: Sequence[str] = (),
    join: Invitation | LighthouseOptions | None = None,
    command: Sequence[str] = TRAIN,
) -> int:
    """Runs one process per local rank until all have exited, and prints the results.

    Returns the exit code: 0, or 130 after Ctrl-C. `join` is the invitation to a multi-host run, or
    the options for hosting such a run. Writes settings.json and logs/ to the run folder `out`, and
    completes its run.json. Raises a LasgdError for the first rank that failed.
    """
    (out / "logs").mkdir(parents=True, exist_ok=True)
    write_settings(out, settings)
    for name in ("run.json", STATE_FILE):  # they describe an earlier attempt
        files.remove(out / name)

    with contextlib.ExitStack() as stack:
        network, emulation = _open_network(settings, join is not None, stack)
        start = "resume" if resumes else "new"
        argv = [sys.executable, *command, str(out), emulation, start, *trackers]
        lighthouse, environment = _open_rendezvous(settings, join, network, stack)
        display = ProgressDisplay(out)
        ranks = ElasticAgent(
            lighthouse,
            functools.partial(_rank_command, settings, out, argv, environment, network),
            settings.world_size,
            stack,
            settings.max_restarts,
            settings.node_size,
            on_lost=lambda _, message: display.warn(message),
            forwards_sigterm=join is not None,
            survives_lost_rank=settings.elastic,
        )
        with ranks.supervisor as supervisor, display:
            outcome = supervisor.wait_ended(callbacks=[display.poll])
        # Print the cause at once, because the full report waits until the other machines are done.
        if outcome.cause and isinstance(lighthouse, Lighthouse):
            print_line(f"rank {outcome.cause.rank} {outcome.cause.description}")
        result = _machine_result(ranks, outcome)
        run_failure = "" if join is None else ranks.wait_run_ended(result)

    for status in outcome.ended.values():
        _log_traceback(status, out)
    error = None
    if outcome.cause is not None:
        error = _rank_error(outcome.cause, out)
    elif result.state in ("left", "lost") and result.failure:
        error = LasgdError(result.failure)
    complete_record(out, settings, emulation, error)
    if error or run_failure:
        raise error or LasgdError(run_failure)
    print_summary(out)

    # This failure is raised last and is not in run.json, because the other ranks have continued.
    failure = ranks.script_failure
    if failure is not None:
        raise LasgdError(f"{describe_script_failure(failure)}\nSee {log_path(out, failure.rank)}")
    record = read_run(out)
    # A machine that has left the run on purpose has succeeded.
    has_stopped = record.status == "interrupted" and (outcome.interrupted or not record.error)
    exit_codes = [status.code for status in outcome.ended.values()]
    return INTERRUPTED if has_stopped or INTERRUPTED in exit_codes else 0


def complete_record(
    out: Path, settings: TrainSettings, emulation: LinkEmulation, error: Exception | None = None
) -> None:
    """Adds the command's settings and the root cause of a failure to a new or existing run.json."""
    values = settings.model_dump(mode="json")
    if (out / "run.json").exists():
        record = read_run(out)
        # `attach` has recorded the budget in samples, even if it was given in epochs.
        values = (
            record.settings | values | {"samples": record.settings.get("samples"), "epochs": None}
        )
    else:
        record = RunRecord(
            status="interrupted",
            algorithm=settings.algorithm,
            settings={},
            environment=machine_environment(),
            world_size=settings.world_size,
            error=DEPARTED_MESSAGE,
        )
    record.settings = values
    record.condition = str(settings.condition)
    record.link_emulation = emulation
    if error is not None and record.status != "finished":
        record.status = "failed"
        record.error = str(error)
    try:
        write_run(out, record)
    except LasgdError:
        if error is None:  # otherwise the run's own error matters more
            raise


def _open_rendezvous(
    settings: TrainSettings,
    join: Invitation | LighthouseOptions | None,
    network: ShapedNetwork | None,
    stack: contextlib.ExitStack,
) -> tuple[Invitation | Lighthouse, dict[str, str]]:
    """Returns where the ranks rendezvous, and the environment variables that all of them get."""
    environment = {}
    if settings.nodes is None:  # otherwise each node has a process group of its own
        environment = torchrun_environment(settings.world_size, stack)
    if join is None:
        return _host_store(settings, network, environment, stack), environment
    if isinstance(join, LighthouseOptions):
        lighthouse = Lighthouse(join, "lasgd train --join {}    # with the same settings")
        return stack.enter_context(lighthouse), environment
    return join, environment


def _machine_result(ranks: ElasticAgent, outcome: SupervisorResult) -> MachineResult:
    """Returns this machine's result. It names no leader, because every machine writes the model."""
    result = ranks.wait_judged(outcome)
    # If the rank that was writing the results was lost, the next rank has taken over.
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
    host = network.host_address if network else "127.0.0.1"
    invitation = stack.enter_context(serve_local_run(host, settings.replicas))
    environment["LASGD_LIGHTHOUSE"] = invitation.address if settings.elastic else ""
    if loopback := loopback_interface():  # the host name may not resolve
        environment["GLOO_SOCKET_IFNAME"] = loopback
    if settings.nodes is None:  # otherwise each node has a store of its own
        environment["LASGD_STORE"] = invitation.address
        if network:
            environment["MASTER_ADDR"] = network.rank_address(0)
            environment["MASTER_PORT"] = str(MASTER_PORT)
    return invitation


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
    if settings.nodes is None:
        environment["RANK"] = str(rank)
    if network is not None:
        # The ranks of a node share one link.
        link = local_rank // settings.node_size
        argv = (*network.command_prefix(link), *argv)
        environment = environment | network.environment(link)
    log = log_path(out, rank)
    return RankCommand(argv, environment, log.with_suffix(".error.json"), log)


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
        network = stack.enter_context(network_namespaces.ShapedNetwork(links))
        return network, "namespaces"

    # The fallback delays only the collectives of a static run's averaging.
    message = f"links can be emulated only with network namespaces: {reason}"
    if settings.elastic:
        raise ConfigurationError(f"--elastic: {message}")
    if condition.needs_namespaces:
        raise ConfigurationError(f"--condition {condition}: {message}")
    print(
        f"lasgd: the link is emulated in user space, not with network namespaces: {reason}",
        file=sys.stderr,
    )
    return None, "user space"


def _log_traceback(status: RankExit, out: Path) -> None:
    if status.error is not None:
        path = log_path(out, status.rank)
        with contextlib.suppress(OSError), open(path, "a", encoding="utf-8") as log:
            log.write(status.error.traceback)


def _rank_error(status: RankExit, out: Path) -> LasgdError:
    """Returns the exception to raise for a failed rank. A LasgdError keeps its subclass."""
    error_type = LasgdError
    message = f"rank {status.rank} {status.description}"
    if status.error is not None and status.is_lasgd_error:
        error_type = getattr(lasgd, status.error.kind, LasgdError)
        message = status.error.text.strip()
        if not message.startswith("rank "):
            message = f"rank {status.rank}: {message}"
    elif status.code == -SIGKILL:
        message += (
            ". The usual cause is too little memory; reduce --ranks, --workers or --batch-size"
        )
    return error_type(f"{message}\nSee {log_path(out, status.rank)}")
