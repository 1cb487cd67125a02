"""Starts the local ranks of one run, supervises them, and reports how the run ended.

This process usually also hosts the store through which the ranks find each other. Only they know its secret, which is
made for this run, and other machines cannot reach it. The system chooses its port.
"""

from __future__ import annotations

import contextlib
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console

import lasgd.errors
from lasgd.errors import ConfigurationError, LasgdError
from lasgd.lab.emulation import network_namespaces as links
from lasgd.lab.emulation.fault_injection import FaultInjector, clear_fault_logs, missed_faults_error, read_fault_records
from lasgd.processes.output import escape_controls, print_line
from lasgd.processes.rank_process import INTERRUPTED
from lasgd.processes.supervisor import RankExit, Supervisor
from lasgd.recipe.display.live import ProgressDisplay, print_summary
from lasgd.recipe.display.run_watcher import RunWatcher
from lasgd.recipe.launcher.local_ranks import RankCommandBuilder, log_of
from lasgd.recipe.launcher.rendezvous_endpoint import open_rendezvous_endpoint
from lasgd.recipe.launcher.restarts import RankRestarter
from lasgd.recipe.settings import Settings, resume_options
from lasgd.recording.shared_folder import LEFT, SharedFolder
from lasgd.run_folder.records import (
    FaultRecord,
    LinkEmulation,
    has_checkpoint,
    read_json,
    write_json_atomically,
    write_unfinished,
)

TRAIN = ("-P", "-m", "lasgd.processes.rank_process", "lasgd.recipe.rank")
"""What Python gets in each rank, before the run folder and options. With -P it imports no numpy.py that lies around."""


def launch(
    settings: Settings,
    out: Path,
    resume: Path | None,
    *,
    trackers: Sequence[str] = (),
    join: str | None = None,
    command: Sequence[str] = TRAIN,
    grace_s: float = 5.0,
) -> int:
    """Trains on local ranks until all have ended; returns 0, or 130 after Ctrl-C.

    `join`: the address of the lighthouse where an elastic run meets. Without one, this process is the lighthouse.

    Writes settings.json, logs/ and, if rank 0 could not, run.json into the folder `out`. Raises the error of the rank
    that failed first, or a LasgdError that says which rank was lost and how. Leaves no process running in any case.
    """
    world_size = settings.world_size
    (out / "logs").mkdir(parents=True, exist_ok=True)
    write_json_atomically(out / "settings.json", settings.model_dump(mode="json"))
    clear_fault_logs(out)
    SharedFolder.forget(out)
    earlier_run = _stamp(out / "run.json")

    with contextlib.ExitStack() as stack:
        network, emulation = _open_network(settings, join, stack)
        point = open_rendezvous_endpoint(settings, network, join, stack)
        resuming = () if resume is None else ("--resume", str(resume))
        tracking = ("--trackers", *trackers) if trackers else ()
        argv = (sys.executable, *command, str(out), *resuming, "--link-emulation", emulation, *tracking)
        shows = None if settings.elastic else 0
        per_link = world_size // settings.replicas
        local = RankCommandBuilder(out, argv, world_size, network, point.environment, shows, ranks_per_link=per_link)
        places = {rank: place for place, rank in enumerate(point.numbers(world_size))}
        commands = {rank: local.command(rank, place) for rank, place in places.items()}
        with Supervisor(commands, grace_s=grace_s) as ranks:
            replacements = None
            if point.lighthouse is not None:
                replacements = RankRestarter(ranks, point.lighthouse, local.command, places, settings.restarts)
                ranks.tolerate_failure, ranks.forwards_sigterm = replacements.tolerate_failure, join is not None
                display = stack.enter_context(ProgressDisplay(str(out)))
                ranks.poll_callbacks.append(RunWatcher(out, display, replacements.notes).look)
            if settings.faults:
                start_rank = None if replacements is None else replacements.start
                ranks.poll_callbacks.append(FaultInjector(settings.faults, out, ranks, network, start_rank).look)
            outcome = ranks.wait_ended()

    for end in outcome.ended.values():
        _keep_traceback(out, end)
        if end.rank == 0 and end.code < 0:
            _tidy_terminal()
    faults = read_fault_records(settings.faults, out)
    reason = None if outcome.cause is None else _reason(outcome.cause, world_size, faults)
    interrupted = outcome.interrupted or any(end.code == INTERRUPTED for end in outcome.ended.values())
    if outcome.cause is None and not interrupted:
        reason = missed_faults_error(faults)
    _complete_record(
        out,
        settings,
        emulation,
        interrupted=interrupted,
        error=reason,
        earlier_run=earlier_run,
        faults=faults,
        notes=[] if replacements is None else replacements.notes,
    )
    if reason is not None and outcome.cause is not None:
        cannot_resume = resume is not None and type(reason) is ConfigurationError  # the checkpoint itself is at fault
        raise _with_hints(
            reason, settings, out, outcome.cause.rank, may_go_on=not cannot_resume and has_checkpoint(out)
        )
    if reason is not None:
        raise reason
    if settings.elastic:
        run = read_json(out / "run.json")
        if run["error"] == LEFT:
            print_line(LEFT)
        else:
            print_summary(run, out=str(out))
    return INTERRUPTED if interrupted else 0


