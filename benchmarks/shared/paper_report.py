"""The report on the paper's experiment, which is the same for simulated and for real clusters.

A method that finishes sooner may end less accurate. Its *speedup* is therefore the duration of a
shorter synchronous run that would end with the same accuracy, divided by its own duration.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

from shared import markdown
from shared.drawing import BLUE, GREEN, GREY, ORANGE, PURPLE, pyplot, save
from shared.interpolation import Estimate, time_to_reach
from shared.paper_setups import EPOCHS, LENGTHS, METHODS, SEEDS, SIMULATED_METHODS, Cluster, Setup
from shared.stored_runs import Runs

STYLES: dict[str, dict[str, Any]] = {
    "lasgd": {"color": ORANGE, "marker": "*", "markersize": 12},
    "plain_lasgd": {"color": ORANGE, "marker": "o", "markersize": 8},
    "sync_sgd": {"color": BLUE, "marker": "o"},
    "sgp": {"color": GREEN, "marker": "s", "markersize": 6},
    "osgp": {"color": GREEN, "marker": "+", "markersize": 9, "markeredgewidth": 1.8},
    "ad_psgd": {"color": PURPLE, "marker": "x", "markersize": 7, "markeredgewidth": 1.8},
    "parameter_server": {"color": GREY, "marker": "D", "markersize": 6},
}


@dataclass(frozen=True)
class PaperResults:
    """The tuned runs of an experiment whose full length is `epochs`."""

    runs: Runs
    epochs: float = EPOCHS
    seeds: Sequence[int] = SEEDS

    def values(self, key: str, method: str, cluster: Cluster, length: float = 1) -> list[float]:
        """Returns a field, such as `top1` or `seconds`, for each seed that has been run."""
        names = [str(Setup(method, cluster, length * self.epochs, seed)) for seed in self.seeds]
        return [self.runs[name][key] for name in names if name in self.runs]

    def curve(self, method: str, cluster: Cluster) -> list[tuple[float, float]]:
        """Returns the mean seconds and top-1 of each length at which no seed has diverged."""
        points = []
        for length in LENGTHS:
            seconds = self.values("seconds", method, cluster, length)
            top1 = self.values("top1", method, cluster, length)
            if top1 and all(top1):  # a run that has diverged is stored with 0
                # Rounding makes the fingerprint of a figure the same on all systems.
                points.append((round(fmean(seconds), 3), round(fmean(top1), 3)))
        return points

    def speedup(self, method: str, cluster: Cluster) -> Estimate:
        """Returns the speedup over synchronous SGD on the same cluster."""
        seconds, top1 = self.curve(method, cluster)[-1]
        curve = self.curve("sync_sgd", cluster)
        errors = [(duration_s, 100 - accuracy) for duration_s, accuracy in curve]
        return time_to_reach(100 - top1, errors).divided_by(seconds)


def rows(
    results: PaperResults, clusters: Sequence[Cluster], methods: Mapping[str, str] = METHODS
) -> Iterator[list[str]]:
    """Yields the head with the labels of `methods`, and each cluster's accuracies and speedups."""
    yield ["cluster", *methods.values()]
    for cluster in clusters:
        yield [str(cluster), *(cell(results, method, cluster) for method in methods)]


def cell(results: PaperResults, method: str, cluster: Cluster) -> str:
    """Formats the accuracy of a method, with the range of its seeds, and its speedup."""
    accuracies = results.values("top1", method, cluster)
    if not accuracies:
        return "not run"
    if not all(accuracies):
        return "diverged"
    text = f"{fmean(accuracies):.1f} %"
    if len(accuracies) > 1:
        text += f" ({markdown.value_range(accuracies)})"
    if method == "sync_sgd" or not results.curve("sync_sgd", cluster):
        return text
    return f"{text}, **{results.speedup(method, cluster)}**"


def figure_data(
    results: PaperResults, clusters: Sequence[Cluster], methods: Mapping[str, str] = METHODS
) -> dict[str, Any]:
    """Returns the curves by cluster and method."""
    return {
        str(cluster): {method: results.curve(method, cluster) for method in methods}
        for cluster in clusters
    }


def draw(data: Mapping[str, Any], path: Path) -> None:
    """Plots the final accuracy against the duration, with a panel for each cluster."""
    columns = len(data) if len(data) <= 4 else 3
    panel_rows = math.ceil(len(data) / columns)
    figure = pyplot().figure(figsize=(10.4, 0.9 + 2.7 * panel_rows), layout="constrained")
    panels = figure.subplots(panel_rows, columns, sharey="row", squeeze=False)
    for axes in panels.flat[len(data) :]:
        axes.set_visible(False)
    for axes, (title, curves) in zip(panels.flat, data.items(), strict=False):
        if not curves["sync_sgd"]:
            axes.set(title=title, xticks=[])
            axes.text(0.5, 0.5, "no result", ha="center", transform=axes.transAxes)
            continue
        synchronous_s, _ = curves["sync_sgd"][-1]
        for method, curve in curves.items():
            durations = [seconds / synchronous_s for seconds, _ in curve]
            accuracies = [top1 for _, top1 in curve]
            line = "-" if len(curve) > 1 else ""
            label = SIMULATED_METHODS[method].strip("`")
            axes.plot(durations, accuracies, ls=line, label=label, **STYLES[method])
        axes.set_xscale("log", base=2)
        axes.xaxis.set_major_formatter("{x:g}")
        axes.set(title=title, xmargin=0.1, ymargin=0.08)
        axes.grid(True)
    figure.supxlabel("duration, relative to the full run of synchronous SGD", size=10)
    figure.supylabel("final top-1 accuracy, %", size=10)
    legend = panels[0, 0].get_legend_handles_labels()
    figure.legend(*legend, loc="outside upper center", ncols=len(STYLES), frameon=False)
    save(figure, path, data)


def write_report(results: PaperResults, clusters: Sequence[Cluster], folder: Path) -> Path:
    """Writes report.md and its figure to `folder`, and returns the path of the former."""
    draw(figure_data(results, clusters), folder / "paper_claim.svg")
    explanation = markdown.paragraph(
        f"Each cell has the top-1 accuracy after {results.epochs:g} epochs, with the range of the",
        "seeds if there are several. The bold speed-up is the duration of a synchronous run that",
        "would end with the same accuracy, divided by the method's duration.",
        "All methods communicate over Gloo, and synchronous SGD averages its gradients after the",
        "backward pass, so PyTorch's DDP can be faster than this baseline.",
        "SGP and OSGP lose bandwidth if a message takes longer than a step.",
        "The parameter server is not sharded, and runs on rank 0.",
    )
    parts = [
        "# Plain LASGD against synchronous SGD, gossip and a parameter server\n",
        "![The final accuracy against the duration of each run.](paper_claim.svg)\n",
        explanation,
        markdown.table(rows(results, clusters)),
    ]
    path = folder / "report.md"
    path.write_text("\n".join(parts), encoding="utf-8")
    return path
