"""Writes the report of a comparison: a table for each condition, and a plot of the accuracies."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from itertools import cycle, starmap
from pathlib import Path

from lasgd.lab.compare.plan import ComparisonPlan, RunResult, first_crossing, to_cli_options
from lasgd.lab.recipe.display import OVERRUN_LIMIT
from lasgd.records.folder.run_info import environment, write_json_atomically
from lasgd.system.terminal import quote_command

TARGET_FRACTION = 0.95
"""The default target accuracy, as a fraction of the reference's final accuracy."""

_COLUMNS = ("entry", "lr", "seconds to target", "speed-up", "top-1, %", "samples/s", "waited, %")

_MARKERS = "xo+*#@%="
"""The characters that tell the entries apart in the terminal, where there may be no colors."""
_CHART_SIZE = (80, 20)  # columns and lines


def write_report(
    plan: ComparisonPlan, results: Sequence[RunResult], executed: Sequence[RunResult], out: Path
) -> str:
    """Writes report.md, accuracy.svg and results.json to `out`, and returns the report's tables.

    `executed` holds `results` and the runs of the learning rate search.
    """
    content = {
        "settings": plan.shared.model_dump(mode="json"),
        "environment": environment(),
        "runs": [asdict(result) for result in results],
        "executed": [asdict(result) for result in executed],
    }
    write_json_atomically(out / "results.json", content)
    _plot(plan, results, out / "accuracy.svg")

    lines = []
    for condition in plan.conditions:
        lines += _section(plan, condition, [run for run in results if run.condition == condition])
    tables = "\n".join(lines)
    report = (
        f"# Comparison with {plan.reference}\n\n"
        f"All runs have the options `{quote_command(to_cli_options(plan.shared))}`. Values are "
        f"means over the seeds {', '.join(map(str, plan.seeds))}, followed by their range.\n\n"
        f"![Top-1 accuracy against seconds](accuracy.svg)\n\n{tables}"
    )
    (out / "report.md").write_text(report, encoding="utf-8")
    return tables


