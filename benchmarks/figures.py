"""Draws the figures of the documentation from the stored results.

python benchmarks/figures.py             all figures
python benchmarks/figures.py accuracy    one figure, by name
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from accuracy import many_ranks
from shared.comparison_runs import DDP, EntryRuns, group_runs
from shared.drawing import BLUE, GREEN, GREY, IMAGES, ORANGE, PURPLE, pyplot, save
from shared.headline import BUDGET, CONDITION, read_headline
from shared.reporting import Result, read_results
from shared.slow_link_tables import LANGUAGE_MODEL_ENTRIES, best_runs, credited_seconds
from simulator import calibrate, clusters, scale

ACCURACY = IMAGES / "accuracy.svg"

# Accuracy against seconds, for the README

LASGD, SYNCHRONOUS = "lasgd", "sync_sgd"
PLAIN_DDP_BUDGET = "200 seconds"
"""Uncompressed DDP is shown for context, from an earlier comparison under the same condition with this budget."""
POWERSGD_COLORS = (GREEN, PURPLE, BLUE)


def accuracy_data(result: Result) -> dict[str, Any]:
    """Returns the headline's target, times and accuracy curves. A curve lists (seconds, top-1 in percent)."""

    def curves(entry: EntryRuns) -> list[list[list[float]]]:
        return [[[point[0], 100 * point[2]] for point in run["curve"]] for run in entry.finished]

    headline = read_headline(result)
    return {
        "target": 100 * headline.target,
        "lasgd_s": headline.lasgd_s,
        "powersgd_s": headline.powersgd_s,
        "best_rank": headline.best_rank,
        "lasgd": curves(headline.lasgd),
        "powersgd": {rank: curves(entry) for rank, entry in headline.powersgd.items()},
        "ddp": curves(group_runs(result["figures"]["runs"])[CONDITION, PLAIN_DDP_BUDGET][DDP]),
    }


def draw_accuracy(data: Mapping[str, Any]) -> None:
    """Plots accuracy against time, and marks when `lasgd` and the best PowerSGD entry reach the target."""
    figure, axes = pyplot().subplots(figsize=(8.4, 4.4), layout="constrained")

    def plot(curves: Sequence[Any], label: str, **style: Any) -> None:
        for index, curve in enumerate(curves):
            axes.plot(*zip(*curve, strict=True), label=None if index else label, **style)

    colors = dict(zip(data["powersgd"], POWERSGD_COLORS, strict=True))
    plot(data["lasgd"], "lasgd", color=ORANGE, linewidth=2.6, zorder=3)
    for rank, curves in data["powersgd"].items():
        width = 2.6 if rank == data["best_rank"] else 1.2
        plot(curves, f"DDP + PowerSGD, matrix rank {rank}", color=colors[rank], linewidth=width)
    axes.set(xlim=(0, axes.get_xlim()[1]), ylim=(10, 50))  # fixed before the longer curve of plain DDP is added
    plot(data["ddp"], f"plain DDP (earlier run of {PLAIN_DDP_BUDGET})", color=GREY, linestyle=":")

    target, lasgd_s, powersgd_s = data["target"], data["lasgd_s"], data["powersgd_s"]
    axes.plot([0, max(lasgd_s, powersgd_s)], [target, target], color=GREY, linewidth=1, linestyle="--")
    for seconds, color in ((lasgd_s, ORANGE), (powersgd_s, colors[data["best_rank"]])):
        axes.plot([seconds, seconds], [target, 46], "o-", color=color, linewidth=1, markersize=9, markevery=[0])
        side = "right" if seconds == min(lasgd_s, powersgd_s) else "left"
        axes.text(seconds, 46.5, f"{seconds:.0f} s", color=color, size=15, weight="bold", ha=side)
    title = f"Time to {target:.0f}% accuracy: {lasgd_s:.0f} s with lasgd, {powersgd_s:.0f} s with DDP + PowerSGD"
    axes.set_title(title, loc="left", size=13, weight="bold")
    axes.set_xlabel(f"seconds of training (four ranks, 20 Mbit/s links, {BUDGET})", size=12)
    axes.set_ylabel("CIFAR-10 test accuracy, %", size=12)
    axes.tick_params(labelsize=12)
    axes.legend(loc="lower right", frameon=False, labelcolor="linecolor", fontsize=11)
    save(figure, ACCURACY, data)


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


# Held-out loss against seconds, for docs/results/language_model.md


def language_model_data(result: Result) -> dict[str, list[list[float]]]:
    """Returns (seconds, held-out loss) of each entry, from the pretrained model to the final one."""
    runs = result["figures"]["runs"]
    return {
        entry: [
            [credited_seconds(run, seconds), loss]
            for seconds, loss in [(0.0, runs["initial"]["loss"]), *run["curve"], (run["wall_s"], run["loss"])]
        ]
        for entry, run in best_runs(runs).items()
    }


def draw_language_model(results: Mapping[str, Result]) -> None:
    """Plots the loss of every entry against time, if the benchmark has been run."""
    if "language_model" not in results:
        return
    curves = language_model_data(results["language_model"])
    figure, axes = pyplot().subplots(figsize=(7.2, 3.8), layout="constrained")
    colors = dict(zip(LANGUAGE_MODEL_ENTRIES, (ORANGE, GREEN, GREY), strict=True))
    for entry, curve in curves.items():
        label = f"{LANGUAGE_MODEL_ENTRIES[entry]}: {curve[-1][1]:.3f}"
        axes.plot(*zip(*curve, strict=True), "o-", color=colors[entry], label=label)
    axes.set_title("Fine-tuning distilgpt2 on four ranks whose fp32 all-reduce takes 400 steps", loc="left")
    axes.set(xlabel="seconds, including the start and the end", ylabel="held-out loss")
    axes.grid(True)
    axes.legend(frameon=False, labelcolor="linecolor")
    save(figure, IMAGES / "language_model.svg", curves)


# The command

FIGURES: dict[str, Callable[[Mapping[str, Result]], None]] = {
    "accuracy": lambda results: draw_accuracy(accuracy_data(results["comparison_cifar10"])),
    "calibration": lambda results: calibrate.draw(results["calibrate"]),
    "clusters": lambda results: clusters.draw(results["clusters"]),
    "language_model": draw_language_model,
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
