"""The command `lasgd chaos`, which trains while ranks die, hang and join, and judges what that has cost."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, cast

from cyclopts import Group, Parameter
from pydantic import Field
from rich.table import Table

from lasgd.cli import config as sources
from lasgd.cli.checks import check, check_data_and_model, check_faults
from lasgd.cli.nodes import refuse_nodes
from lasgd.errors import ConfigurationError, counted, unknown
from lasgd.lab.cluster.faults import KINDS, FaultKind, FaultPlan
from lasgd.lab.cluster.random_faults import draw_fault_plan
from lasgd.lab.cluster.spec import parse_condition
from lasgd.lab.compare.chaos import FILE, ChaosResult, run_chaos_test
from lasgd.lab.compare.runner import prepare
from lasgd.lab.compare.verdict import ChaosLimits
from lasgd.processes.console import EscapingConsole
from lasgd.processes.output import print_line
from lasgd.processes.rank_process import INTERRUPTED
from lasgd.processes.signals import raise_on_sigint
from lasgd.recipe.settings import Positive, Settings, WrittenCondition
from lasgd.run_folder.lock import new_run_path

HELP = (
    "Train while ranks die, hang and join, and judge what that has cost.\n\n"
    "Runs `lasgd train` twice: with faults that --seed decides, or with those of --faults, and then without any, for "
    "as many samples. The exit code is 0 only if every check of the verdict holds."
)


class TrialSettings(Settings):
    """The settings of both runs. Those that are here have other defaults than with `lasgd train`."""

    model: str = "cnn4"
    """`resnet20`, `resnet50`, `resnet56`, `cnn4`, or your own as package.module:callable, called with num_classes=."""
    seconds: Positive | None = None
    """Seconds for which the first run trains. Default: 60."""
    condition: WrittenCondition = parse_condition("step=100ms")
    """What is slow, as in `lasgd train --help`."""
    evaluations: Annotated[int, Field(ge=0, le=10_000)] = 1
    """Number of times that the averaged model is saved during a run, to be evaluated after it."""
    checkpoints: Annotated[int, Field(ge=0, le=10_000)] = 0
    """Number of checkpoints to save during a run."""
    elastic: bool = True
    """Go on without ranks that are lost. That is what is tried out."""
    max_restarts: Annotated[int, Field(ge=0)] | None = 0
    """How many lost ranks are replaced by new ones."""


SECONDS = 60.0
PLANNED_SHARE = 0.9
"""The share of the time in which faults are planned. On a busy machine they come later: lost ranks are back later."""

_TRIAL = Group("Trial", sort_key=2)
_OUT = "Folder for the results, new or empty. Default: runs/chaos-TIME."
_NUMBER = "Number of faults, unless --faults lists them."
_KINDS = f"Kinds of faults to draw, with commas between them: {', '.join(KINDS)}."
_GAP = "Longest gap between two local steps of a rank that nothing befalls, beyond a usual step, in seconds."
_PAUSE = "Longest time without an average, in seconds."
_POINTS = "Points of top-1 accuracy by which the run may be worse than the calm one."


def chaos(
    *,
    out: Annotated[Path | None, Parameter(group=sources.FILES, help=_OUT)] = None,
    config: sources.ConfigFile = None,
    number: Annotated[int, Parameter(group=_TRIAL, help=_NUMBER)] = 6,
    kinds: Annotated[str, Parameter(group=_TRIAL, help=_KINDS)] = "kill,hang,join",
    most_gap_s: Annotated[float, Parameter(group=_TRIAL, help=_GAP)] = ChaosLimits.gap_s,
    most_pause_s: Annotated[float, Parameter(group=_TRIAL, help=_PAUSE)] = ChaosLimits.pause_s,
    most_points: Annotated[float, Parameter(group=_TRIAL, help=_POINTS)] = ChaosLimits.points,
    settings: Annotated[TrialSettings | None, Parameter(name="*", group=Group("Settings", sort_key=3))] = None,
) -> int:
    """Tries it out, as `HELP` describes, and returns the exit code. Raises LasgdError."""
    merged = _for_train(sources.merged(settings, config, kind=TrialSettings))
    if not merged.faults:
        merged = merged.model_copy(update={"faults": _drawn(merged, number, kinds)})
    refuse_nodes(merged)
    check(merged)
    check_faults(merged)
    check_data_and_model(merged)
    out = out or new_run_path("chaos")
    if out.exists() and any(out.iterdir()):
        raise ConfigurationError(f"--out: {out} is not empty. Name another folder or remove it.")
    prepare(out)
    print_line(
        f"{counted(len(merged.faults.planned), 'fault')} in {merged.seconds:g} s of {merged.model} on "
        f"{counted(merged.world_size, 'rank')}, then a calm run; results go to {out}"
    )
    for fault in merged.faults.planned:
        print_line(f"  {fault}")
    with raise_on_sigint():
        trial = run_chaos_test(merged, ChaosLimits(most_gap_s, most_pause_s, most_points), out)
    if trial.interrupted:
        return INTERRUPTED
    _print(trial, out)
    return 0 if trial.holds else 1


def _for_train(given: TrialSettings) -> Settings:
    if given.samples is not None or given.epochs is not None:
        raise ConfigurationError("lasgd chaos trains for a time: give --seconds, not --samples or --epochs.")
    chosen = given.model_dump(include={*TrialSettings.__annotations__, *given.model_fields_set})
    return Settings.model_validate(chosen | {"seconds": given.seconds or SECONDS})


def _drawn(settings: Settings, number: int, kinds: str) -> FaultPlan:
    if number < 1:
        raise ConfigurationError(f"--number: a trial needs at least one fault, got {number}.")
    named = [kind.strip() for kind in kinds.split(",")]
    for kind in named:
        if kind not in KINDS:
            raise unknown("--kinds:", kind, KINDS)
    seconds = settings.seconds or 0.0
    settle_s, lasts_s = min(2.0, seconds / 30), (min(2.0, seconds / 60), min(8.0, seconds / 12))
    return draw_fault_plan(
        settings.seed,
        settings.world_size,
        number,
        seconds * PLANNED_SHARE,
        kinds=cast(list[FaultKind], named),
        lasts_s=lasts_s,
        settle_s=settle_s,
    )


def _print(trial: ChaosResult, out: Path) -> None:
    table = Table("", "found", "expected", "", box=None, pad_edge=False)
    for each in trial.checks:
        table.add_row(each.claim, each.found, each.expected, "holds" if each.holds else "[red]does not hold[/red]")
    EscapingConsole().print(table)
    print_line(f"{'everything holds' if trial.holds else 'not everything holds'}; see {out / FILE}")
