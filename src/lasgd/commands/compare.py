"""The `lasgd compare` command, which trains with several algorithms, conditions and seeds."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Group, Parameter
from pydantic import BaseModel, Field, ValidationError

from lasgd.commands.options import (
    FLATTEN,
    CommonPath,
    PresetName,
    check_keys,
    format_validation_error,
    resolve_settings,
)
from lasgd.commands.unexpected_errors import report_unexpected_errors
from lasgd.commands.validation import check_data_and_model, check_settings, reject_nodes
from lasgd.errors import ConfigurationError, LasgdError, unknown_name_error
from lasgd.lab.compare.plan import ComparisonEntry, ComparisonPlan, PlannedRun, TuningMode
from lasgd.lab.compare.report import TARGET_FRACTION, terminal_chart, write_report
from lasgd.lab.compare.runner import ComparisonRunner
from lasgd.lab.emulation.cluster.spec import ClusterSpec, parse_condition
from lasgd.lab.recipe.settings import ConditionField, TrainSettings, option
from lasgd.lab.recipe.stored_settings import read_settings
from lasgd.records.folder.lock import new_run_path
from lasgd.system.output import fail_safe_output, print_error, print_line
from lasgd.system.signals import INTERRUPTED

DEFAULT_ALGORITHMS = "lasgd,sync_sgd"
DEFAULT_REFERENCE = "sync_sgd"
ALONE = "alone"
"""The entry in which one machine that is not a straggler trains by itself."""

HELP = (
    "Run the same training with several algorithms, conditions and seeds, and write a report.\n\n"
    "Runs `lasgd train` once for every combination, one after another. To continue an interrupted "
    "comparison, run the same command again. If you add algorithms, conditions, seeds or learning "
    "rates to it, only the new runs are executed."
)

SHARED_FIELDS = frozenset(
    {
        "data",
        "image_size",
        "model",
        "pretrained",
        "norm",
        "batch_size",
        "samples",
        "epochs",
        "seconds",
        "ranks",
        "device",
        "seed",
        "condition",
        "evaluations",
        "algorithm",
    }
)
"""Settings that are the same for all entries of a comparison."""

_HIDDEN = Parameter(parse=False, show=False)


class CommonRunSettings(TrainSettings):
    """The training settings common to all runs of a comparison.

    Fields that vary per run are hidden from the CLI.
    """

    algorithm: Annotated[str, _HIDDEN] = "lasgd"
    condition: Annotated[ConditionField, _HIDDEN] = ClusterSpec()
    seed: Annotated[int, _HIDDEN] = 0
    evaluations: Annotated[int, Field(ge=0, le=10_000)] = 20
    """Number of snapshots of the averaged model to save during each run and evaluate afterwards."""
    checkpoints: Annotated[int, Field(ge=0, le=10_000)] = 0
    """Number of checkpoints to save during each run. An interrupted run starts again, so a
    comparison needs none."""


StringList = Annotated[list[str], Parameter(show_default=",".join)]


class ComparisonOptions(BaseModel):
    """The options that select the algorithms, conditions, seeds and learning rates to compare."""

    algorithms: StringList = Field(
        default=[DEFAULT_ALGORITHMS],
        description="Algorithms, separated by commas. Each may have settings of its own, as in "
        "lasgd,sgp:steps-per-round=10. The entry `alone` is one machine by itself.",
    )
    condition: StringList = ["fast"]
    """Emulated slowdowns, as in `lasgd train --help`. Repeat the option for several conditions."""
    seeds: StringList = ["0"]
    """Random seeds, separated by commas."""
    lr_grid: list[str] | None = Field(
        default=None,
        description=(
            "Learning rates to try, separated by commas. Each algorithm tries all of them with the "
            "first seed under each condition, and keeps the rate with the lowest final loss. "
            "Default: all use --lr."
        ),
    )
    tune: TuningMode = "real"
    """Whether --lr-grid is tried in real runs or in virtual time, by `lasgd simulate`."""
    target: float | None = Field(
        default=None,
        gt=0,
        le=1,
        description="Target top-1 accuracy (0 to 1) for the time-to-accuracy comparison. Default: "
        f"{TARGET_FRACTION:g} times the reference's accuracy under the same condition.",
    )
    reference: str | None = Field(
        default=None,
        description="The algorithm that the report compares the others with. "
        f"Default: {DEFAULT_REFERENCE} if it is included, otherwise the first.",
    )


def compare(
    *,
    selection: Annotated[
        ComparisonOptions | None, Parameter(name="*", group=Group("What to compare", sort_key=0))
    ] = None,
    settings: Annotated[CommonRunSettings | None, FLATTEN] = None,
    out: CommonPath = None,
    preset: PresetName = None,
) -> int:
    """Runs `lasgd compare` and returns its exit code.

    Args:
        out: Folder for the results, either new or holding a comparison to continue. Default:
            runs/compare-TIME.
    """
    if "RANK" in os.environ and "WORLD_SIZE" in os.environ:
        raise ConfigurationError(
            "lasgd compare starts its own local ranks; it does not run under torchrun."
        )
    out = out or new_run_path("compare")
    selection = selection or ComparisonOptions()
    plan = build_plan(selection, _continued_settings(settings, out), preset)
    runner = ComparisonRunner(plan, out)
    with report_unexpected_errors(out), fail_safe_output():
        # The check may unpack an archive, so it is done once, before any run.
        print_line(check_data_and_model(plan.shared))
        try:
            runner.run()
        except KeyboardInterrupt:
            print_error(f"interrupted; to continue, run the same command with --out {out}")
            return INTERRUPTED
        tables = write_report(plan, runner.results, list(runner.executed.values()), out)
        for condition in plan.conditions:
            print_line(f"\n{terminal_chart(plan, runner.results, condition)}")
        print_line(tables)
        print_line(f"report: {out / 'report.md'}, picture: {out / 'accuracy.svg'}")
    failed = sum(result.error is not None for result in runner.results)
    if failed:
        raise LasgdError(
            f"{failed} of {len(runner.results)} runs have failed. To retry them, run the same "
            f"command with --out {out}"
        )
    return 0


def _continued_settings(settings: CommonRunSettings | None, out: Path) -> CommonRunSettings | None:
    """Returns the settings with which the same command continues the comparison in `out`, if any.

    Raises ConfigurationError if this version cannot train what its finished runs have trained.
    """
    path = out / "compare.json"
    if not path.exists() or not read_settings(path).get("mirror"):
        return settings
    # A comparison that began when mirroring was the default keeps it.
    given = {} if settings is None else settings.model_dump(exclude_unset=True)
    return CommonRunSettings.model_validate({"mirror": True, **given})


def build_plan(
    selection: ComparisonOptions, settings: TrainSettings | None = None, preset: str | None = None
) -> ComparisonPlan:
    """Builds and validates the comparison plan from the command's options.

    Raises ConfigurationError.
    """
    shared = _shared_settings(settings, preset)
    entries = tuple(_parse_entry(label, shared) for label in _split_commas(selection.algorithms))
    labels = [entry.label for entry in entries]
    default_reference = DEFAULT_REFERENCE if DEFAULT_REFERENCE in labels else labels[0]
    plan = ComparisonPlan(
        shared=shared,
        entries=entries,
        conditions=tuple(dict.fromkeys(selection.condition)),
        seeds=_parse_list(selection.seeds, "seed", "--seeds"),
        reference=selection.reference or default_reference,
        target=selection.target,
        lr_grid=_parse_list(selection.lr_grid or [], "lr", "--lr-grid"),
        tune=selection.tune,
    )
    if plan.reference not in labels:
        raise unknown_name_error("--reference: entry", plan.reference, labels)
    # An invalid combination should fail now, and not after the runs that come before it.
    for condition in plan.conditions:
        if plan.tune == "virtual":
            _check_virtual_tuning(plan, parse_condition(condition))
        for entry in entries:
            check_settings(PlannedRun(entry, condition, seed=0).settings(shared))
    return plan


def _shared_settings(settings: TrainSettings | None, preset: str | None) -> TrainSettings:
    """Returns the settings that all runs of the comparison have in common."""
    resolved = resolve_settings(settings, schema=CommonRunSettings, preset=preset)
    reject_nodes(resolved)
    # Only fields that are set reach `lasgd train`, so these defaults have to become explicit.
    explicit = {
        "ranks": resolved.world_size,
        "evaluations": resolved.evaluations,
        "checkpoints": resolved.checkpoints,
    }
    return TrainSettings.model_validate(resolved.model_dump(exclude_unset=True) | explicit)


def _check_virtual_tuning(plan: ComparisonPlan, condition: ClusterSpec) -> None:
    if not plan.lr_grid:
        raise ConfigurationError("--tune virtual requires --lr-grid, the learning rates to try.")
    if condition.step_s is None and (condition.link or condition.stall_s):
        raise ConfigurationError(
            f"--tune virtual needs the duration of a step. Add it, as in {condition}+step=100ms."
        )
    condition.network_model(plan.shared.world_size)  # refuses links that cannot be simulated


def _parse_entry(label: str, shared: TrainSettings) -> ComparisonEntry:
    """Parses an entry of --algorithms: NAME[:setting=value]... Raises ConfigurationError."""
    from lasgd.algorithms.registry import find  # imports torch

    name, *pairs = label.split(":")
    context = f"--algorithms: entry {label!r}"
    values = {}
    for pair in pairs:
        key, _, value = pair.partition("=")
        values[key] = value
    values = check_keys(values, f"{context}: setting")
    shared_fields = SHARED_FIELDS.intersection(values)
    if shared_fields:
        raise ConfigurationError(
            f"{context}: {option(min(shared_fields))} is the same for all entries of a comparison."
        )
    parsed = _parse_settings(values, context)
    overrides = {field: getattr(parsed, field) for field in values}
    if name == ALONE:
        # Synchronous SGD on one rank is plain SGD.
        name = DEFAULT_REFERENCE
        overrides["ranks"] = 1
    # A synchronous algorithm computes the same under every condition, so one tuning is enough. With
    # a budget in seconds, however, the condition decides how many steps there are, and with them
    # the best learning rate.
    is_tuned_once = find(name).is_synchronous and shared.seconds is None
    return ComparisonEntry(label, name, overrides, is_tuned_once=is_tuned_once)


def _parse_list(arguments: Iterable[str], field: str, context: str) -> tuple[Any, ...]:
    """Parses comma-separated values of the setting `field`. Raises ConfigurationError."""
    parsed = [_parse_settings({field: token}, context) for token in _split_commas(arguments)]
    return tuple(getattr(settings, field) for settings in parsed)


def _split_commas(arguments: Iterable[str]) -> list[str]:
    """Returns the distinct items of comma-separated lists."""
    tokens = [token.strip() for argument in arguments for token in argument.split(",")]
    return list(dict.fromkeys(tokens))


def _parse_settings(values: dict[str, str], context: str) -> TrainSettings:
    try:
        return TrainSettings.model_validate(values)
    except ValidationError as error:
        lines = [f"{context}: {line}" for line in format_validation_error(error)]
        raise ConfigurationError("\n".join(lines)) from error
