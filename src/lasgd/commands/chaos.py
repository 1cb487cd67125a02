"""The `lasgd chaos` command, which compares a run with injected faults with a baseline run."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from cyclopts import Group, Parameter
from pydantic import Field
from rich.table import Table

from lasgd.commands.config import resolve_settings
from lasgd.commands.multi_gpu_options import reject_nodes
from lasgd.commands.option_groups import FLATTEN, CommonPath
from lasgd.commands.settings_validation import check_data_and_model, check_settings
from lasgd.emulation.cluster.faults import FaultPlan, draw_fault_plan
from lasgd.emulation.cluster.spec import parse_condition
from lasgd.lab.compare.chaos import CHAOS_FILE, ChaosLimits, ChaosResult, run_chaos_test
from lasgd.lab.compare.runner import prepare_output_folder
from lasgd.launcher.processes.escaping_console import EscapingConsole
from lasgd.launcher.processes.safe_output import print_line
from lasgd.library.common.errors import ConfigurationError, format_count
from lasgd.library.common.rank_state_file import INTERRUPTED
from lasgd.library.common.signals import raise_on_sigint
from lasgd.library.run_folder.lock import new_run_path
from lasgd.recipe.settings import ConditionField, Positive, TrainSettings

HELP = (
    "Test fault tolerance: train while ranks are killed, hang and join, and measure the cost.\n\n"
    "Runs `lasgd train` twice: first with random faults drawn from --seed, or with those in "
    "--faults, and then as a baseline without faults for the same number of samples. The exit code "
    "is 0 only if all checks pass."
)

DEFAULT_SECONDS = 60.0
FAULT_WINDOW_FRACTION = 0.9
"""Faults are scheduled within this fraction of the run, because slow restarts on a busy machine
delay later ones."""

_CHAOS = Parameter(group=Group("Chaos test", sort_key=0))


class ChaosSettings(TrainSettings):
    """The training settings of `lasgd chaos`, with defaults that suit a short test."""

    model: str = "cnn4"
    seconds: Positive | None = None
    """Duration of the run with faults, in seconds. Default: 60."""
    condition: ConditionField = parse_condition("step=100ms")
    evaluations: Annotated[int, Field(ge=0, le=10_000)] = 1
    checkpoints: Annotated[int, Field(ge=0, le=10_000)] = 0
    elastic: bool = True
    max_restarts: Annotated[int, Field(ge=0)] | None = 0
    """Maximum number of failed ranks to replace."""


def chaos(
    *,
    settings: Annotated[ChaosSettings | None, FLATTEN] = None,
    out: CommonPath = None,
    number: Annotated[int, _CHAOS] = 6,
    max_gap_s: Annotated[float, _CHAOS] = ChaosLimits.gap_s,
    max_pause_s: Annotated[float, _CHAOS] = ChaosLimits.pause_s,
    max_points: Annotated[float, _CHAOS] = ChaosLimits.points,
) -> int:
    """Runs `lasgd chaos` and returns its exit code.

    Args:
        out: Folder for the results, new or empty. Default: runs/chaos-TIME.
        number: Number of random faults to inject, unless --faults is given.
        max_gap_s: Maximum extra delay between two local steps of a rank without faults, in seconds.
        max_pause_s: Maximum time without a completed averaging round, in seconds.
        max_points: Maximum loss of top-1 accuracy against the baseline run, in percentage points.
    """
    resolved = _to_train_settings(resolve_settings(settings, schema=ChaosSettings))
    if not resolved.faults:
        resolved = resolved.model_copy(update={"faults": _draw_faults(resolved, number)})
    reject_nodes(resolved)
    check_settings(resolved, "local")
    check_data_and_model(resolved)
    out = out or new_run_path("chaos")
    if out.exists() and any(out.iterdir()):
        raise ConfigurationError(f"--out: {out} is not empty. Choose another folder or remove it.")
    prepare_output_folder(out)
    print_line(
        f"{format_count(len(resolved.faults.planned), 'fault')} in {resolved.seconds:g} s of "
        f"{resolved.model} on {format_count(resolved.world_size, 'rank')}, then a baseline run; "
        f"results go to {out}"
    )
    for fault in resolved.faults.planned:
        print_line(f"  {fault}")
    with raise_on_sigint():
        result = run_chaos_test(resolved, ChaosLimits(max_gap_s, max_pause_s, max_points), out)
    if result.interrupted:
        return INTERRUPTED
    _print_result(result, out)
    return 0 if result.holds else 1


def _to_train_settings(settings: ChaosSettings) -> TrainSettings:
    if settings.samples is not None or settings.epochs is not None:
        raise ConfigurationError(
            "lasgd chaos needs a time budget: give --seconds, not --samples or --epochs."
        )
    # The fields that ChaosSettings declares have other defaults than in TrainSettings, so they are
    # passed on even if the user has not set them.
    fields = {*ChaosSettings.__annotations__, *settings.model_fields_set}
    values = settings.model_dump(include=fields)
    return TrainSettings.model_validate(values | {"seconds": settings.seconds or DEFAULT_SECONDS})


def _draw_faults(settings: TrainSettings, number: int) -> FaultPlan:
    if number < 1:
        raise ConfigurationError(f"--number: at least one fault is required, got {number}.")
    seconds = settings.seconds or 0.0
    # Short runs get proportionally shorter faults, so that these still fit.
    settle_s = min(2.0, seconds / 30)
    duration_s = (min(2.0, seconds / 60), min(8.0, seconds / 12))
    return draw_fault_plan(
        settings.seed,
        settings.world_size,
        number,
        seconds * FAULT_WINDOW_FRACTION,
        duration_s=duration_s,
        settle_s=settle_s,
    )


def _print_result(result: ChaosResult, out: Path) -> None:
    table = Table("", "measured", "expected", "", box=None, pad_edge=False)
    for row in result.checks:
        verdict = "passed" if row.holds else "[red]failed[/red]"
        table.add_row(row.claim, row.found, row.expected, verdict)
    EscapingConsole().print(table)
    summary = "all checks passed" if result.holds else "some checks failed"
    print_line(f"{summary}; see {out / CHAOS_FILE}")
