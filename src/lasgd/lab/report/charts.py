"""Draws the report's curves and bars, each as inline SVG."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from lasgd.lab.compare.figures import percent
from lasgd.lab.report.comparison_data import ComparisonData, Run, spread
from lasgd.lab.report.looks import FAINT, INK, Look, figure, svg

POINTS = 80  # of a curve that is a mean over seeds
_AXES = {"wall_s": "seconds of training", "samples": "samples of all ranks"}


def curves(source: ComparisonData, condition: str, looks: dict[str, Look], over: str) -> str | None:
    """Top-1 accuracy over seconds or samples under one condition; None where no run was evaluated."""
    made, axes = figure(5.2, 3.4)
    labels = source.labels(condition)
    drawn = [
        _band(
            axes,
            [run.metrics for run in source.finished(condition, label)],
            over,
            name="top1",
            look=looks[label],
            among=len(labels),
        )
        for label in labels
    ]
    if not any(drawn):
        return None
    target = source.targets.get(condition)
    if target is not None:
        axes.axhline(target, color=INK, linewidth=0.9, linestyle=(0, (2, 2)))
        axes.annotate(
            f"target {percent(target)}",
            (0, target),
            xycoords=("axes fraction", "data"),
            xytext=(3, 2),
            textcoords="offset points",
            fontsize=8,
        )
    axes.set_ylabel("top-1")
    axes.yaxis.set_major_formatter(lambda value, _: percent(value, 0))
    _label_x(axes, over)
    return svg(made, f"Top-1 against {_AXES[over]}, condition {condition}, with a line for each algorithm.")


def consensus(source: ComparisonData, condition: str, looks: dict[str, Look]) -> str | None:
    """The distance of the replicas from their mean over samples; None where no run has measured it."""
    made, axes = figure(5.2, 3.0)
    drawn = False
    for label in source.labels(condition):
        lines = [
            [line for line in run.metrics if (line.get("consensus") or 0) > 0]
            for run in source.finished(condition, label)
        ]
        drawn |= _band(
            axes, lines, over="samples", name="consensus", look=looks[label], among=len(source.labels(condition))
        )
    if not drawn:
        return None
    axes.set_yscale("log")
    lowest, highest = axes.get_ylim()
    axes.yaxis.set_major_formatter(lambda value, _: f"{value:g}")
    # Ticks between powers of ten have labels only on a short axis: on a long one the labels would overlap.
    axes.yaxis.set_minor_formatter(lambda value, _: f"{value:g}" if highest < 30 * lowest else "")
    axes.set_ylabel("distance from the mean")
    _label_x(axes, "samples")
    return svg(made, f"Consensus distance against samples, condition {condition}.")


def histogram(source: ComparisonData, condition: str, looks: dict[str, Look]) -> str | None:
    """The share of merges with each staleness; None where no run has counted them."""
    made, axes = figure(5.2, 3.0)
    drawn = False
    for label in source.labels(condition):
        counts: dict[int, int] = {}
        for run in source.finished(condition, label):
            for rank in run.record.get("ranks", ()):
                for steps, merges in (rank["staleness_steps"].get("histogram") or {}).items():
                    counts[int(steps)] = counts.get(int(steps), 0) + merges
        total = sum(counts.values())
        if not total:
            continue
        drawn, look = True, looks[label]
        steps = np.arange(min(counts), max(counts) + 2)
        shares = np.array([counts.get(int(step), 0) / total for step in steps])
        axes.plot(steps, shares, drawstyle="steps-mid", color=look.colour, linestyle=look.line, linewidth=1.6)
    if not drawn:
        return None
    _few_ticks(axes, whole=True)
    axes.set_xlabel("staleness, local steps")
    axes.set_ylabel("share of merges")
    axes.set_ylim(bottom=0)
    axes.yaxis.set_major_formatter(lambda value, _: percent(value, 0))
    return svg(made, f"Histogram of staleness, condition {condition}.")


def bars(source: ComparisonData, looks: dict[str, Look], of: Callable[[Run], float | None], name: str) -> str | None:
    """A bar with the share `of(run)` for each entry and condition; None where no run has it."""
    conditions = [condition for condition in source.conditions if source.labels(condition)]
    most = max((len(source.labels(condition)) for condition in conditions), default=0)
    made, axes = figure(max(3.6, min(9.5, 0.16 * most * len(conditions) + 2.0)), 2.6)
    drawn = False
    for place, condition in enumerate(conditions):
        labels = source.labels(condition)
        width = 0.8 / max(1, len(labels))
        for index, label in enumerate(labels):
            found = spread([of(run) for run in source.finished(condition, label)])
            if found is None:
                continue
            drawn, look = True, looks[label]
            middle, low, high = found
            x = place - 0.4 + (index + 0.5) * width
            axes.bar(x, middle, width * 0.86, color=look.colour, hatch=look.hatch, edgecolor=FAINT, linewidth=0)
            axes.vlines(x, low, high, color=INK, linewidth=0.8)
    if not drawn:
        return None
    names = [condition if len(condition) <= 18 else condition.replace("+", "+\n") for condition in conditions]
    axes.set_xticks(range(len(conditions)), names)
    axes.tick_params(axis="x", length=0)
    axes.grid(axis="x", visible=False)
    axes.set_ylabel(name)
    axes.set_ylim(bottom=0)
    axes.yaxis.set_major_formatter(lambda value, _: percent(value, 0))
    return svg(made, f"Bars with the {name} by condition and algorithm; lines show the range over seeds.")


def _label_x(axes: Any, over: str) -> None:
    axes.set_xlabel(_AXES[over])
    axes.set_xlim(left=0)
    axes.xaxis.set_major_formatter(lambda value, _: f"{value:,.10g}")
    _few_ticks(axes)


def _few_ticks(axes: Any, whole: bool = False) -> None:
    from matplotlib.ticker import MaxNLocator

    axes.xaxis.set_major_locator(MaxNLocator(nbins=6, integer=whole))


def _band(axes: Any, runs: Sequence[Sequence[Any]], over: str, name: str, look: Look, among: int) -> bool:
    """Draws the mean over seeds as a line, and the range as a band; returns whether there was anything to draw.

    The bands are fainter the more entries (`among`) share the axes.
    """
    lines = []
    for metrics in runs:
        points = [(line[over], line[name]) for line in metrics if line.get(name) is not None]
        if points:
            lines.append(np.array(sorted(points), dtype=float))
    if not lines:
        return False
    begin, end = max(line[0, 0] for line in lines), min(line[-1, 0] for line in lines)
    style = {"color": look.colour, "linestyle": look.line, "linewidth": 1.6}
    if len(lines) == 1 or end <= begin:
        for line in lines:
            axes.plot(line[:, 0], line[:, 1], marker=look.marker, markersize=3, **style)
        return True
    x = np.linspace(begin, end, POINTS)
    values = np.stack([np.interp(x, line[:, 0], line[:, 1]) for line in lines])
    axes.fill_between(x, values.min(0), values.max(0), color=look.colour, alpha=min(0.2, 0.9 / among), linewidth=0)
    axes.plot(x, values.mean(0), marker=look.marker, markersize=3.2, markevery=(4 + look.index % 8, 16), **style)
    return True
