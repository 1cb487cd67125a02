"""The command `lasgd compare`, which trains with several algorithms under several conditions, and writes a report."""

from __future__ import annotations

import math
import os
import shlex
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Group, Parameter
from pydantic import BaseModel, Field
from rich.console import Console
from rich.text import Text

from lasgd.cli import config as sources
from lasgd.cli.algorithm_specs import parse_entries
from lasgd.cli.checks import check, check_data_and_model
from lasgd.cli.nodes import refuse_nodes
from lasgd.cli.unexpected_errors import report_unexpected_errors
from lasgd.errors import ConfigurationError, unknown
from lasgd.lab.cluster.spec import ClusterSpec, parse_condition
from lasgd.lab.compare.entry import ComparisonEntry, options
from lasgd.lab.compare.plan import FILE, TARGET_FRACTION, ComparisonPlan, TuningMode, read_stored
from lasgd.lab.compare.progress import ComparisonProgress, table
from lasgd.lab.compare.runner import ComparisonResult, ComparisonRunner
from lasgd.processes.console import EscapingConsole
from lasgd.processes.output import escape_controls, fail_safe_output
from lasgd.processes.rank_process import INTERRUPTED
from lasgd.recipe.settings import Positive, Settings, WrittenCondition
from lasgd.run_folder.lock import new_run_path

DEFAULT_ALGORITHMS = "lasgd,sync_sgd"
DEFAULT_REFERENCE = "sync_sgd"

HELP = (
    "Run the same training with several algorithms, conditions and seeds, and write a report.\n\n"
    "Runs `lasgd train` once for every combination, one after another. To continue an interrupted comparison, give the "
    "same command again; you may add algorithms, conditions and seeds to it."
)

_OUT = "Folder for the results, new, or that of a comparison to continue. Default: runs/compare-TIME."
_HIDDEN = Parameter(parse=False, show=False)


class SharedSettings(Settings):
    """The settings that all runs of a comparison share. Those hidden from the command line differ between runs."""

    algorithm: Annotated[str, _HIDDEN] = "lasgd"
    condition: Annotated[WrittenCondition, _HIDDEN] = ClusterSpec()
    seed: Annotated[int, _HIDDEN] = 0
    evaluations: Annotated[int, Field(ge=0, le=10_000)] = 20
    """Number of times that the averaged model is saved during each run, to be evaluated after it."""
    checkpoints: Annotated[int, Field(ge=0, le=10_000)] = 0
    """Number of checkpoints to save during each run. An interrupted run starts again, so it needs none."""


_OF_A_RUN = {"algorithm": "--algorithms", "condition": "--condition", "seed": "--seeds"}


Words = Annotated[list[str], Parameter(show_default=",".join)]


class Scope(BaseModel):
    """What `lasgd compare` compares, in the words of its options."""

    algorithms: Words = Field(
        default=[DEFAULT_ALGORITHMS],
        description="Algorithms, separated by commas. Each may have settings of its own, as in "
        "lasgd,local_sgd:steps-per-round=10.",
    )
    condition: Words = ["fast"]
    """What is slow, as in `lasgd train --help`. Repeat the option for several conditions."""
    seeds: Words = ["0"]
    """Random seeds, separated by commas."""
    lr_grid: list[str] | None = Field(
        default=None,
        description="Learning rates to try, separated by commas. Each algorithm tries all of them with the first seed "
        "under each condition, and keeps the one with the lowest final loss. Default: all use --lr.",
    )
    tune: TuningMode = "real"
    """Whether --lr-grid is tried in real runs or in virtual time, by `lasgd simulate`."""
    target: float | None = Field(
        default=None,
        description="Top-1 accuracy, 0 to 1, for which the report tells how long each algorithm took. Default: "
        f"{TARGET_FRACTION:g} of what the reference reaches under the same condition.",
    )
    reference: str | None = Field(
        default=None,
        description="The algorithm that the report compares the others with. "
        f"Default: {DEFAULT_REFERENCE} if it takes part, otherwise the first.",
    )
    run_limit_s: Positive | None = None
    """Seconds after which a run is stopped and counts as failed. Default: no limit."""


