"""Draws the figures of the documentation from the stored results.

python benchmarks/figures.py             all figures
python benchmarks/figures.py speedup     one figure, by name
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from shared import converged_results, paper_report, paper_setups
from shared.ddp_blocks import IMAGENET_LABELS
from shared.development_speedups import speedups_by_mix
from shared.drawing import BLUE, GREEN, GREY, IMAGES, ORANGE, PURPLE, pyplot, save
from shared.paper_report import STYLES, PaperResults
from shared.reporting import read_results

Measurements = Mapping[str, Any]
"""The `figures` of a stored result."""

# The README's figure

IMAGENET_STYLES = {
    "reference": {"color": BLUE, "linestyle": ":"},
    "lasgd": {"color": ORANGE, "linewidth": 2.8},
    "alone": {"color": GREY},
    "powersgd:4": {"color": PURPLE},
    "fp16": {"color": GREEN},
    "ddp": {"color": BLUE},
}


def imagenet_data(measurements: Measurements) -> dict[str, Any]:
    """Returns the curve of each method with seed 1, which is the seed that all of them have."""
    return {method: measurements["runs"][f"{method} | 1"]["curve"] for method in IMAGENET_STYLES}


def draw_imagenet(curves: Mapping[str, Any], path: Path) -> None:
    """Plots the accuracy against the time since the start of the command."""
    figure, axes = pyplot().subplots(figsize=(9.6, 3.6), layout="constrained")
    for method, curve in curves.items():
        minutes = [0] + [seconds / 60 for seconds, _ in curve]
        top1 = [5] + [accuracy for _, accuracy in curve]  # chance, with 20 classes
        label = f"{IMAGENET_LABELS[method]}: {top1[-1]:.1f} % in {minutes[-1]:.1f} min"
        axes.plot(minutes, top1, marker="o", markevery=[-1], label=label, **IMAGENET_STYLES[method])
    axes.set(xlabel="minutes", ylabel="top-1 accuracy, %", xlim=(0, 5), ylim=(0, 60))
    figure.legend(loc="outside right center", frameon=False, labelcolor="linecolor")
    save(figure, path, curves)


# Scripts that call `attach`

MIX_STYLES = {
    "4 ranks": ("four equal machines", ORANGE),
    "1, 1/4, 1/4, 1/4": ("one fast, three at 1/4 of its speed", BLUE),
    "1, 1/10, 1/10, 1/10": ("one fast, three at 1/10 of its speed", GREEN),
}


def draw_speedup(data: Mapping[str, Any], path: Path) -> None:
    """Plots the speedup over one machine against the delay, with one panel per mix of speeds."""
    figure = pyplot().figure(figsize=(9.6, 3.6), layout="constrained")
    panels = figure.subplots(1, len(data), sharey=True)
    for axes, (mix, points) in zip(panels, data.items(), strict=True):
        title, color = MIX_STYLES[mix]
        columns = {name: [point[name] for point in points] for name in points[0]}
        positions = range(len(points))
        axes.axhline(1, color=GREY, linewidth=1)
        extremes = columns["lowest"], columns["highest"]
        axes.fill_between(
            positions, *extremes, color=color, alpha=0.2, linewidth=0, label="range of six tasks"
        )
        axes.plot(columns["mean"], "o-", color=color, label="their geometric mean")
        for point in enumerate(columns["mean"]):
            axes.annotate(f"{point[1]:.1f}", point, (0, 10), textcoords="offset points", c=color)
        axes.set_xticks(positions, [f"{delay:,.0f}" for delay in columns["delay"]])
        axes.set(title=title, ylim=(0, 4.2), xmargin=0.1)
    panels[0].set_ylabel("times as fast as the best machine alone")
    panels[1].set_xlabel("delay: the steps that an fp32 all-reduce takes, in a run of 800 steps")
    panels[-1].legend(frameon=False, fontsize=9, labelcolor=GREY)
    save(figure, path, data)


# The cost of a step

SCALING_STYLES = {
    "ddp": ("DDP", BLUE),
    "powersgd": ("PowerSGD", PURPLE),
    "diloco": ("torchft's DiLoCo", GREEN),
    "lasgd": ("lasgd", ORANGE),
}
SCALING_PANELS = {"step_s": "time per step", "cpu_s": "CPU time", "peak_bytes": "peak memory"}


def draw_scaling(runs: Mapping[str, Any], path: Path) -> None:
    """Plots each method's costs against the size of the model, relative to no communication."""
    figure = pyplot().figure(figsize=(9.6, 3.4), layout="constrained")
    panels = figure.subplots(1, len(SCALING_PANELS), sharex=True)
    ordered = sorted(runs.values(), key=lambda run: run["parameters"])
    for axes, (key, title) in zip(panels, SCALING_PANELS.items(), strict=True):
        for method, (label, color) in SCALING_STYLES.items():
            own = [run for run in ordered if run["method"] == method]
            millions = [run["parameters"] / 1e6 for run in own]
            ratios = [run[key] / run["plain"][key] for run in own]
            axes.plot(millions, ratios, "o-", color=color, label=label)
        axes.axhline(1, color=GREY, linewidth=1)
        axes.set(title=title, xscale="log", ylim=(0, None))
        axes.set_xticks(millions, [f"{value:.3g}" for value in millions])
        axes.minorticks_off()
    panels[0].set_ylabel("relative to no communication")
    panels[1].set_xlabel("millions of parameters")
    panels[-1].legend(frameon=False, fontsize=9, labelcolor="linecolor", loc="lower right")
    save(figure, path, runs)


