"""Draws the figures of the documentation from the stored results.

python benchmarks/figures.py             all figures
python benchmarks/figures.py imagenet    one figure, by name
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from shared import paper_report, paper_setups
from shared.ddp_blocks import IMAGENET_LABELS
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


# The command


class Figure(NamedTuple):
    """The name of a stored result, and the functions that select and draw its data."""

    result: str
    select: Callable[[Measurements], Any]
    draw: Callable[[Any, Path], None]


FIGURES = {
    "additions": Figure("paper_claim", additions_data, draw_additions),
    "imagenet": Figure("imagenet", imagenet_data, draw_imagenet),
    "paper_claim": Figure("paper_claim", paper_claim_data, paper_report.draw),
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
