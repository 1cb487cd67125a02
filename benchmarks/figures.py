"""Draws the pictures of the documents from the results that are stored.

python benchmarks/figures.py                 all of them
python benchmarks/figures.py accuracy        one, by the name of its file in docs/images/
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from accuracy import many_ranks
from shared.contests import contests, target_of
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


def of_accuracy(result: Result) -> dict[str, Any]:
    """The target, the seconds to it, and for each entry the curve of every seed: (seconds, top-1 in per cent)."""
    found = contests(result["figures"]["runs"])[SLOW]
    target = target_of(found)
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

NAMES = {LASGD: "lasgd", SYNCHRONOUS: "synchronous SGD", "local_sgd": "local SGD", "osgp": "gossip (OSGP)"}
COLOURS = dict(zip(NAMES, (ORANGE, GREY, BLUE, GREEN), strict=True))


def of_many_ranks(results: Mapping[str, Result]) -> dict[str, dict[str, list[list[float]]]]:
    """By ranks and algorithm: (seconds, top-1 in per cent) of each run, the shortest first."""
    found: dict[str, dict[str, list[list[float]]]] = {}
    records = [*results["many_ranks"]["figures"]["records"], *results["straggler"]["figures"]["records"]]
    for run in sorted(records, key=lambda run: (run.get("slowest", 1), run["ranks"], run["seconds"])):
        if run["delay"] == many_ranks.TEN:
            slow = f", one {run['slowest']:g} times slower" if run.get("slowest", 1) > 1 else ""
            curves = found.setdefault(f"{run['ranks']} ranks{slow}", {name: [] for name in NAMES})
            curves[run["algorithm"]].append([run["seconds"], run["top1"]])
    return found


def draw_many_ranks(shown: Mapping[str, Mapping[str, Sequence[Sequence[float]]]]) -> None:
    """A plot for each number of ranks, a dot for each run."""
    figure, plots = pyplot().subplots(
        1, len(shown), sharex=True, sharey=True, figsize=(10.4, 3.4), layout="constrained"
    )
    for axes, (title, curves) in zip(plots, shown.items(), strict=True):
        for name, runs in curves.items():
            axes.plot(*zip(*runs, strict=True), "o-", color=COLOURS[name], label=NAMES[name])
        axes.set(title=title, xscale="log", xlabel="seconds")
        axes.set_xticks([50, 100, 200, 500], ["50", "100", "200", "500"])
        axes.minorticks_off()
        axes.grid(True)
    plots[0].set_ylabel("top-1, %")
    plots[0].legend(frameon=False, fontsize=8, labelcolor=GREY)
    save(figure, IMAGES / "many_ranks.svg", shown)


# The command

PICTURES: dict[str, Callable[[Mapping[str, Result]], None]] = {
    "accuracy": lambda results: draw_accuracy(of_accuracy(results["comparison_cifar10"])),
    "calibration": lambda results: calibrate.draw(results["calibrate"]),
    "clusters": lambda results: clusters.draw(results["clusters"]),
    "many_ranks": lambda results: draw_many_ranks(of_many_ranks(results)),
    "scale": lambda results: scale.draw(results["scale"]),
}


def main(argv: Sequence[str] | None = None) -> int:
    """Draws those that are asked for; returns the exit code."""
    parser = argparse.ArgumentParser(
        prog="benchmarks/figures.py", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(PICTURES))
    names = parser.parse_args(argv).names or list(PICTURES)
    if unknown := [name for name in names if name not in PICTURES]:
        parser.error(f"{unknown[0]!r} is not known; known: {', '.join(PICTURES)}")
    results = read_results()
    for name in names:
        PICTURES[name](results)
    return 0


if __name__ == "__main__":
    sys.exit(main())
