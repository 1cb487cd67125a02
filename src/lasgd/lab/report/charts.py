"""Plots the charts of a report as inline SVG that follows the page's light or dark mode.

matplotlib only supports fixed colours, so charts are drawn with placeholders that are then replaced
by CSS variables. Algorithms differ in colour, dash pattern and marker, so that colour-blind readers
can distinguish them too.
"""

from __future__ import annotations

import html
import io
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import matplotlib
import numpy as np
from matplotlib.figure import Figure

from lasgd.lab.compare.formatting import format_percent
from lasgd.lab.report.comparison_data import ComparisonData, mean_min_max

LIGHT_COLOURS = ("#0b62a8", "#c4480a", "#0a7d5c", "#a23b80", "#2b8cc4", "#8a6d00", "#4a4a4a")
DARK_COLOURS = ("#5aa9f0", "#ff9152", "#35c69c", "#e88bc6", "#9fd8ff", "#e2c93c", "#d0d0d0")
"""Blue, vermilion, green, purple, sky, ochre and grey, after Okabe and Ito, for light and for dark
backgrounds."""

_DASHES = ("", "5 2.5", "1.5 2")
_MARKERS = ("o", "s", "^", "D", "v", "P", "X", "<", ">", "p", "h", "*", "d", "8")
_HATCHES = ("", "////", "....")

_TEXT = "#010203"
_GRID = "#040506"
"""Placeholders for the colours of text and of grid lines."""

_CURVE_POINTS = 80  # on a curve that is averaged over seeds
_MAX_MARKED_POINTS = 30  # longer curves have no markers
_MAX_TICK_LABEL_LENGTH = 18  # longer names of conditions are wrapped
_X_LABELS = {
    "wall_s": "seconds of training",
    "elapsed_s": "seconds",
    "samples": "samples of all ranks",
}
_RC_PARAMS: Any = {
    "svg.hashsalt": "lasgd",
    "svg.fonttype": "none",
    "font.size": 9,
    "axes.edgecolor": _TEXT,
    "axes.labelcolor": _TEXT,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.linewidth": 0.6,
    "axes.grid": True,
    "axes.axisbelow": True,
    "xtick.color": _TEXT,
    "ytick.color": _TEXT,
    "xtick.major.width": 0.6,
    "ytick.major.width": 0.6,
    "text.color": _TEXT,
    "grid.color": _GRID,
    "grid.linewidth": 0.6,
    "hatch.linewidth": 0.8,
}


class PlotStyle:
    """The colour, dash pattern, marker and hatching that identify one entry in all charts."""

    def __init__(self, index: int):
        pattern = index // len(LIGHT_COLOURS) % len(_DASHES)
        colour = index % len(LIGHT_COLOURS)
        self.index = index
        self.marker = _MARKERS[index % len(_MARKERS)]
        # matplotlib draws with the placeholder, which `inline_svg` replaces with the variable.
        self.colour = f"#0a0b{colour:02x}"
        self.css_colour = f"var(--c{colour})"
        self.dashes = _DASHES[pattern]
        self.hatch = _HATCHES[pattern]
        linestyle: Any = "-"
        if self.dashes:
            linestyle = (0, tuple(map(float, self.dashes.split())))
        self.line_options = {
            "color": self.colour,
            "linestyle": linestyle,
            "linewidth": 1.6,
            "markersize": 3,
        }


Styles = Mapping[str, PlotStyle]
MetricsLog = Sequence[Mapping[str, Any]]


def assign_styles(labels: Iterable[str]) -> Styles:
    """Returns a distinct plot style for each label, determined by its position."""
    return {label: PlotStyle(index) for index, label in enumerate(labels)}


def plot_logs(logs: Mapping[str, MetricsLog], x_key: str, y_key: str, y_label: str) -> str | None:
    """Plots `y_key` against `x_key` with one line per named log.

    Returns SVG, or None if no log has two points.
    """
    axes = _create_axes(y_label)
    for label, style in assign_styles(logs).items():
        points = _extract_points(logs[label], x_key, y_key)
        if len(points) < 2:
            continue
        x, y = zip(*points, strict=True)
        marker = style.marker if len(points) <= _MAX_MARKED_POINTS else None
        axes.plot(x, y, label=label, marker=marker, **style.line_options)
    if len(axes.lines) > 1:
        axes.legend(frameon=False, labelcolor=_TEXT)
    if x_key == "elapsed_s":  # otherwise small changes in throughput look large
        axes.set_ylim(bottom=0)
    _format_x_axis(axes, x_key)
    return _to_svg(axes, f"{y_label.capitalize()} against {_X_LABELS[x_key]}.")