def compare(
    *,
    scope: Annotated[Scope | None, Parameter(name="*", group=Group("What to compare", sort_key=0))] = None,
    out: Annotated[Path | None, Parameter(group=sources.FILES, help=_OUT)] = None,
    config: sources.ConfigFile = None,
    preset: sources.PresetName = None,
    settings: Annotated[SharedSettings | None, Parameter(name="*", group=Group("Settings", sort_key=2))] = None,
) -> int:
    """Compares, as `HELP` describes, and returns the exit code. Raises LasgdError."""
    if "RANK" in os.environ and "WORLD_SIZE" in os.environ:
        raise ConfigurationError("lasgd compare starts its own local ranks; it does not run under torchrun.")
    out, scope = out or new_run_path("compare"), scope or Scope()
    plan = planned(out, scope, config, settings, preset)
    console = EscapingConsole()
    with report_unexpected_errors(out), fail_safe_output():
        check_data_and_model(plan.shared)  # once, before any run: it unpacks an archive
        comparison = ComparisonRunner(plan, out, ComparisonProgress(console), scope.run_limit_s)
        console.print(Text(_announced(comparison.plan, out)), soft_wrap=True)
        outcome = comparison.run()
        return _conclude(outcome, comparison.plan, out, console)


def planned(
    out: Path, scope: Scope, config: Path | None = None, settings: Settings | None = None, preset: str | None = None
) -> ComparisonPlan:
    """The plan that the options describe. Raises ConfigurationError for what cannot work, before anything runs."""
    shared = _shared_settings(settings, config, preset)
    entries = parse_entries(scope.algorithms, shared)
    seeds = _parse_seeds(scope.seeds)
    if scope.tune == "virtual" and not scope.lr_grid:
        raise ConfigurationError("--tune virtual goes with --lr-grid, which lists the learning rates to try.")
    plan = ComparisonPlan(
        shared=shared,
        entries=entries,
        conditions=_parse_conditions(scope.condition),
        seeds=seeds,
        reference=_reference(scope.reference, entries, out),
        target=_checked_target(scope.target),
        lr_grid=_parse_grid(scope.lr_grid or []),
        tune=scope.tune,
        tuning_seed=seeds[0],
    )
    for name in plan.conditions:
        for entry in plan.entries:
            check(entry.settings(shared, name, seeds[0]))
    return plan.typed_as(_command(plan, out))


def _shared_settings(given: Settings | None, config: Path | None, preset: str | None) -> Settings:
    for name in () if config is None else sources.read_config(config):
        if name in _OF_A_RUN:
            raise ConfigurationError(
                f"{config}: config key {name!r} differs from run to run in a comparison. Remove it, and give "
                f"{_OF_A_RUN[name]}."
            )
    merged = sources.merged(given, config, kind=SharedSettings, preset=preset)
    refuse_nodes(merged)
    always = {"ranks": merged.world_size, "evaluations": merged.evaluations, "checkpoints": merged.checkpoints}
    return Settings.model_validate(merged.model_dump(exclude_unset=True) | always)


def _parse_conditions(texts: Sequence[str]) -> tuple[str, ...]:
    """Conditions by the names that they have in the results; two names for the same condition are refused."""
    found: dict[Any, str] = {}
    for text in texts:
        name = "+".join(word.strip() for word in text.casefold().split("+"))
        meaning = parse_condition(name)
        if meaning in found:
            raise ConfigurationError(f"--condition: {found[meaning]} and {name} are the same condition. Give it once.")
        found[meaning] = name
    return tuple(found.values())


def _parse_seeds(texts: Sequence[str]) -> tuple[int, ...]:
    seeds = []
    for word in _words(texts):
        if not (word.isascii() and word.isdecimal()) or int(word) >= 2**32:
            raise ConfigurationError(f"--seeds: {word!r} is no seed. Expected whole numbers from 0, as in 0,1,2.")
        seeds.append(int(word))
    return _each_once(seeds, "--seeds")


