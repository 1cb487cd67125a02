"""The `lasgd compare` command, which trains with several algorithms, conditions and seeds."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Group, Parameter
from pydantic import BaseModel, Field, ValidationError
from rich.console import Console
from rich.text import Text

from lasgd.commands.config import check_keys, format_validation_error, resolve_settings
from lasgd.commands.multi_gpu_options import reject_nodes
from lasgd.commands.option_groups import FLATTEN, CommonPath, PresetName
from lasgd.commands.settings_validation import check_data_and_model, check_settings
from lasgd.commands.unexpected_errors import report_unexpected_errors
from lasgd.emulation.cluster.spec import ClusterSpec, parse_condition
from lasgd.lab.compare.plan import (
    ALONE,
    PLAN_FILE,
    TARGET_FRACTION,
    ComparisonEntry,
    ComparisonPlan,
    TuningMode,
    read_plan_file,
    to_cli_options,
)
from lasgd.lab.compare.progress import ComparisonProgress, build_runs_table
from lasgd.lab.compare.runner import ComparisonResult, ComparisonRunner
from lasgd.launcher.processes.escaping_console import EscapingConsole
from lasgd.launcher.processes.safe_output import fail_safe_output, print_error
from lasgd.library.common.errors import ConfigurationError, unknown_name_error
from lasgd.library.common.rank_state_file import INTERRUPTED
from lasgd.library.run_folder.lock import new_run_path
from lasgd.library.system.terminal import quote_command
from lasgd.recipe.settings import ConditionField, TrainSettings

DEFAULT_ALGORITHMS = "lasgd,sync_sgd"
DEFAULT_REFERENCE = "sync_sgd"

HELP = (
    "Run the same training with several algorithms, conditions and seeds, and write a report.\n\n"
    "Runs `lasgd train` once for every combination, one after another. To continue an interrupted "
    "comparison, run the same command again; you may add algorithms, conditions and seeds to it."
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

_HINTS = {
    "seed": "Give --seeds.",
    "condition": "Give --condition, once for each.",
    "algorithm": "Use NAME for it.",
}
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
    """Number of checkpoints to save during each run. An interrupted run starts again, so it needs
    none."""


StringList = Annotated[list[str], Parameter(show_default=",".join)]


class ComparisonOptions(BaseModel):
    """The options that select the algorithms, conditions, seeds and learning rates to compare."""

    algorithms: StringList = Field(
        default=[DEFAULT_ALGORITHMS],
        description="Algorithms, separated by commas. Each may have settings of its own, as in "
        "lasgd,local_sgd:steps-per-round=10. The entry `alone` is one machine by itself.",
    )
    condition: StringList = ["fast"]
    """Emulated slowdowns, as in `lasgd train --help`. Repeat the option for several conditions."""
    seeds: StringList = ["0"]
    """Random seeds, separated by commas."""
    lr_grid: list[str] | None = Field(
        default=None,
        description=(
            "Learning rates to try, separated by commas. Each algorithm tries all of them with the "
            "first seed under each condition, and keeps the one with the lowest final loss. "
            "Default: all use --lr."
        ),
    )
    tune: TuningMode = "real"
    """Whether --lr-grid is tried in real runs or in virtual time, by `lasgd simulate`."""
    target: float | None = Field(
        default=None,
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
        out: Folder for the results: a new one, or that of a comparison to continue. Default:
            runs/compare-TIME.
    """
    if "RANK" in os.environ and "WORLD_SIZE" in os.environ:
        raise ConfigurationError(
            "lasgd compare starts its own local ranks; it does not run under torchrun."
        )
    out = out or new_run_path("compare")
    selection = selection or ComparisonOptions()
    plan = build_plan(out, selection, settings, preset)
    console = EscapingConsole()
    with report_unexpected_errors(out), fail_safe_output():
        # This may unpack an archive, so it is done once, before any run.
        check_data_and_model(plan.shared)
        comparison = ComparisonRunner(plan, out, ComparisonProgress(console))
        console.print(Text(_describe_plan(comparison.plan, out)), soft_wrap=True)
        result = comparison.run()
        return _report_results(result, comparison.plan, out, console)


def build_plan(
    out: Path,
    selection: ComparisonOptions,
    settings: TrainSettings | None = None,
    preset: str | None = None,
) -> ComparisonPlan:
    """Builds and validates the comparison plan from the command's options.

    Raises ConfigurationError.
    """
    shared = _shared_settings(settings, preset)
    entries = parse_entries(selection.algorithms, shared)
    seeds = _parse_seeds(selection.seeds)
    if selection.tune == "virtual" and not selection.lr_grid:
        raise ConfigurationError(
            "--tune virtual requires --lr-grid, which lists the learning rates to try."
        )
    plan = ComparisonPlan(
        shared=shared,
        entries=entries,
        conditions=_parse_conditions(selection.condition),
        seeds=seeds,
        reference=_choose_reference(selection.reference, entries, out),
        target=_check_target(selection.target),
        lr_grid=_parse_grid(selection.lr_grid or []),
        tune=selection.tune,
        tuning_seed=seeds[0],
    )
    # An invalid combination should fail now, and not after the runs that come before it.
    for name in plan.conditions:
        for entry in plan.entries:
            check_settings(entry.settings(shared, name, seeds[0]))
    return replace(plan, command=_format_command(plan, out))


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