# The paper's algorithm and our additions


def paper_claim_data(measurements: Measurements) -> dict[str, Any]:
    """Returns the curves of the paper's experiment."""
    return paper_report.figure_data(PaperResults(measurements["runs"]), paper_setups.CLUSTERS)


def additions_data(measurements: Measurements) -> dict[str, dict[str, tuple[float, float]]]:
    """Returns the seconds and the accuracy with the first seed, by link and method."""
    results = PaperResults(measurements["runs"], seeds=paper_setups.SEEDS[:1])
    data = {}
    for cluster in (paper_setups.HEADLINE, paper_setups.SLOW_LINK):
        title = f"{cluster}: an all-reduce takes {cluster.delay:.2g} steps"
        methods = [*paper_setups.ADDITIONS, "sync_sgd"]
        data[title] = {method: results.curve(method, cluster)[-1] for method in methods}
    return data


def draw_additions(data: Mapping[str, Any], path: Path) -> None:
    """Plots the accuracy after each addition, with one panel per link."""
    figure = pyplot().figure(figsize=(10.4, 3.3), layout="constrained")
    panels = figure.subplots(1, len(data), sharex=True, sharey=True)
    for axes, (title, runs) in zip(panels, data.items(), strict=True):
        accuracies = [runs[method][1] for method in paper_setups.ADDITIONS]
        axes.plot(accuracies, list(paper_setups.ADDITIONS.values()), **STYLES["plain_lasgd"])
        for row, top1 in enumerate(accuracies):
            position = {"xytext": (-9, -8), "textcoords": "offset points", "ha": "right"}
            axes.annotate(f"{top1:.1f}", (top1, row), color=ORANGE, **position)
        synchronous_s, synchronous_top1 = runs["sync_sgd"]
        own_s, _ = runs["lasgd"]
        label = f"synchronous SGD, which\ntakes {synchronous_s / own_s:.1f} times as long"
        axes.axvline(synchronous_top1, color=BLUE, linestyle="--", linewidth=1.2, label=label)
        axes.set(title=title, xlabel="final top-1 accuracy, %", xmargin=0.17, ymargin=0.12)
        axes.legend(loc="lower left", frameon=False, labelcolor="linecolor", fontsize=9)
    panels[0].invert_yaxis()
    save(figure, path, data)


# CIFAR-10 to 90 %

COLORS = {"lasgd": ORANGE, "osgp": GREEN, "sync_sgd": BLUE, "powersgd": PURPLE}


def draw_converged(curves: Mapping[str, Any], path: Path) -> None:
    """Plots the accuracy against time on a logarithmic axis."""
    figure, axes = pyplot().subplots(figsize=(9.6, 3.6), layout="constrained")
    for method, points in curves.items():
        seconds = [point["seconds"] for point in points]
        top1 = [point["top1"] for point in points]
        label = f"{converged_results.TITLES[method]}: {top1[-1]:.1f} %"
        axes.plot(seconds, top1, "o-", label=label, markevery=[-1], color=COLORS[method])
    axes.axhline(converged_results.TARGET, color=GREY, linewidth=1, linestyle=":")
    axes.set(xscale="log", xlabel="virtual seconds", ylabel="top-1 accuracy, %", ylim=(40, 95))
    axes.set_xticks([30, 100, 300, 1000, 3000])
    axes.xaxis.set_major_formatter("{x:,.0f}")
    figure.legend(loc="outside right center", frameon=False, labelcolor="linecolor")
    save(figure, path, curves)


# The command


class Figure(NamedTuple):
    """The name of a stored result, and the functions that select and draw its data."""

    result: str
    select: Callable[[Measurements], Any]
    draw: Callable[[Any, Path], None]


FIGURES = {
    "additions": Figure("paper_claim", additions_data, draw_additions),
    "converged": Figure(
        "converged", lambda stored: converged_results.curves(stored["runs"]), draw_converged
    ),
    "imagenet": Figure("imagenet", imagenet_data, draw_imagenet),
    "paper_claim": Figure("paper_claim", paper_claim_data, paper_report.draw),
    "scaling": Figure("scaling", lambda stored: stored["runs"], draw_scaling),
    "speedup": Figure(
        "development_set", lambda stored: speedups_by_mix(stored["runs"]), draw_speedup
    ),
}


def main(argv: Sequence[str] | None = None) -> int:
    """Draws the requested figures and returns the exit code."""
    parser = argparse.ArgumentParser(
        prog="benchmarks/figures.py",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(FIGURES))
    names = parser.parse_args(argv).names or list(FIGURES)
    if unknown := [name for name in names if name not in FIGURES]:
        parser.error(f"{unknown[0]!r} is not known; known: {', '.join(FIGURES)}")
    results = read_results()
    for name in names:
        figure = FIGURES[name]
        figure.draw(figure.select(results[figure.result]["figures"]), IMAGES / f"{name}.svg")
    return 0


if __name__ == "__main__":
    sys.exit(main())
