"""Draws the figures of the documentation from the stored results.

python benchmarks/figures.py             all figures
python benchmarks/figures.py accuracy    one figure, by name
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from accuracy import many_ranks
from shared.comparison_runs import group_runs, target_accuracy
from shared.drawing import BLUE, GREEN, GREY, IMAGES, ORANGE, pyplot, save
from shared.reporting import Result, read_results
from simulator import calibrate, clusters, scale

ACCURACY = IMAGES / "accuracy.svg"

# Accuracy against seconds, for the README

SLOW = ("slow", "200 seconds")
LASGD, SYNCHRONOUS = "lasgd", "sync_sgd"
SHOWN = {
    "peer:torch_ddp": GREY,
    SYNCHRONOUS: GREY,
    "peer:torchft_diloco:outer-momentum=0.5": BLUE,
    "osgp": BLUE,
    LASGD: ORANGE,
}
"""The entries in the picture: synchronous SGD twice, the two that are at the target next, and `lasgd`."""


def accuracy_data(result: Result) -> dict[str, Any]:
    """The target, the seconds to it, and for each entry the curve of every seed: (seconds, top-1 in per cent)."""
    found = group_runs(result["figures"]["runs"])[SLOW]
    target = target_accuracy(found)
    assert target is not None, "synchronous SGD sets the target, and its runs are stored"
    return {
        "target": 100 * target,
        "seconds": {label: found[label].seconds_to(target) for label in (LASGD, SYNCHRONOUS)},
        "curves": {label: [[[p[0], 100 * p[2]] for p in run["curve"]] for run in found[label].runs] for label in SHOWN},
    }


def draw_accuracy(shown: Mapping[str, Any]) -> None:
    """A line for each seed, and when `lasgd` and synchronous SGD are at the target."""
    figure, axes = pyplot().subplots(figsize=(8.4, 4.4), layout="constrained")
    for label, curves in shown["curves"].items():
        for curve in curves:
            axes.plot(*zip(*curve, strict=True), color=SHOWN[label], linewidth=2.8 if label == LASGD else 1.6)
    target, (ours_s, theirs_s) = shown["target"], shown["seconds"].values()
    dashed = {"linewidth": 1.2, "linestyle": (0, (4, 3))}
    axes.plot([0, theirs_s], [target, target], color=GREY, **dashed)
    for seconds, colour in ((ours_s, ORANGE), (theirs_s, GREY)):
        axes.plot([seconds, seconds], [0, target], color=colour, **dashed)
        axes.plot(seconds, target, "o", color=colour, markersize=9)
        axes.text(seconds + 2, 1.5, f"{seconds:.0f} s", color=colour, size=16, weight="bold")
    ends = {ORANGE: "lasgd", BLUE: "next best:\ntorchft DiLoCo,\ngossip (OSGP)", GREY: "synchronous\nSGD (DDP)"}
    for colour, text in ends.items():
        last = [curve[-1][1] for label, curves in shown["curves"].items() if SHOWN[label] == colour for curve in curves]
        axes.text(204, statistics.fmean(last), text, color=colour, size=13, weight="bold", va="center")
    axes.set_title(
        f"The same accuracy after {ours_s:.0f} seconds instead of {theirs_s:.0f}", loc="left", size=15, weight="bold"
    )
    axes.set(xlim=(0, 201), ylim=(0, 57))
    axes.set_xlabel("seconds of training; four ranks, links of 20 Mbit/s", size=12)
    axes.set_ylabel("CIFAR-10 test accuracy, %", size=12)
    axes.tick_params(labelsize=12)
    axes.grid(True, axis="y")
    save(figure, ACCURACY, shown)


# Accuracy against seconds with more and more ranks, for docs/results/many_ranks.md

NAMES = {LASGD: "lasgd", SYNCHRONOUS: "plain synchronous SGD", "local_sgd": "local SGD", "osgp": "gossip (OSGP)"}
COLOURS = dict(zip(NAMES, (ORANGE, GREY, BLUE, GREEN), strict=True))


def many_ranks_data(results: Mapping[str, Result]) -> dict[str, dict[str, list[list[float]]]]:
    """Returns (seconds, top-1 in percent) of each run, by cluster and algorithm, sorted by time."""
    panels: dict[str, dict[str, list[list[float]]]] = {}
    records = [*results["many_ranks"]["figures"]["records"], *results["straggler"]["figures"]["records"]]
    for run in sorted(records, key=lambda run: (run.get("slowest", 1), run["ranks"], run["seconds"])):
        if run["delay"] == many_ranks.REFERENCE_DELAY:
            slow = f", one {run['slowest']:g} times slower" if run.get("slowest", 1) > 1 else ""
            curves = panels.setdefault(f"{run['ranks']} ranks{slow}", {name: [] for name in NAMES})
            curves[run["algorithm"]].append([run["seconds"], run["top1"]])
    return panels


def draw_many_ranks(panels: Mapping[str, Mapping[str, Sequence[Sequence[float]]]]) -> None:
    """Plots accuracy against time, with one panel per cluster and one point per run."""
    figure, plots = pyplot().subplots(
        1, len(panels), sharex=True, sharey=True, figsize=(10.4, 3.4), layout="constrained"
    )
    for axes, (title, curves) in zip(plots, panels.items(), strict=True):
        for name, runs in curves.items():
            axes.plot(*zip(*runs, strict=True), "o-", color=COLOURS[name], label=NAMES[name])
        axes.set(title=title, xscale="log", xlabel="seconds")
        axes.set_xticks([50, 100, 200, 500], ["50", "100", "200", "500"])
        axes.minorticks_off()
        axes.grid(True)
    plots[0].set_ylabel("top-1, %")
    plots[0].legend(frameon=False, fontsize=8, labelcolor=GREY)
    save(figure, IMAGES / "many_ranks.svg", panels)


# The command

FIGURES: dict[str, Callable[[Mapping[str, Result]], None]] = {
    "accuracy": lambda results: draw_accuracy(accuracy_data(results["comparison_cifar10"])),
    "calibration": lambda results: calibrate.draw(results["calibrate"]),
    "clusters": lambda results: clusters.draw(results["clusters"]),
    "many_ranks": lambda results: draw_many_ranks(many_ranks_data(results)),
    "scale": lambda results: scale.draw(results["scale"]),
}


def main(argv: Sequence[str] | None = None) -> int:
    """Draws the requested figures and returns the exit code."""
    parser = argparse.ArgumentParser(
        prog="benchmarks/figures.py", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(FIGURES))
    names = parser.parse_args(argv).names or list(FIGURES)
    if unknown := [name for name in names if name not in FIGURES]:
        parser.error(f"{unknown[0]!r} is not known; known: {', '.join(FIGURES)}")
    results = read_results()
    for name in names:
        FIGURES[name](results)
    return 0


if __name__ == "__main__":
    sys.exit(main())
