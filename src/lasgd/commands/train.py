"""The `lasgd train` command, which launches the local ranks or runs as one rank of torchrun."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from lasgd.commands.options import (
    ELASTIC,
    FLATTEN,
    OUTPUT,
    CommonPath,
    PresetName,
    read_resumed_settings,
    resolve_settings,
)
from lasgd.commands.unexpected_errors import report_unexpected_errors
from lasgd.commands.validation import check_data_and_model, check_settings, resolve_nodes
from lasgd.errors import ConfigurationError, format_count
from lasgd.lab.recipe.display import print_summary
from lasgd.lab.recipe.settings import TrainSettings, resume_options, run_name
from lasgd.lab.recipe.stored_settings import write_settings
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.network.listener import LighthouseOptions
from lasgd.launcher.processes.rank_main import record_error
from lasgd.records.folder.lock import check_unused, new_run_path, prepare_run_folder
from lasgd.records.folder.run_info import (
    has_checkpoint,
    is_finished,
    reopen_finished,
)
from lasgd.system.interrupts import raise_on_sigint
from lasgd.system.output import fail_safe_output, print_error, print_line
from lasgd.system.user_input import split_choices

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
    torchrun_size, rank = _read_torchrun_environment(os.environ)
    if {"LASGD_MACHINE", "LASGD_LAUNCH"} & os.environ.keys():  # set by `lasgd run` for its ranks
        raise ConfigurationError(
            "lasgd train starts its own ranks. Instead of lasgd run, use its --machines or --join"
        )
    if resume is not None and out not in (None, resume):
        raise ConfigurationError(
            "--resume continues in its own folder. Omit --out, or copy the folder."
        )
    if rank is not None and out is None and resume is None:
        raise ConfigurationError(
            "under torchrun all ranks need the same run folder: give --out DIR."
        )
    address = None if lighthouse is None else lighthouse.address
    rendezvous = Invitation.wait_given(join, address) or lighthouse

    # Resolve and check everything before any file is written.
    stored = None if resume is None else read_resumed_settings(resume)
    settings = resolve_settings(settings, stored, preset=preset, joins=rendezvous is not None)
    if rendezvous is not None:
        settings = settings.model_copy(update={"elastic": True})
    settings = _resolve_ranks(settings, stored, torchrun_size)
    local_ranks = torchrun_size and int(os.environ.get("LOCAL_WORLD_SIZE") or torchrun_size)
    settings = resolve_nodes(settings, local_ranks)
    check_settings(settings, "local" if rank is None else "torchrun")
    tracker_names = _parse_trackers(trackers)
    out = out or resume or new_run_path(run_name(settings))
    extends = stored is not None and stored.budget != settings.budget
    if resume is not None:
        is_multi_host = rendezvous is not None or local_ranks != torchrun_size
        _check_resumable(resume, extends, is_multi_host)
    elif has_checkpoint(out):  # `attach` would resume from it, also on another host
        check_unused(out)

    with contextlib.ExitStack() as stack:
        stack.enter_context(fail_safe_output())
        if not rank:
            description = check_data_and_model(settings)
            stack.enter_context(prepare_run_folder(out, resumes=resume is not None))
            print_line(f"{_describe_run(settings, out)}\n{description}")
        stack.enter_context(report_unexpected_errors(out))
        subfolder = reopen_finished(out) if extends else None
        if subfolder:
            print_line(f"extending the run; its finished model is kept in {subfolder}")
        # Ctrl-C must remove an emulated network and restore the cursor.
        stack.enter_context(raise_on_sigint())
        try:
            if rank is None:
                from lasgd.lab.recipe.launch import launch

                code = launch(settings, out, bool(resume), trackers=tracker_names, join=rendezvous)
            else:
                code = _run_one_rank(settings, out, bool(resume), rank, tracker_names)
        finally:
            if not rank and has_checkpoint(out) and not is_finished(out):
                print_error(
                    f"the run can continue with: lasgd train {resume_options(settings, out)}"
                )
        return code


def _check_resumable(folder: Path, extends: bool, is_multi_host: bool) -> None:
    if is_finished(folder) and not extends:
        raise ConfigurationError(
            f"--resume: the run in {folder} is finished. To train longer, add a larger total of "
            "--epochs, --samples or --seconds."
        )
    # With several hosts, another host may send the checkpoint.
    if not is_multi_host and not has_checkpoint(folder):
        raise ConfigurationError(
            f"--resume: {folder} holds no checkpoint to continue from. Start a new run."
        )


def _parse_trackers(text: str) -> tuple[str, ...]:
    """Returns the names in --trackers. Raises ConfigurationError for an unusable tracker."""
    names = tuple(split_choices(text))
    if names:
        from lasgd.records.trackers import check_trackers

        check_trackers(names)
    return names


def _describe_run(settings: TrainSettings, out: Path) -> str:
    ranks = format_count(settings.world_size, "rank")
    if settings.nodes is not None:
        ranks += f" on {format_count(settings.nodes, 'node')}"
    return (
        f"training {settings.model} on {settings.data} with {settings.algorithm}: {ranks}, "
        f"condition {settings.condition}; results go to {out}"
    )


def _resolve_ranks(
    settings: TrainSettings, stored: TrainSettings | None, torchrun_size: int | None
) -> TrainSettings:
    """Returns the settings with the final number of ranks.

    Under torchrun, its world size overrides the number that a resumed run has stored. Raises
    ConfigurationError if --ranks differs from torchrun's world size.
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
        # The check below reports values that are not integers too.
        rank = -1
        world_size = 0
    if not 0 <= rank < world_size:
        raise ConfigurationError(
            f"RANK={environment['RANK']} and WORLD_SIZE={environment['WORLD_SIZE']} in the "
            "environment are inconsistent; expected 0 <= RANK < WORLD_SIZE, as torchrun sets them."
        )
    return world_size, rank


def _run_one_rank(
    settings: TrainSettings, out: Path, resumes: bool, rank: int, trackers: Sequence[str]
) -> int:
    """Runs this process as one of torchrun's ranks, and returns the exit code."""
    from lasgd.lab.recipe.launch import complete_record
    from lasgd.lab.recipe.rank import run_rank

    # Network namespaces would have to be created by the process that starts the ranks.
    emulation = "none" if settings.condition.link is None else "user space"
    if rank == 0:
        write_settings(out, settings)
    try:
        code = run_rank(settings, out, resumes, emulation, trackers)
    except Exception as error:
        record_error(error)  # torchrun shows it
        if rank == 0:
            complete_record(out, settings, emulation, error)
        raise
    if rank == 0:
        complete_record(out, settings, emulation)
        print_summary(out)
    return code
