"""The `lasgd train` command, which launches the local ranks or runs as one rank of torchrun."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from lasgd.commands.config import read_resumed_settings, resolve_settings
from lasgd.commands.multi_gpu_options import resolve_nodes
from lasgd.commands.option_groups import (
    ELASTIC,
    FLATTEN,
    OUTPUT,
    CommonPath,
    PresetName,
)
from lasgd.commands.settings_validation import check_data_and_model, check_settings
from lasgd.commands.unexpected_errors import report_unexpected_errors
from lasgd.launcher.invitation import Invitation
from lasgd.launcher.lighthouse import LighthouseOptions
from lasgd.launcher.processes.rank_process import record_error
from lasgd.launcher.processes.safe_output import fail_safe_output, print_error, print_line
from lasgd.library.common.errors import ConfigurationError, LasgdError, format_count
from lasgd.library.common.rank_state_file import INTERRUPTED
from lasgd.library.common.signals import raise_on_sigint
from lasgd.library.run_folder.extension import reopen_finished
from lasgd.library.run_folder.lock import new_run_path, prepare_run_folder
from lasgd.library.run_folder.records import (
    LinkEmulation,
    has_checkpoint,
    is_finished,
    write_json_atomically,
    write_unfinished,
)
from lasgd.recipe.settings import BUDGETS, TrainSettings, resume_options, run_name

HELP = (
    "Train an image classifier on several ranks, none of which waits for another.\n\nA rank is a "
    "process with its own copy of the model. The command starts all ranks on this machine and "
    "supervises them. To train on several machines, give --machines to the first, and --join with "
    "its invitation to the others."
)


def train(
    *,
    settings: Annotated[TrainSettings | None, FLATTEN] = None,
    out: CommonPath = None,
    resume: CommonPath = None,
    preset: PresetName = None,
    trackers: Annotated[str, Parameter(group=OUTPUT, show_default=False)] = "",
    join: Annotated[str | None, Parameter(group=ELASTIC)] = None,
    lighthouse: Annotated[LighthouseOptions | None, Parameter(name="*", group=ELASTIC)] = None,
) -> int:
    """Runs `lasgd train` and returns its exit code.

    Args:
        out: Run folder for the results, new or empty. Default: runs/DATA-MODEL-ALGORITHM-TIME.
        resume: Resume from the latest checkpoint in this run folder, with the same settings.
            --ranks may change. A larger total of --epochs, --samples or --seconds extends the run,
            even if it has finished.
        trackers: Experiment trackers to log metrics to, separated by commas: tensorboard, wandb.
        join: Invitation to an elastic run, or a file that holds it. Default: $LASGD_INVITATION.
    """
    stored = None if resume is None else read_resumed_settings(resume)
    torchrun_size, rank = _read_torchrun_environment(os.environ)
    if "LASGD_MACHINE" in os.environ:  # set by `lasgd run` for its ranks
        raise ConfigurationError(
            "lasgd train starts its own ranks. Instead of lasgd run, use its --machines or --join"
        )
    address = None if lighthouse is None else lighthouse.address
    rendezvous = Invitation.wait_given(join, address) or lighthouse

    # Resolve and check everything before any file is written.
    settings = resolve_settings(settings, stored, preset=preset, joins=rendezvous is not None)
    if rendezvous is not None:
        settings = settings.model_copy(update={"elastic": True})
    settings = _resolve_ranks(settings, stored, torchrun_size)
    # Without torchrun, variables such as LOCAL_WORLD_SIZE do not describe this run.
    environment = {} if rank is None else os.environ
    settings = resolve_nodes(settings, environment, resumes=stored is not None)
    launcher = "local" if rank is None else "torchrun"
    check_settings(settings, launcher)
    tracker_names = _parse_trackers(trackers)
    data_description = None
    if rank is None:
        # Under torchrun, each rank does this when it starts.
        data_description = check_data_and_model(settings)
    elif out is None and resume is None:
        raise ConfigurationError(
            "under torchrun all ranks need the same run folder: give --out DIR."
        )

    out = out or resume or new_run_path(run_name(settings))
    owns_folder = rank in (None, 0)
    local_ranks = int(environment.get("LOCAL_WORLD_SIZE") or settings.world_size)
    is_multi_host = local_ranks < settings.world_size
    extends = _extends_budget(stored, settings)
    with contextlib.ExitStack() as stack:
        if owns_folder:
            stack.enter_context(prepare_run_folder(out, resume, is_multi_host, extends))
            print_line(_describe_run(settings, out))
        stack.enter_context(fail_safe_output())
        if data_description:
            print_line(data_description)
        # Every host may have a run folder of its own, so one process per host prepares it.
        if extends and environment.get("LOCAL_RANK", "0") == "0":
            assert stored is not None and resume is not None
            _prepare_extension(stored, settings, resume, out)
        stack.enter_context(report_unexpected_errors(out))
        if rank is None:
            code = _launch_ranks(settings, out, resume, tracker_names, rendezvous)
        else:
            code = _run_one_rank(settings, out, resume, rank=rank, trackers=tracker_names)
        if code == INTERRUPTED and owns_folder:
            print_error(_resume_hint(resume_options(settings, out), out, is_multi_host))
        return code


def _parse_trackers(text: str) -> tuple[str, ...]:
    """Returns the names in --trackers. Raises ConfigurationError if one cannot be used."""
    names = tuple(name.strip() for name in text.split(",") if name.strip())
    if names:
        from lasgd.library.recording.trackers import check_trackers

        check_trackers(names)
    return names


def _extends_budget(stored: TrainSettings | None, settings: TrainSettings) -> bool:
    """Returns whether a resumed run has been given a new budget."""
    if stored is None:
        return False
    return any(getattr(stored, name) != getattr(settings, name) for name in BUDGETS)


def _describe_run(settings: TrainSettings, out: Path) -> str:
    ranks = format_count(settings.world_size, "rank")
    if settings.nodes is not None:
        ranks += f" on {format_count(settings.nodes, 'node')}"
    return (
        f"training {settings.model} on {settings.data} with {settings.algorithm}: {ranks}, "
        f"condition {settings.condition}; results go to {out}"
    )


def _launch_ranks(
    settings: TrainSettings,
    out: Path,
    resume: Path | None,
    trackers: tuple[str, ...],
    rendezvous: Invitation | LighthouseOptions | None,
) -> int:
    """Starts and supervises this machine's ranks, and returns the exit code."""
    from lasgd.recipe.launch import launch

    # Ctrl-C must remove an emulated network even while no supervisor is running.
    with raise_on_sigint():
        code = launch(settings, out, resume, trackers=trackers, join=rendezvous)
    if code == INTERRUPTED and is_finished(out):  # Ctrl-C came after the end of the run
        return 0
    return code