def _section(plan: ComparisonPlan, condition: str, results: Sequence[RunResult]) -> list[str]:
    """Returns the heading, the table and the warnings for the results under one condition."""
    by_label = {
        entry.label: [run for run in results if run.label == entry.label] for entry in plan.entries
    }
    target = _target(plan, by_label[plan.reference])
    rows = [_COLUMNS, ["---"] * len(_COLUMNS), *_rows(plan, by_label, target)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    table = [f"| {' | '.join(starmap(str.ljust, zip(row, widths, strict=True)))} |" for row in rows]
    heading = f"## Condition {condition}"
    if target < math.inf:
        heading += f", target top-1 {100 * target:.1f} %"
    warnings = [f"- {warning}" for warning in dict.fromkeys(_warnings(plan, results))]
    return [heading, "", *table, "", *warnings, ""]


def _target(plan: ComparisonPlan, references: Sequence[RunResult]) -> float:
    """Returns the target accuracy, which is infinite if there is no reference to derive it from."""
    accuracies = [run.top1 for run in references if run.top1 is not None]
    default = TARGET_FRACTION * statistics.fmean(accuracies) if accuracies else math.inf
    return plan.target or default


def _rows(
    plan: ComparisonPlan, by_label: Mapping[str, Sequence[RunResult]], target: float
) -> Iterator[list[str]]:
    reference_s = _times_to(target, by_label[plan.reference])
    for entry in plan.entries:
        runs = by_label[entry.label]
        finished = [run for run in runs if run.error is None]
        times_s = _times_to(target, runs)
        # A mean over only the seeds that have reached the target would flatter the entry.
        seconds = f"reached by {len(times_s)} of {len(runs)}"
        speedup = "-"
        if len(times_s) == len(runs):
            seconds = _mean_and_range(times_s)
            if len(reference_s) == len(runs):
                speedup = f"{sum(reference_s) / sum(times_s):.2f}"
        lr = runs[0].lr or entry.overrides.get("lr", plan.shared.lr)
        yield [
            entry.label,
            f"{lr:g}" if finished else "-",
            seconds,
            speedup,
            _mean_and_range([100 * run.top1 for run in finished if run.top1 is not None]),
            _mean_and_range([run.samples / run.wall_s for run in finished]),
            _mean_and_range([100 * run.waited_s / run.wall_s for run in finished]),
        ]


def _times_to(target: float, runs: Sequence[RunResult]) -> list[float]:
    """Returns the seconds until the target accuracy, for each run that has reached it."""
    times_s = [first_crossing(run.metrics, target) for run in runs]
    return [time_s for time_s in times_s if time_s is not None]


def _mean_and_range(values: Sequence[float]) -> str:
    if not values:
        return "-"
    text = f"{statistics.fmean(values):,.1f}"
    if len(values) > 1:
        text += f" ({min(values):,.1f} to {max(values):,.1f})"
    return text


def _warnings(plan: ComparisonPlan, results: Sequence[RunResult]) -> Iterator[str]:
    """Yields the reasons not to trust a row of the table."""
    for run in results:
        if run.error is not None:
            yield f"{run.label} has failed with seed {run.seed}: {run.error}."
        if run.lr is not None and run.lr in (min(plan.lr_grid), max(plan.lr_grid)):
            yield f"The learning rate of {run.label} is at an end of --lr-grid. Extend the grid."
        if run.padding_overrun > OVERRUN_LIMIT:
            yield (
                f"The times of {run.label} are too long, because its steps have exceeded step=. "
                "Use a longer step, a smaller model or fewer ranks."
            )
    if not plan.lr_grid:
        yield "The learning rates are not tuned. For a fair comparison, give --lr-grid."


def _plot(plan: ComparisonPlan, results: Sequence[RunResult], path: Path) -> None:
    """Plots the accuracy of each run against time, with one panel for each condition."""
    from matplotlib.figure import Figure  # not at the top, because it would slow down --help

    figure = Figure(figsize=(8, 3.5 * len(plan.conditions)), layout="constrained")
    panels = figure.subplots(len(plan.conditions), squeeze=False)[:, 0]
    labels = [entry.label for entry in plan.entries]
    for run in results:
        axes = panels[plan.conditions.index(run.condition)]
        seconds = [line["wall_s"] for line in run.metrics]
        accuracies = [line["top1"] for line in run.metrics]
        label = run.label if run.seed == plan.seeds[0] else None
        axes.plot(seconds, accuracies, color=f"C{labels.index(run.label)}", label=label)
    for axes, condition in zip(panels, plan.conditions, strict=True):
        axes.set(title=condition, xlabel="seconds", ylabel="top-1 accuracy")
        axes.legend()
    figure.savefig(path)


def terminal_chart(plan: ComparisonPlan, results: Sequence[RunResult], condition: str) -> str:
    """Returns a chart in plain text of the accuracy against time, with the first seed."""
    import plotext  # not at the top, because it would slow down --help

    figure = plotext.figure
    figure.clear()
    figure.plot_size(*_CHART_SIZE)
    runs = [run for run in results if run.condition == condition and run.seed == plan.seeds[0]]
    legend = []
    for run, marker in zip(runs, cycle(_MARKERS)):
        evaluations = [line for line in run.metrics if line["top1"] is not None]
        if not evaluations:
            continue
        seconds = [line["wall_s"] for line in evaluations]
        percents = [100 * line["top1"] for line in evaluations]
        figure.draw(figure.signal(seconds, percents, marker=marker).lines())
        legend.append(f"{marker} {run.label}")
    if not legend:
        return ""
    figure.ruler("x").lim(0, None)
    figure.ruler("y").lim(0, 100)
    # The legend is not in the chart, because it would cover the curves.
    heading = f"Top-1 accuracy in % against seconds, condition {condition}:  {'   '.join(legend)}"
    return f"{heading}\n{figure.build().string(colorless=True)}"