def plot_accuracy(data: ComparisonData, condition: str, styles: Styles, x_key: str) -> str | None:
    """Plots each algorithm's top-1 accuracy against time or samples.

    Returns SVG, or None without evaluations.
    """
    axes = _create_axes("top-1", size=(5.2, 3.4), in_percent=True)
    for label, style in styles.items():
        curves = [
            _extract_points(run.metrics, x_key, "top1")
            for run in data.finished_runs(condition, label)
        ]
        _plot_mean_and_range(axes, curves, style, len(styles))
    target = data.targets.get(condition)
    if axes.has_data() and target is not None:
        axes.axhline(target, color=_TEXT, linewidth=0.9, linestyle=(0, (2, 2)))
        text = f"target {format_percent(target)}"
        axes.text(0.01, target, text, transform=axes.get_yaxis_transform(), va="bottom", fontsize=8)
    _format_x_axis(axes, x_key)
    return _to_svg(
        axes,
        f"Top-1 against {_X_LABELS[x_key]}, condition {condition}, with a line for each algorithm.",
    )


def plot_consensus(data: ComparisonData, condition: str, styles: Styles) -> str | None:
    """Plots the distance of the replicas from their mean against samples.

    Returns SVG, or None if not measured.
    """
    axes = _create_axes("distance from the mean")
    for label, style in styles.items():
        curves = []
        for run in data.finished_runs(condition, label):
            points = _extract_points(run.metrics, "samples", "consensus")
            # A distance of 0 cannot be shown on a logarithmic axis.
            curves.append([(x, y) for x, y in points if y > 0])
        _plot_mean_and_range(axes, curves, style, len(styles))
    axes.set_yscale("log")
    lowest, highest = axes.get_ylim()
    axes.yaxis.set_major_formatter("{x:g}")
    # On a long axis, the labels of the minor ticks would overlap.
    minor_format = "{x:g}" if highest < 30 * lowest else ""
    axes.yaxis.set_minor_formatter(minor_format)
    _format_x_axis(axes, "samples")
    return _to_svg(axes, f"Consensus distance against samples, condition {condition}.")


def plot_staleness(data: ComparisonData, condition: str, styles: Styles) -> str | None:
    """Plots a histogram of how many steps late each algorithm applied averages.

    Returns SVG, or None without data.
    """
    axes = _create_axes("fraction of merges", in_percent=True)
    for label, style in styles.items():
        counts: Counter[str] = Counter()
        for run in data.finished_runs(condition, label):
            for rank in run.ranks:
                counts.update(rank["staleness_steps"].get("histogram"))
        total = counts.total()
        if total:
            steps = range(min(map(int, counts)), max(map(int, counts)) + 2)
            fractions = [counts[str(step)] / total for step in steps]
            axes.step(steps, fractions, where="mid", **style.line_options)
    axes.locator_params(axis="x", nbins=6, integer=True)
    axes.set(xlabel="staleness, local steps", ylim=(0, None))
    return _to_svg(axes, f"Histogram of staleness, condition {condition}.")


def plot_bars(data: ComparisonData, styles: Styles, key: str, y_label: str) -> str | None:
    """Plots the statistic `key` in percent, one bar per algorithm and cluster condition.

    Returns SVG, or None.
    """
    groups = {condition: data.labels(condition) for condition in data.conditions}
    slots = len(groups) * max(map(len, groups.values()), default=0)
    width_inches = max(3.6, min(9.5, 0.16 * slots + 2.0))
    axes = _create_axes(y_label, size=(width_inches, 2.6), in_percent=True)
    for position, (condition, labels) in enumerate(groups.items()):
        for index, label in enumerate(labels):
            summary = mean_min_max(run.stats[key] for run in data.finished_runs(condition, label))
            if summary is None:
                continue
            # The bars of one condition fill 0.8 of the distance between two conditions.
            width = 0.8 / len(labels)
            x = position - 0.4 + (index + 0.5) * width
            _plot_bar(axes, x, width, summary, styles[label])
    axes.set_xticks(range(len(groups)), [_wrap_condition(name) for name in groups])
    axes.tick_params(axis="x", length=0)
    axes.grid(axis="x", visible=False)
    axes.set_ylim(bottom=0)
    return _to_svg(
        axes,
        f"Bars with the {y_label} by condition and algorithm; lines show the range over seeds.",
    )


