"""Writes the report's sentences: who reached the target first, and warnings about figures that cannot be relied on."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from lasgd.errors import counted
from lasgd.lab.compare.entry import YARDSTICK
from lasgd.lab.compare.figures import percent, seconds
from lasgd.lab.report.comparison_data import ComparisonData, Run, spread
from lasgd.lab.report.tables import ratio
from lasgd.recipe.display.live import OVERRUN_LIMIT

NEAR = 1.05
"""Times to target within this factor of the first count as equal: other seeds make such a difference."""

LATER_SHOWN = 3


def compared(source: ComparisonData) -> str:
    """A sentence about what was compared."""
    settings = source.results[0]["settings"]
    seeds = sorted({run.seed for run in source.runs})
    budget = next(
        (
            f"{settings[name]:,.12g} {name}"
            for name in ("samples", "seconds", "epochs")
            if settings.get(name) is not None
        ),
        "the default budget",
    )
    return (
        f"{counted(len(source.entries), 'algorithm')} on {settings['data']}, model {settings['model']}, "
        f"{counted(settings['ranks'], 'rank')}, batches of {settings['batch_size']}, {budget}; "
        f"{counted(len(source.conditions), 'condition')}, {counted(len(seeds), 'seed')}."
    )


def targets(source: ComparisonData) -> str:
    """A sentence about the target accuracy."""
    reached = ", ".join(f"{percent(top1)} in {condition}" for condition, top1 in source.targets.items())
    return f"Target: {'; '.join(source.rules)}: {reached}."


def reading(source: ComparisonData, condition: str) -> str:
    """A sentence about who reached the target first under one condition."""
    if source.targets[condition] is None:
        return f"there is no target, because no run of {source.reference} has finished."
    means, partly, never = {}, [], []
    for label in source.labels(condition):
        runs = source.finished(condition, label)
        reached = [run.figures["seconds_to_target"] for run in runs if run.figures["seconds_to_target"] is not None]
        found = spread(reached)
        if found and len(reached) == len(source.of(condition, label)):
            means[label] = found[0]
        elif found:
            partly.append(f"{label} ({len(reached)} of {len(source.of(condition, label))} seeds)")
        elif runs:
            never.append(label)
    said = []
    if means:
        first, *others = sorted(means, key=lambda label: means[label])
        level = [label for label in others if means[label] <= NEAR * means[first]]
        sentence = f"{first} reached the target first, after {seconds(means[first])}"
        if level:
            sentence += f", and {', '.join(level)} within {percent(NEAR - 1, 0)} of that time"
        found = ratio(source, condition, first)
        if first != source.reference and found is not None and source.reference in means:
            sentence += f"; {found} sooner than {source.reference} ({seconds(means[source.reference])})"
        later = [label for label in others if label not in level and label != source.reference]
        if later:
            named = [f"{label} ({means[label] / means[first]:.2f} x the time)" for label in later[:LATER_SHOWN]]
            more = len(later) - len(named)
            sentence += f"; then {', '.join(named)}" + (f" and {more} more" if more else "")
        said.append(sentence)
    if partly:
        said.append("with some seeds only: " + ", ".join(partly))
    if never:
        said.append("never reached by " + ", ".join(never))
    return f"{'; '.join(said) or 'no run has finished'}."


def warnings(source: ComparisonData) -> list[str]:
    """Reasons not to rely on some of the figures, the most serious first."""
    return [*_failures(source), *_doubts(source), *_grid(source), *_spread(source)]


def _failures(source: ComparisonData) -> Iterator[str]:
    for run in source.runs:
        status = run.figures["status"]
        if status in ("failed", "interrupted") or (status == "missing" and run.figures["error"]):
            word = "not run" if status == "missing" else status
            yield f"{_named(run)}: {word}: {run.figures['error'] or 'no reason given'}"
    missing = sum(run.figures["status"] == "missing" and not run.figures["error"] for run in source.runs)
    if missing:
        yield f"{counted(missing, 'run')} of {len(source.runs):,} not started: the same command continues with them."


def _doubts(source: ComparisonData) -> Iterator[str]:
    for label, condition, runs in source.groups():
        where = f"{label}, {condition}"
        if overruns := _overruns(runs):
            yield (
                f"{where}: in {len(overruns)} of {counted(len(runs), 'run')} up to {percent(max(overruns))} of the "
                f"steps took longer than the condition says (limit {percent(OVERRUN_LIMIT, 0)}): do not rely on the "
                "rates and times."
            )
        differing = [run for run in runs if run.figures["replicas_identical"] is False]
        if differing and source.entries[label]["algorithm"] != YARDSTICK:
            yield f"{where}: in {len(differing)} of {counted(len(runs), 'run')} the replicas differ at the end."
        if sick := sum(run.figures.get("health") or 0 for run in runs):
            yield f"{where}: in {counted(sick, 'case')} a rank held NaN or Inf or ran away, and adopted the mean."
    for condition in source.conditions:
        if overruns := _overruns(run for run in source.yardstick if run.condition == condition):
            yield (
                f"{condition}: in {counted(len(overruns), 'run')} without communication up to "
                f"{percent(max(overruns))} of the steps took longer than the condition says, so retention is too high."
            )
    emulation = {run.figures["link_emulation"] for run in source.runs if run.figures["link_emulation"]} - {"none"}
    if len(emulation) > 1:
        yield f"links were emulated in different ways: {', '.join(sorted(emulation))}."


def _overruns(runs: Iterable[Run]) -> list[float]:
    """The share of steps that took longer than the condition says, for each run in which it is above the limit."""
    shares = [run.figures["padding_overrun"] or 0.0 for run in runs if run.is_finished]
    return [share for share in shares if share > OVERRUN_LIMIT]


def _grid(source: ComparisonData) -> Iterator[str]:
    at_edge: dict[str, list[str]] = {}
    for trial in source.grid:
        if trial["at_edge"]:
            at_edge.setdefault(trial["algorithm"], []).append(f"{trial['lr']:g} in {trial['condition']}")
    for label, found in at_edge.items():
        yield (
            f"{label}: the best learning rate is at the edge of the grid ({', '.join(found)}); a better one may lie "
            "beyond."
        )


def _spread(source: ComparisonData) -> Iterator[str]:
    for label, condition, runs in source.groups():
        asked = len(source.of(condition, label))
        if len(runs) < asked:
            yield f"{label}, {condition}: {len(runs)} of {asked} seeds have finished, and means are over these."
    if len({run.seed for run in source.runs}) == 1:
        yield "there is only one seed, so differences may be due to chance."


def _named(run: Run) -> str:
    return f"{run.label}, {run.condition}, seed {run.seed}"