def _parse_grid(texts: Sequence[str]) -> tuple[float, ...]:
    grid = []
    for word in _words(texts):
        try:
            lr = float(word)
        except ValueError:
            lr = math.nan
        if not 0 < lr < math.inf:
            raise ConfigurationError(
                f"--lr-grid: {word!r} is no learning rate. Expected numbers above 0, as in 0.05,0.1,0.2."
            )
        grid.append(lr)
    return tuple(sorted(_each_once(grid, "--lr-grid")))


def _words(texts: Iterable[str]) -> list[str]:
    return [word.strip() for text in texts for word in text.split(",")]


def _each_once(values: list[Any], what: str) -> tuple[Any, ...]:
    for value in values:
        if values.count(value) > 1:
            raise ConfigurationError(f"{what}: {value:g} is given twice.")
    return tuple(values)


def _checked_target(target: float | None) -> float | None:
    if target is not None and not 0 < target <= 1:
        hint = f" Did you mean {target / 100:g}?" if 1 < target <= 100 else ""
        raise ConfigurationError(f"--target: must be above 0 and at most 1, got {target:g}.{hint}")
    return target


def _reference(asked: str | None, entries: Sequence[ComparisonEntry], out: Path) -> str:
    """The label of the reference, which is among this call's entries or those that are in the folder already."""
    labels = [entry.label for entry in entries]
    stored: Mapping[str, Any] = read_stored(out) if (out / FILE).exists() else {}
    known = labels + [entry["label"] for call in stored.get("asked", ()) for entry in call["entries"]]
    if asked is not None and asked not in known:
        raise unknown("--reference: entry", asked, known)
    if asked is None and stored.get("reference") in known:
        return stored["reference"]
    return asked or (DEFAULT_REFERENCE if DEFAULT_REFERENCE in known else labels[0])


def _command(plan: ComparisonPlan, out: Path) -> str:
    """The command line that leads to this plan."""
    words = ["lasgd", "compare", "--algorithms", ",".join(entry.label.partition(" (")[0] for entry in plan.entries)]
    for condition in plan.conditions:
        words += ["--condition", condition]
    words += ["--seeds", ",".join(map(str, plan.seeds))]
    if plan.lr_grid:
        words += ["--lr-grid", ",".join(f"{lr:.12g}" for lr in plan.lr_grid), "--tune", plan.tune]
    if plan.target is not None:
        words += ["--target", f"{plan.target:g}"]
    return shlex.join([*words, "--reference", plan.reference, *options(plan.shared), "--out", str(out)])


def _announced(plan: ComparisonPlan, out: Path) -> str:
    lines = [
        f"comparing {', '.join(entry.label for entry in plan.entries)}: {plan.shared.model} on {plan.shared.data}, "
        f"{plan.shared.ranks} ranks, conditions {', '.join(plan.conditions)}, seeds "
        f"{', '.join(map(str, plan.seeds))}; results go to {out}"
    ]
    untuned = [entry.label for entry in plan.entries if plan.lr_grid and "lr" in entry.overrides]
    if untuned:
        lines.append(f"not tuned, because their learning rate is given: {', '.join(untuned)}")
    return "\n".join(lines)


def _conclude(outcome: ComparisonResult, plan: ComparisonPlan, out: Path, console: Console) -> int:
    """Writes the report, prints the table and how the comparison ended, and returns the exit code."""
    from lasgd.lab.report.writer import write  # needs the extra `compare`, which `lasgd train` does without

    runs = outcome.results["runs"]
    if any(run["status"] == "finished" for run in runs):
        console.print()
        console.print(table([run for run in runs if run["status"] != "missing"]))
    paths = write([out], out)
    console.print(Text(f"report: {', '.join(map(str, paths))}"), soft_wrap=True)
    if outcome.interrupted:
        print(escape_controls(f"interrupted; go on with: {plan.command}"), file=sys.stderr)
        return INTERRUPTED
    if failed := outcome.failed:
        first = failed[0]
        complaint = (
            f"lasgd: {len(failed)} of {len(runs)} runs did not finish, the first is {first['algorithm']}, "
            f"{first['condition']}, seed {first['seed']}: {first['error'] or first['status']}. Give the same command "
            "again to repeat them."
        )
        print(escape_controls(complaint), file=sys.stderr)
        return 1
    return 0