def _plot_bar(
    axes: Any, x: float, width: float, summary: tuple[float, float, float], style: PlotStyle
) -> None:
    """Plots a bar for the mean, and a line from the minimum to the maximum."""
    mean, low, high = summary
    axes.bar(
        x, mean, width * 0.86, color=style.colour, hatch=style.hatch, edgecolor=_GRID, linewidth=0
    )
    axes.vlines(x, low, high, color=_TEXT, linewidth=0.8)


def _wrap_condition(name: str) -> str:
    if len(name) <= _MAX_TICK_LABEL_LENGTH:
        return name
    return name.replace("+", "+\n")


def _extract_points(log: MetricsLog, x_key: str, y_key: str) -> list[tuple[float, float]]:
    return [(line[x_key], line[y_key]) for line in log if line.get(y_key) is not None]


def _plot_mean_and_range(
    axes: Any, curves: Sequence[Sequence[Any]], style: PlotStyle, num_bands: int
) -> None:
    """Plots the mean of curves as a line and their range as a band, fainter if there are many."""
    lines = [np.array(sorted(points), dtype=float) for points in curves if points]
    if not lines:
        return
    # The curves are averaged only where all of them have values.
    begin = max(line[0, 0] for line in lines)
    end = min(line[-1, 0] for line in lines)
    if len(lines) == 1 or end <= begin:
        for line in lines:
            axes.plot(line[:, 0], line[:, 1], marker=style.marker, **style.line_options)
        return
    x = np.linspace(begin, end, _CURVE_POINTS)
    y = np.stack([np.interp(x, line[:, 0], line[:, 1]) for line in lines])
    axes.fill_between(
        x, y.min(0), y.max(0), color=style.colour, alpha=min(0.2, 0.9 / num_bands), linewidth=0
    )
    axes.plot(
        x, y.mean(0), marker=style.marker, markevery=(4 + style.index % 8, 16), **style.line_options
    )


def _create_axes(
    y_label: str, size: tuple[float, float] = (5.2, 3.0), in_percent: bool = False
) -> Any:
    with matplotlib.rc_context(_RC_PARAMS):
        axes = Figure(figsize=size, layout="constrained").add_subplot(ylabel=y_label)
    if in_percent:
        axes.yaxis.set_major_formatter(lambda value, _: format_percent(value, 0))
    return axes


def _format_x_axis(axes: Any, x_key: str) -> None:
    axes.set(xlabel=_X_LABELS[x_key], xlim=(0, None))
    axes.xaxis.set_major_formatter("{x:,.10g}")
    axes.locator_params(axis="x", nbins=6)


def _to_svg(axes: Any, description: str) -> str | None:
    """Returns inline SVG with a `description` for screen readers, or None if the chart is empty."""
    if not axes.has_data():
        return None
    buffer = io.StringIO()
    with matplotlib.rc_context(_RC_PARAMS):
        axes.figure.savefig(buffer, format="svg", transparent=True)
    return inline_svg(buffer.getvalue(), description)


def inline_svg(text: str, description: str) -> str:
    """Minifies matplotlib's SVG for use in HTML, and replaces its colours with CSS variables."""
    text = text[text.index("<svg") :]
    text = re.sub(r"<metadata>.*?</metadata>", "", text, flags=re.DOTALL)
    text = re.sub(r"<!--.*?-->", "", text, flags=re.DOTALL)
    used_ids = set(re.findall(r'(?:url\(#|href="#)([^)"]+)', text))
    text = re.sub(r' id="([^"]+)"', lambda match: match[0] if match[1] in used_ids else "", text)
    # A hundredth of a point is finer than any screen. Numbers between tags are labels and are not
    # rounded.
    text = re.sub(r"<[^>]*>", lambda tag: re.sub(r"(\d+\.\d\d)\d+", r"\1", tag[0]), text)
    text = re.sub(r"\s*\n\s*", "\n", text)
    text = re.sub(r"font: ([\d.]+)px [^;\"]*", r"font-size: \1px", text)
    text = text.replace(_TEXT, "var(--text)").replace(_GRID, "var(--grid)")
    text = re.sub(r"#0a0b(\d\d)", lambda match: f"var(--c{int(match[1], 16)})", text)
    root = re.match(r'<svg [^>]*(viewBox="[^"]*")[^>]*>', text)
    assert root is not None
    width = float(root[1].split()[2])
    # The declaration of the xlink namespace is omitted, because HTML5 does not need it.
    return (
        f'<svg class="chart" {root[1]} style="max-width: {1.5 * width:.0f}px" role="img" '
        f'aria-label="{html.escape(description)}">{text[root.end() :].strip()}'
    )
