"""The command `lasgd train`, which starts ranks that train, or is one of them under torchrun."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated

from cyclopts import Group, Parameter

from lasgd.cli import config as sources
from lasgd.cli.checks import check, check_data_and_model, check_faults
from lasgd.cli.nodes import with_nodes
from lasgd.cli.unexpected_errors import report_unexpected_errors
from lasgd.errors import ConfigurationError, LasgdError, counted
from lasgd.network.sockets import parse_address
from lasgd.processes.output import escape_controls, fail_safe_output, print_line
from lasgd.processes.rank_process import INTERRUPTED
from lasgd.processes.signals import raise_on_sigint
from lasgd.recipe.settings import Settings, resume_options, run_name
from lasgd.run_folder.lock import new_run_path, prepare_run_folder
from lasgd.run_folder.records import LinkEmulation, has_checkpoint, is_finished, write_json_atomically, write_unfinished

HELP = (
    "Train an image classifier on several ranks, none of which waits for another.\n\n"
    "A rank is a process with its own copy of the model. The command starts all ranks on this machine and supervises "
    "them. To train on several machines, start it with torchrun, and give every rank the same --out."
)

_OUT = "Folder for the results, new or empty. Default: runs/DATA-MODEL-ALGORITHM-TIME."
_TRACKERS = "Where to log the run's figures while it lasts: tensorboard, wandb, or both with a comma between them."
_JOIN = (
    "HOST:PORT of a `lasgd lighthouse`. The ranks of this machine then take part in the elastic run that meets there; "
    "it may have begun long ago."
)
_RESUME = (
    "Folder of an interrupted run. It continues from its newest checkpoint with the same settings, but for --ranks, "
    "which may be more or fewer."
)


def train(
    *,
    out: Annotated[Path | None, Parameter(group=sources.FILES, help=_OUT)] = None,
    resume: Annotated[Path | None, Parameter(group=sources.FILES, help=_RESUME)] = None,
    config: sources.ConfigFile = None,
    preset: sources.PresetName = None,
    trackers: Annotated[str, Parameter(group=sources.FILES, help=_TRACKERS)] = "",
    join: Annotated[str | None, Parameter(group=sources.FILES, help=_JOIN)] = None,
    settings: Annotated[Settings | None, Parameter(name="*", group=Group("Settings", sort_key=2))] = None,
) -> int:
    """Trains, as `HELP` describes, and returns the exit code. Raises LasgdError."""
    stored = None if resume is None else sources.read_stored(resume)
    started, rank = _world(os.environ)
    merged = sources.merged(settings, config, stored, preset=preset, joins=join is not None)
    if join is not None:
        try:
            parse_address(join)
        except ValueError:
            raise ConfigurationError(f"--join: {join!r} should be HOST:PORT, as `lasgd lighthouse` prints it") from None
        merged = merged.model_copy(update={"elastic": True})
    environment = {} if rank is None else os.environ
    merged = with_nodes(_with_ranks(merged, stored, started), environment, resumes=stored is not None)
    check(merged)
    named = tuple(name.strip() for name in trackers.split(",") if name.strip())
    if named:
        from lasgd.recording.trackers import check_trackers

        check_trackers(named)
    if rank is not None and merged.elastic:
        raise ConfigurationError("--elastic: leave torchrun out. On several hosts, see `lasgd lighthouse --help`.")
    if rank is None:
        check_faults(merged)
        check_data_and_model(merged)  # under torchrun each rank does this itself
    elif merged.faults:
        raise ConfigurationError("--faults works only where lasgd train starts the ranks itself, without torchrun.")
    elif out is None and resume is None:
        raise ConfigurationError("under torchrun all ranks need the same run folder: give --out DIR.")
    out = out or resume or new_run_path(run_name(merged))
    on_several_hosts = started is not None and int(os.environ.get("LOCAL_WORLD_SIZE") or started) < started

    with contextlib.ExitStack() as stack:
        if rank in (None, 0):
            stack.enter_context(prepare_run_folder(out, resume, on_several_hosts))
            print_line(
                f"training {merged.model} on {merged.data} with {merged.algorithm}: "
                f"{counted(merged.world_size, 'rank')}{_on_nodes(merged)}, condition {merged.condition}; "
                f"results go to {out}"
            )
        stack.enter_context(report_unexpected_errors(out))
        stack.enter_context(fail_safe_output())
        if rank is None:
            code = _run_all_ranks(merged, out, resume, named, join)
        else:
            code = _run_one_rank(merged, out, resume, rank=rank, trackers=named)
        if code == INTERRUPTED and rank in (None, 0):
            print(escape_controls(_how_to_go_on(resume_options(merged, out), out, on_several_hosts)), file=sys.stderr)
        return code


def _on_nodes(settings: Settings) -> str:
    return "" if settings.nodes is None else f" on {counted(settings.nodes, 'node')}"


def _with_ranks(settings: Settings, stored: Settings | None, started: int | None) -> Settings:
    """The settings with the final number of ranks, which torchrun decides if it has `started` this process.

    Raises ConfigurationError if --ranks disagrees. The `stored` settings of a resumed run may: they give way.
    """
    before = None if stored is None else stored.ranks
    ranks = started or settings.world_size
    if settings.ranks not in (None, before, ranks):
        raise ConfigurationError(
            f"--ranks {settings.ranks} disagrees with torchrun, which started {ranks} (WORLD_SIZE). Leave --ranks out."
        )
    return settings.model_copy(update={"ranks": ranks})


def _world(environment: Mapping[str, str]) -> tuple[int | None, int | None]:
    """(world_size, rank) from torchrun's environment variables; (None, None) without torchrun."""
    if "RANK" not in environment or "WORLD_SIZE" not in environment:
        return None, None
    try:
        rank, world_size = int(environment["RANK"]), int(environment["WORLD_SIZE"])
    except ValueError:
        rank, world_size = -1, 0
    if not 0 <= rank < world_size:
        raise ConfigurationError(
            f"RANK={environment['RANK']} and WORLD_SIZE={environment['WORLD_SIZE']} in the environment make no sense "
            "together; expected 0 <= RANK < WORLD_SIZE, as torchrun sets them."
        )
    return world_size, rank


