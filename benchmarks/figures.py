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
from shared.converged_tables import entries_and_target, fastest
from shared.development_tables import speedup_data
from shared.drawing import BLUE, GREEN, GREY, IMAGES, ORANGE, PURPLE, pyplot, save
from shared.reporting import Result, read_results
from shared.slow_link_tables import LANGUAGE_MODEL_ENTRIES, best_runs, credited_seconds
from simulator import calibrate

# Accuracy against seconds, for the README and docs/results/converged.md

LINE_STYLES: dict[str, dict[str, Any]] = {
    "lasgd": {"color": ORANGE, "linewidth": 3, "zorder": 3},
    "plain_lasgd": {"color": ORANGE, "linestyle": "--"},
    "ad_psgd": {"color": PURPLE},
    "sgp": {"color": PURPLE, "linestyle": "--"},
    "sync_sgd": {"color": BLUE},
    "powersgd": {"color": GREEN},
    "muon": {"color": BLUE, "linestyle": "--"},
    "alone": {"color": GREY},
}


def accuracy_data(results: Mapping[str, Result], study: str) -> dict[str, Any]:
    """Returns the target, and (seconds, top-1 in percent) of each method with its fastest settings
    and first seed.
    """
    entries, target = entries_and_target(results, study)
    curves = {}
    for name in LINE_STYLES:
        if (entry := fastest(entries, [name], target, is_balanced=True)) is not None:
            points = [
                [point["seconds"], point["top1"]]
                for point in entry.curve(entry.runs[0], is_balanced=True)
            ]
            curves[name] = {"title": entry.title, "points": points}
    return {"target": target, "curves": curves}


def draw_accuracy(data: Mapping[str, Any], name: str, title: str, min_top1: float) -> None:
    """Plots accuracy against time on a logarithmic axis, as the image `name`."""
    figure, axes = pyplot().subplots(figsize=(9.6, 4.2), layout="constrained")
    for method, curve in data["curves"].items():
        seconds, top1 = zip(*curve["points"], strict=True)
        label = f"{curve['title']}: {top1[-1]:.1f} %"
        axes.plot(seconds, top1, label=label, marker="o", markevery=[-1], **LINE_STYLES[method])
    target = data["target"]
    axes.axhline(target, color=GREY, linewidth=1, linestyle=":", label=f"target: {target:.1f} %")
    axes.set(xscale="log", xlabel="virtual seconds", ylabel="test accuracy, %")
    axes.set(xlim=(30, None), ylim=(min_top1, target + 5))
    ticks = [tick for tick in (30, 100, 300, 1000, 3000) if tick < axes.get_xlim()[1]]
    axes.set_xticks(ticks, [f"{tick:,}" for tick in ticks])
    axes.set_title(f"{title}: eight ranks, 20 Mbit/s links, one straggler", loc="left", size=12)
    figure.legend(loc="outside right center", frameon=False, labelcolor="linecolor")
    save(figure, IMAGES / f"{name}.svg", data)


# Accuracy against seconds with more and more ranks, for docs/results/accuracy.md

NAMES = {
    "lasgd": "lasgd",
    "sync_sgd": "plain synchronous SGD",
    "local_sgd": "local SGD",
    "osgp": "gossip (OSGP)",
}
COLOURS = dict(zip(NAMES, (ORANGE, GREY, BLUE, GREEN), strict=True))


def many_ranks_data(results: Mapping[str, Result]) -> dict[str, dict[str, list[list[float]]]]:
    """Returns (seconds, top-1 in percent) of each run, by cluster and algorithm, sorted by time."""
    panels: dict[str, dict[str, list[list[float]]]] = {}
    records = [
        *results["many_ranks"]["figures"]["records"],
        *results["straggler"]["figures"]["records"],
    ]
    for run in sorted(
        records, key=lambda run: (run.get("slowest", 1), run["ranks"], run["seconds"])
    ):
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
    """Returns (seconds, held-out loss) of each entry, from the pretrained to the final model."""
    runs, curves = result["figures"]["runs"], {}
    for entry, run in best_runs(runs).items():
        points = [[0.0, runs["initial"]["loss"]], *run["curve"], [run["wall_s"], run["loss"]]]
        if entry != "lasgd":  # the evaluations are evenly spaced in steps, and so in credited time
            interval_s = credited_seconds(run) / (len(points) - 1)
            points = [[index * interval_s, loss] for index, (_, loss) in enumerate(points)]
        curves[entry] = points
    return curves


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
    axes.set_title(
        "Fine-tuning distilgpt2 on four ranks whose fp32 all-reduce takes 400 steps", loc="left"
    )
    axes.set(xlabel="seconds, including the start and the end", ylabel="held-out loss")
    axes.grid(True)
    axes.legend(frameon=False, labelcolor="linecolor")
    save(figure, IMAGES / "language_model.svg", curves)


# The speedup over one machine against the delay, for the README

MIX_STYLES = {
    "4 ranks": ("four equal machines", ORANGE),
    "1, 1/4, 1/4, 1/4": ("one fast, three at 1/4 of its speed", BLUE),
    "1, 1/10, 1/10, 1/10": ("one fast, three at 1/10 of its speed", GREEN),
}


def draw_speedup(data: Mapping[str, Sequence[Mapping[str, float]]]) -> None:
    """Plots the measured and the estimated speedups, with one panel per mix of speeds."""
    figure, panels = pyplot().subplots(
        1, len(data), sharey=True, figsize=(9.6, 3.6), layout="constrained"
    )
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
        axes.plot(columns["estimate"], "--", color=GREY, label="lasgd's estimate")
        for position, point in enumerate(points):
            mean = point["mean"]
            offset = (-16, -14) if point["estimate"] > mean else (0, 10)  # away from the estimate
            text = f"{mean:.1f}"
            axes.annotate(text, (position, mean), offset, textcoords="offset points", color=color)
        axes.set_xticks(positions, [f"{delay:,.0f}" for delay in columns["delay"]])
        axes.set(title=title, ylim=(0, 4.2), xmargin=0.1)
    panels[0].set_ylabel("times as fast as the best machine alone")
    panels[1].set_xlabel("D, the local steps that an fp32 all-reduce takes, in a run of 800 steps")
    panels[-1].legend(frameon=False, fontsize=9, labelcolor=GREY)
    save(figure, IMAGES / "speedup.svg", data)


# The command

FIGURES: dict[str, Callable[[Mapping[str, Result]], None]] = {
    "accuracy": lambda results: draw_accuracy(
        accuracy_data(results, "full_accuracy"), "accuracy", "CIFAR-10", min_top1=40
    ),
    "algorithms": lambda results: draw_accuracy(
        accuracy_data(results, "cifar10"), "algorithms", "ResNet-8 on CIFAR-10", min_top1=55
    ),
    "calibration": lambda results: calibrate.draw(results["calibrate"]),
    "language_model": draw_language_model,
    "many_ranks": lambda results: draw_many_ranks(many_ranks_data(results)),
    "speedup": lambda results: draw_speedup(speedup_data(results)),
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
        FIGURES[name](results)
    return 0


if __name__ == "__main__":
    sys.exit(main())