def _prepare_extension(
    stored: TrainSettings, settings: TrainSettings, resume: Path, out: Path
) -> None:
    """Prints how the run in `resume` is extended, and keeps a finished model that is in `out`."""
    from lasgd.recipe.resume import describe_extension  # imports torch

    print_line(describe_extension(stored, settings, is_finished(resume)))
    if out.exists() and out.samefile(resume):
        subfolder = reopen_finished(out)
        if subfolder:
            print_line(f"the finished model is kept in {subfolder}")


def _resolve_ranks(
    settings: TrainSettings, stored: TrainSettings | None, torchrun_size: int | None
) -> TrainSettings:
    """Returns the settings with the final number of ranks. Under torchrun, that is its world size.

    Raises ConfigurationError if --ranks differs from it. The number stored by a resumed run is
    overridden.
    """
    stored_ranks = None if stored is None else stored.ranks
    ranks = torchrun_size or settings.world_size
    if settings.ranks not in (None, stored_ranks, ranks):
        raise ConfigurationError(
            f"--ranks {settings.ranks} disagrees with torchrun, which started {ranks} "
            "(WORLD_SIZE). Omit --ranks."
        )
    return settings.model_copy(update={"ranks": ranks})


def _read_torchrun_environment(environment: Mapping[str, str]) -> tuple[int | None, int | None]:
    """Returns (world size, rank) from torchrun's variables, or (None, None) without torchrun."""
    if "RANK" not in environment or "WORLD_SIZE" not in environment:
        return None, None
    try:
        rank = int(environment["RANK"])
        world_size = int(environment["WORLD_SIZE"])
    except ValueError:
        # The check below reports these too.
        rank = -1
        world_size = 0
    if not 0 <= rank < world_size:
        raise ConfigurationError(
            f"RANK={environment['RANK']} and WORLD_SIZE={environment['WORLD_SIZE']} in the "
            "environment are inconsistent; expected 0 <= RANK < WORLD_SIZE, as torchrun sets them."
        )
    return world_size, rank


def _run_one_rank(
    settings: TrainSettings, out: Path, resume: Path | None, *, rank: int, trackers: Sequence[str]
) -> int:
    """Runs this process as one of torchrun's ranks, and returns the exit code."""
    # Network namespaces would have to be created by the process that starts the ranks.
    emulation: LinkEmulation = "none"
    if settings.condition.link is not None:
        emulation = "user space"
    stored = settings.model_dump(mode="json")
    try:
        if rank == 0:
            write_json_atomically(out / "settings.json", stored)
        from lasgd.recipe.rank import run_rank

        # Ctrl-C must remove a partially unpacked archive and restore the cursor.
        with raise_on_sigint():
            return run_rank(settings, out, resume, emulation, trackers)
    except Exception as error:
        record_error(error)  # torchrun shows it
        # There is no supervisor to record the failure in the run folder, so rank 0 does.
        if rank == 0:
            with contextlib.suppress(LasgdError):  # the first error matters more
                write_unfinished(
                    out,
                    stored,
                    settings.world_size,
                    link_emulation=emulation,
                    status="failed",
                    error=str(error),
                )
        raise


def _resume_hint(options: str, out: Path, is_multi_host: bool) -> str:
    if is_multi_host and has_checkpoint(out):
        return (
            f"interrupted; resume with the same command on each host, but {options} instead of "
            "--out"
        )
    if has_checkpoint(out):
        return f"interrupted; resume with: lasgd train {options}"
    return "interrupted before the first checkpoint, so the run cannot be resumed"