def _parse_conditions(specs: Sequence[str]) -> tuple[str, ...]:
    """Returns the normalized cluster descriptions of --condition.

    Raises ConfigurationError for equivalent ones.
    """
    names: dict[Any, str] = {}
    for spec in specs:
        name = "+".join(token.strip() for token in spec.casefold().split("+"))
        condition = parse_condition(name)
        if condition in names:
            raise ConfigurationError(
                f"--condition: {names[condition]} and {name} are the same condition. Give it once."
            )
        names[condition] = name
    return tuple(names.values())


def _parse_seeds(specs: Sequence[str]) -> tuple[int, ...]:
    seeds = []
    for token in _split_commas(specs):
        if not (token.isascii() and token.isdecimal()) or int(token) >= 2**32:
            raise ConfigurationError(
                f"--seeds: {token!r} is not a seed. Expected integers from 0, as in 0,1,2."
            )
        seeds.append(int(token))
    return _check_unique(seeds, "--seeds")


def _parse_grid(specs: Sequence[str]) -> tuple[float, ...]:
    grid = []
    for token in _split_commas(specs):
        try:
            lr = float(token)
        except ValueError:
            lr = math.nan
        if not 0 < lr < math.inf:
            raise ConfigurationError(
                f"--lr-grid: {token!r} is not a learning rate. Expected numbers above 0, as in "
                "0.05,0.1,0.2."
            )
        grid.append(lr)
    return tuple(sorted(_check_unique(grid, "--lr-grid")))


def _split_commas(specs: Iterable[str]) -> list[str]:
    tokens = []
    for spec in specs:
        tokens.extend(token.strip() for token in spec.split(","))
    return tokens


def _check_unique(values: list[Any], option: str) -> tuple[Any, ...]:
    for value in values:
        if values.count(value) > 1:
            raise ConfigurationError(f"{option}: {value:g} is given twice.")
    return tuple(values)


def _check_target(target: float | None) -> float | None:
    if target is None or 0 < target <= 1:
        return target
    message = f"--target: must be above 0 and at most 1, got {target:g}."
    if 1 < target <= 100:  # probably a percentage
        message += f" Did you mean {target / 100:g}?"
    raise ConfigurationError(message)


def _choose_reference(requested: str | None, entries: Sequence[ComparisonEntry], out: Path) -> str:
    """Returns the label of the entry that the report compares the others with."""
    labels = [entry.label for entry in entries]
    # A continued comparison also has the entries, and the reference, of its earlier commands.
    stored: Mapping[str, Any] = {}
    if (out / PLAN_FILE).exists():
        stored = read_plan_file(out)
    for call in stored.get("asked", ()):
        labels.extend(entry["label"] for entry in call["entries"])

    if requested is not None:
        if requested not in labels:
            raise unknown_name_error("--reference: entry", requested, labels)
        return requested
    if stored.get("reference") in labels:
        return stored["reference"]
    if DEFAULT_REFERENCE in labels:
        return DEFAULT_REFERENCE
    return labels[0]


def _format_command(plan: ComparisonPlan, out: Path) -> str:
    """Returns the `lasgd compare` command line that reproduces `plan`."""
    # The label of a repeated entry ends in a number, as in `lasgd (2)`, which is not CLI syntax.
    specs = [entry.label.partition(" (")[0] for entry in plan.entries]
    tokens = ["lasgd", "compare", "--algorithms", ",".join(specs)]
    for condition in plan.conditions:
        tokens += ["--condition", condition]
    tokens += ["--seeds", ",".join(map(str, plan.seeds))]
    if plan.lr_grid:
        tokens += ["--lr-grid", ",".join(f"{lr:.12g}" for lr in plan.lr_grid), "--tune", plan.tune]
    if plan.target is not None:
        tokens += ["--target", f"{plan.target:g}"]
    tokens += ["--reference", plan.reference, *to_cli_options(plan.shared), "--out", str(out)]
    return quote_command(tokens)


def _describe_plan(plan: ComparisonPlan, out: Path) -> str:
    lines = [
        f"comparing {', '.join(entry.label for entry in plan.entries)}: {plan.shared.model} on "
        f"{plan.shared.data}, {plan.shared.ranks} ranks, conditions {', '.join(plan.conditions)}, "
        f"seeds {', '.join(map(str, plan.seeds))}; results go to {out}"
    ]
    untuned = [entry.label for entry in plan.entries if plan.lr_grid and "lr" in entry.overrides]
    if untuned:
        lines.append(f"not tuned, because their learning rate is given: {', '.join(untuned)}")
    return "\n".join(lines)


