"""Draws the figures of the documentation from the stored results.

python benchmarks/figures.py             all figures
python benchmarks/figures.py imagenet    one figure, by name
"""

import argparse
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from shared import paper_report
from shared.ddp_blocks import IMAGENET_LABELS
from shared.drawing import BLUE, GREEN, GREY, IMAGES, ORANGE, PURPLE, pyplot, save
from shared.paper_report import PaperResults
from shared.paper_setups import CLUSTERS, SIMULATED_METHODS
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


# The paper's comparison


def paper_claim_data(measurements: Measurements) -> dict[str, Any]:
    """Returns the curves of the paper's experiment."""
    return paper_report.figure_data(PaperResults(measurements["runs"]), CLUSTERS, SIMULATED_METHODS)


# The command


class Figure(NamedTuple):
    """The name of a stored result, and the functions that select and draw its data."""

    result: str
    select: Callable[[Measurements], Any]
    draw: Callable[[Any, Path], None]


FIGURES = {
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