def _run_all_ranks(
    settings: Settings, out: Path, resume: Path | None, trackers: Sequence[str], join: str | None
) -> int:
    from lasgd.recipe.launcher.launch import launch

    with raise_on_sigint():  # so that Ctrl-C removes an emulated network before and after the supervisor's time
        code = launch(settings, out, resume, trackers=trackers, join=join)
    return 0 if code == INTERRUPTED and is_finished(out) else code  # Ctrl-C came after the end


def _run_one_rank(settings: Settings, out: Path, resume: Path | None, *, rank: int, trackers: Sequence[str]) -> int:
    from lasgd.processes.rank_process import record_error

    emulation: LinkEmulation = "none" if settings.condition.bandwidth_bytes_per_s is None else "user space"
    stored = settings.model_dump(mode="json")
    try:
        if rank == 0:
            write_json_atomically(out / "settings.json", stored)
        from lasgd.recipe.rank import run_rank

        with raise_on_sigint():  # so that Ctrl-C removes a half unpacked archive and shows the cursor again
            return run_rank(settings, out, resume, emulation, trackers)
    except Exception as error:
        record_error(error)  # torchrun shows it
        if rank == 0:
            with contextlib.suppress(LasgdError):  # the first error matters more
                write_unfinished(
                    out, stored, settings.world_size, link_emulation=emulation, status="failed", error=str(error)
                )
        raise


def _how_to_go_on(options: str, out: Path, on_several_hosts: bool) -> str:
    if on_several_hosts and has_checkpoint(out, on_several_hosts):
        return f"interrupted; go on with the same command on each host, but {options} instead of --out"
    if has_checkpoint(out):
        return f"interrupted; go on with: lasgd train {options}"
    return "interrupted before the first checkpoint, so the run cannot be resumed"