def _report_results(
    result: ComparisonResult, plan: ComparisonPlan, out: Path, console: Console
) -> int:
    """Writes the report, prints the results table and any failures, and returns the exit code."""
    from lasgd.lab.report.writer import write_report  # requires the `compare` extra

    runs = result.results["runs"]
    if any(run["status"] == "finished" for run in runs):
        console.print()
        console.print(build_runs_table([run for run in runs if run["status"] != "missing"]))
    paths = write_report([out], out)
    console.print(Text(f"report: {', '.join(map(str, paths))}"), soft_wrap=True)
    if result.interrupted:
        print_error(f"interrupted; resume with: {plan.command}")
        return INTERRUPTED
    if failed := result.failed:
        first = failed[0]
        print_error(
            f"lasgd: {len(failed)} of {len(runs)} runs did not finish, the first is "
            f"{first['algorithm']}, {first['condition']}, seed {first['seed']}: "
            f"{first['error'] or first['status']}. Run the same command again to retry them."
        )
        return 1
    return 0


def parse_entries(arguments: Iterable[str], shared: TrainSettings) -> tuple[ComparisonEntry, ...]:
    """Parses --algorithms: comma-separated entries of the form NAME[:setting=value]...

    A repeated entry, which shows the run-to-run variance, gets a label such as `lasgd (2)`. Raises
    ConfigurationError.
    """
    specs = _split_commas(arguments)
    if not any(specs):
        raise ConfigurationError(
            "--algorithms: no entry is given. Expected names, as in lasgd,sync_sgd."
        )
    label_counts: Counter[str] = Counter()
    return tuple(_parse_entry(spec, shared, label_counts) for spec in specs)


def _parse_entry(spec: str, shared: TrainSettings, label_counts: Counter[str]) -> ComparisonEntry:
    from lasgd.library.algorithms.registry import find  # imports torch

    name, *pairs = (token.strip() for token in spec.split(":"))
    context = f"--algorithms: entry {spec!r}"
    if not name:
        raise ConfigurationError(
            f"{context} names no algorithm. Expected NAME[:setting=value]..., separated by commas, "
            "as in lasgd,local_sgd:steps-per-round=10."
        )
    overrides = _parse_overrides(pairs, context)

    label = name
    for field, value in overrides.items():
        label += f":{field.replace('_', '-')}={_format_value(value)}"
    label_counts[label] += 1
    if label_counts[label] > 1:
        label = f"{label} ({label_counts[label]})"

    if name == ALONE:
        # Synchronous SGD on one rank is plain SGD.
        name = DEFAULT_REFERENCE
        overrides["ranks"] = 1
    entry = ComparisonEntry(label, name, overrides)
    with _prefix_errors(context):
        settings = entry.settings(shared, "fast", 0)
    # A synchronous algorithm computes the same under every condition, so one tuning is enough. With
    # a budget in seconds, however, the condition decides how many steps there are, and with them
    # the best learning rate.
    return replace(entry, is_tuned_once=settings.seconds is None and find(name).is_synchronous)


def _parse_overrides(pairs: Iterable[str], context: str) -> dict[str, Any]:
    """Parses the `setting=value` pairs of one entry into validated values by field name."""
    values: dict[str, Any] = {}
    for pair in pairs:
        key, equals, value = (token.strip() for token in pair.partition("="))
        if not equals or not value:
            raise ConfigurationError(
                f"{context}: {pair!r} is not a setting. Expected setting=value, as in lr=0.1."
            )
        if key in values:
            raise ConfigurationError(f"{context}: {key!r} is given twice.")
        values[key] = value
        # `check_keys` would detect this too, but might suggest a setting that entries cannot have.
        if key.replace("-", "_") not in TrainSettings.model_fields:
            per_entry = TrainSettings.model_fields.keys() - SHARED_FIELDS
            allowed = [field.replace("_", "-") for field in per_entry]
            raise unknown_name_error(f"{context}: setting", key, allowed)
    values = check_keys(values, f"{context}: setting")
    for field in values:
        if field in SHARED_FIELDS:
            option = field.replace("_", "-")
            hint = _HINTS.get(field, f"Give it once, as --{option}.")
            raise ConfigurationError(
                f"{context}: {option} is the same for all entries of a comparison. {hint}"
            )
    with _prefix_errors(context):
        parsed = TrainSettings.model_validate(values)
    return {field: getattr(parsed, field) for field in values}


@contextmanager
def _prefix_errors(context: str) -> Iterator[None]:
    try:
        yield
    except ValidationError as error:
        raise ConfigurationError(
            "\n".join(f"{context}: {line}" for line in format_validation_error(error))
        ) from error


def _format_value(value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:.12g}"
    return str(value)