def _open_network(
    settings: Settings, join: str | None, stack: contextlib.ExitStack
) -> tuple[links.ShapedNetwork | None, LinkEmulation]:
    """The emulated network that the condition asks for; None if the ranks use the loopback."""
    condition = settings.condition
    if join is not None and condition.bandwidth_bytes_per_s is not None:
        raise ConfigurationError("--join: links to other hosts cannot be emulated. Leave link= out of --condition")
    places = settings.replicas + sum(fault.kind == "join" for fault in settings.faults.planned)
    if condition.bandwidth_bytes_per_s is None or places == 1:
        return None, "none"
    why_not = links.namespaces_unavailable_reason(condition.latency_s, places)
    if why_not is not None:
        if settings.elastic or settings.nodes is not None:
            what = "--elastic" if settings.elastic else "--nodes"
            raise ConfigurationError(f"{what}: links can be emulated only with network namespaces: {why_not}")
        print(f"lasgd: the link is emulated in user space, not with network namespaces: {why_not}", file=sys.stderr)
        return None, "user space"
    shaped = links.ShapedNetwork(places, condition.bandwidth_bytes_per_s, condition.latency_s)
    return stack.enter_context(shaped), "namespaces"


def _tidy_terminal() -> None:
    """Shows the cursor again, which the display of a killed rank 0 may have hidden."""
    console = Console()
    if console.is_terminal:
        console.show_cursor()
        console.line()


def _keep_traceback(out: Path, end: RankExit) -> None:
    if end.error is not None:
        with contextlib.suppress(OSError), open(log_of(out, end.rank), "a", encoding="utf-8") as log:
            log.write(end.error.traceback)


def _reason(end: RankExit, world_size: int, faults: Sequence[FaultRecord]) -> LasgdError:
    """Why the run failed: the rank's own error if that is one of lasgd's, otherwise a LasgdError."""
    who = f"rank {end.rank} of {world_size}"
    if end.error is not None:
        kind, text = getattr(lasgd.errors, end.error.kind, None), end.error.text.strip()
        if isinstance(kind, type) and issubclass(kind, LasgdError):
            return kind(text if text.startswith("rank ") else f"{who}: {text}")
        summary = f"{end.error.kind}: {text.splitlines()[0]}" if text else end.error.kind
        return LasgdError(f"{who} failed with an error that lasgd did not expect: {summary}")
    asked = next((record.fault for record in faults if record.fault.startswith(f"kill={end.rank}@")), None)
    if end.code == -signal.SIGKILL and asked is not None:
        return LasgdError(f"{who} was killed, as --faults asked ({asked}); the other ranks were ended.")
    if end.code < 0:
        hint = ""
        if end.code == -signal.SIGKILL:
            hint = (
                " The system does this when memory runs out; fewer --ranks or --workers, or a smaller --batch-size, "
                "need less."
            )
        return LasgdError(f"{who} {end.description}; the other ranks were ended.{hint}")
    return LasgdError(f"{who} {end.description} and gave no reason; the other ranks were ended.")


def _with_hints(reason: LasgdError, settings: Settings, out: Path, rank: int, may_go_on: bool) -> LasgdError:
    """The same error, followed by the rank's log and the command that resumes the run, if there are any."""
    lines = [str(reason)]
    log = log_of(out, rank)
    if log.exists() and log.stat().st_size:
        lines.append(f"See {log}")
    if may_go_on:
        lines.append(f"The newest checkpoint is kept; go on with: lasgd train {resume_options(settings, out)}")
    return type(reason)("\n".join(lines))


def _complete_record(
    out: Path,
    settings: Settings,
    emulation: LinkEmulation,
    interrupted: bool,
    error: LasgdError | None,
    earlier_run: tuple[int, int] | None,
    faults: Sequence[FaultRecord],
    notes: Sequence[str],
) -> None:
    """Completes run.json if no rank could write it, or did not know why the run ended, or of `faults` and `notes`."""
    path = out / "run.json"
    is_written = _stamp(path) not in (None, earlier_run)
    if error is None and not faults and (not notes if is_written else not interrupted and not settings.elastic):
        return
    status, text = ("interrupted", "interrupted before its clean end") if error is None else ("failed", str(error))
    if error is None and not interrupted:
        text = LEFT
    try:
        if is_written:
            ended = {} if error is None else {"status": status, "error": text}
            written = read_json(path)
            happened = {"faults": [record.model_dump(mode="json") for record in faults]}
            write_json_atomically(path, written | ended | happened | {"notes": [*written.get("notes", ()), *notes]})
        else:
            write_unfinished(
                out,
                settings.model_dump(mode="json"),
                settings.world_size,
                link_emulation=emulation,
                status=status,
                error=text,
                faults=faults,
            )
    except LasgdError as unwritten:
        print(escape_controls(f"lasgd: {unwritten}"), file=sys.stderr)  # the first error matters more


def _stamp(path: Path) -> tuple[int, int] | None:
    """A value that changes whenever the file is replaced; None if there is no file."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns
