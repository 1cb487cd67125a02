"""The text at the top of a comparison report: the setup, the ranking, and warnings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from lasgd.lab.compare.formatting import format_percent, format_seconds
from lasgd.lab.compare.plan import BASELINE
from lasgd.lab.report.comparison_data import ComparedRun, ComparisonData
from lasgd.library.common.errors import format_count
from lasgd.recipe.display.live import OVERRUN_LIMIT

TIE_FACTOR = 1.05
"""Times to target within this factor of the fastest count as a tie, because seeds vary by about
that much."""

MAX_RUNNERS_UP = 3


def describe_setup(data: ComparisonData) -> str:
    """Returns a sentence that names the dataset, model, budget and scope of a comparison."""
    settings = data.results[0]["settings"]
    seeds = sorted({run.seed for run in data.runs})
    budget = "the default budget"
    for unit in ("samples", "seconds", "epochs"):
        if settings.get(unit) is not None:
            budget = f"{settings[unit]:,.12g} {unit}"
            break
    return (
        f"{format_count(len(data.entries), 'algorithm')} on {settings['data']}, model "
        f"{settings['model']}, {format_count(settings['ranks'], 'rank')}, batches of "
        f"{settings['batch_size']}, {budget}; {format_count(len(data.conditions), 'condition')}, "
        f"{format_count(len(seeds), 'seed')}."
    )


def describe_targets(data: ComparisonData) -> str:
    """Returns a sentence that states each condition's target accuracy and how it was chosen."""
    accuracies = ", ".join(
        f"{format_percent(top1)} in {condition}" for condition, top1 in data.targets.items()
    )
    rules = dict.fromkeys(results["target"]["rule"] for results in data.results)
    return f"Target: {'; '.join(rules)}: {accuracies}."


def describe_ranking(data: ComparisonData, condition: str) -> str:
    """Returns a sentence that ranks the entries by their time to target under one condition."""
    if data.targets[condition] is None:
        return f"there is no target, because no run of {data.reference} has finished."
    means = {}
    partial = []
    unreached = []
    for label in data.labels(condition):
        times = data.times_to_target(condition, label)
        planned = len(data.planned_runs(condition, label))
        if len(times) == planned:
            means[label] = sum(times.values()) / planned
        elif times:
            partial.append(f"{label} ({len(times)} of {planned} seeds)")
        elif data.finished_runs(condition, label):
            unreached.append(label)
    clauses = []
    if means:
        clauses.append(_describe_order(data, condition, means))
    if partial:
        clauses.append("with some seeds only: " + ", ".join(partial))
    if unreached:
        clauses.append("never reached by " + ", ".join(unreached))
    return f"{'; '.join(clauses) or 'no run has finished'}."


def _describe_order(data: ComparisonData, condition: str, means: dict[str, float]) -> str:
    """Describes the order of the entries in `means`, which holds their mean seconds to target."""
    first, *others = sorted(means, key=lambda label: means[label])
    sentence = f"{first} reached the target first, after {format_seconds(means[first])}"

    tied = [label for label in others if means[label] <= TIE_FACTOR * means[first]]
    if tied:
        margin = format_percent(TIE_FACTOR - 1, 0)
        sentence += f", and {', '.join(tied)} within {margin} of that time"

    speedup, seeds = data.speedup(condition, first)
    if first != data.reference and seeds and data.reference in means:
        reference_time = format_seconds(means[data.reference])
        sentence += f"; {speedup:.2f} x faster than {data.reference} ({reference_time})"

    slower = [label for label in others if label not in tied and label != data.reference]
    if slower:
        runners_up = [
            f"{label} ({means[label] / means[first]:.2f} x the time)"
            for label in slower[:MAX_RUNNERS_UP]
        ]
        sentence += f"; then {', '.join(runners_up)}"
    if len(slower) > MAX_RUNNERS_UP:
        sentence += f" and {len(slower) - MAX_RUNNERS_UP} more"
    return sentence


def find_warnings(data: ComparisonData) -> list[str]:
    """Returns warnings about failed runs and unreliable results, most serious first."""
    return [
        *_failure_warnings(data),
        *_validity_warnings(data),
        *_grid_warnings(data),
        *_seed_warnings(data),
    ]


def _failure_warnings(data: ComparisonData) -> Iterator[str]:
    for run in data.runs:
        status = run.stats["status"]
        error = run.stats["error"]
        name = f"{run.label}, {run.condition}, seed {run.seed}"
        if status in ("failed", "interrupted"):
            yield f"{name}: {status}: {error or 'no reason given'}"
        elif status == "missing" and error:
            yield f"{name}: not run: {error}"
    missing = sum(run.stats["status"] == "missing" and not run.stats["error"] for run in data.runs)
    if missing:
        yield (
            f"{format_count(missing, 'run')} of {len(data.runs):,} not started: the same command "
            "continues with them."
        )


def _validity_warnings(data: ComparisonData) -> Iterator[str]:
    for label, condition, runs in data.groups():
        name = f"{label}, {condition}"
        overruns = _overruns(runs)
        if overruns:
            yield (
                f"{name}: in {len(overruns)} of {format_count(len(runs), 'run')} up to "
                f"{format_percent(max(overruns))} of the steps took longer than emulated (limit "
                f"{format_percent(OVERRUN_LIMIT, 0)}): do not rely on the rates and times."
            )
        differing = [run for run in runs if run.stats["replicas_identical"] is False]
        # Independent ranks never average, so their replicas are expected to differ.
        if differing and data.entries[label]["algorithm"] != BASELINE.algorithm:
            yield (
                f"{name}: in {len(differing)} of {format_count(len(runs), 'run')} the replicas "
                "differ at the end."
            )
        recoveries = sum(run.stats.get("health") or 0 for run in runs)
        if recoveries:
            yield (
                f"{name}: in {format_count(recoveries, 'case')} a rank held NaN or Inf or "
                "diverged, and was reset."
            )
    for condition in data.conditions:
        overruns = _overruns(run for run in data.baseline_runs if run.condition == condition)
        if overruns:
            yield (
                f"{condition}: in {format_count(len(overruns), 'run')} without communication up to "
                f"{format_percent(max(overruns))} of the steps took longer than emulated, so "
                "retention is too high."
            )
    emulation = data.link_emulations - {"none"}
    if len(emulation) > 1:
        yield f"links were emulated in different ways: {', '.join(sorted(emulation))}."


def _overruns(runs: Iterable[ComparedRun]) -> list[float]:
    """Returns the fractions of steps that exceeded the emulated time, where they are too high."""
    fractions = [run.stats["padding_overrun"] or 0.0 for run in runs if run.is_finished]
    return [fraction for fraction in fractions if fraction > OVERRUN_LIMIT]


def _grid_warnings(data: ComparisonData) -> Iterator[str]:
    at_edge: dict[str, list[str]] = {}
    for trial in data.lr_trials:
        if trial["at_edge"]:
            at_edge.setdefault(trial["algorithm"], []).append(
                f"{trial['lr']:g} in {trial['condition']}"
            )
    for label, rates in at_edge.items():
        yield (
            f"{label}: the best learning rate is at the edge of the grid ({', '.join(rates)}); "
            "try a wider grid."
        )


def _seed_warnings(data: ComparisonData) -> Iterator[str]:
    for label, condition, runs in data.groups():
        planned = len(data.planned_runs(condition, label))
        if len(runs) < planned:
            yield (
                f"{label}, {condition}: {len(runs)} of {planned} seeds have finished, and means "
                "are over these."
            )
    if len({run.seed for run in data.runs}) == 1:
        yield "there is only one seed, so differences may be due to chance."
