"""Simulates the throughput and staleness of LASGD, local SGD and synchronous SGD on large clusters.

    ranks        4 to 10,000 ranks on slow, medium and fast links
    stragglers   one of 16 ranks is up to 16 times slower
    crossover    the round duration at which synchronous SGD loses 5 % of its throughput

The simulations compute no gradients and use the size and timing of ResNet-50 (102 MB, 0.2 s per
local step). Retention is the total throughput relative to ranks that never communicate. Each
all-reduce includes the header and uses the fastest method for its size, as MPI libraries do. LASGD
uses the number of fragments to which `auto` converges.

    python benchmarks/simulator/clusters.py
        about 5 minutes; draws three figures in docs/images
    python benchmarks/simulator/clusters.py --quick
        smoke test
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.emulation.cluster.compute_models import (
    ComputeModel,
    ConstantStepTime,
    LogNormalStepTime,
    StepTimesWithStragglers,
)
from lasgd.emulation.cluster.network_model import NetworkModel
from lasgd.lab.simulator.ddp_buckets import DDPOverlapModel
from lasgd.lab.simulator.simulation import SimulationConfig, SimulationResult, simulate
from lasgd.lab.simulator.size_only_replica import ModelSize
from lasgd.library.algorithms import registry
from lasgd.library.core.communication_controller import CommunicationController
from lasgd.library.core.status_header import RankStatusField
from shared.drawing import BLUE, GREEN, IMAGES, ORANGE, PURPLE, pyplot, save
from shared.reporting import Bar, Report, make_parser, result_path, run_card

VECTOR = ModelSize(25_557_032)  # ResNet-50's parameters, float32
STEP_S, SIGMA = 0.2, 0.05
HEADER_BYTES = 8 * len(RankStatusField)
"""The size of the round header per rank."""
METHODS = ("ring", "halving_doubling")
"""On equal links a tree is never faster than both."""
MIN_STEPS, MIN_ROUNDS = 40, 3
DRIFTING_STEPS = 200
"""The minimum length of LASGD runs. Ranks start in phase, and staleness changes once they are out
of phase."""


@dataclass(frozen=True)
class LinkType:
    """The bandwidth and latency of every link in a homogeneous network."""

    name: str
    bytes_per_s: float
    latency_s: float

    def between(self, ranks: int) -> NetworkModel:
        """Returns a network of `ranks` ranks with these links."""
        return NetworkModel(ranks, self.bytes_per_s, latency_s=self.latency_s)


@dataclass(frozen=True)
class Series:
    """An algorithm configuration and its plot style."""

    name: str
    algorithm: str
    steps_per_round: int
    color: str
    mark: str


LINKS = (
    LinkType("20 Mbit/s, 5 ms", 2.5e6, 5e-3),
    LinkType("1 Gbit/s, 0.2 ms", 1.25e8, 2e-4),
    LinkType("25 Gbit/s, 20 µs", 3.125e9, 2e-5),
)
LINES = (
    Series("lasgd", "lasgd", 1, BLUE, "o"),
    Series("local_sgd, H = 100", "local_sgd", 100, GREEN, "s"),
    Series("local_sgd, H = 10", "local_sgd", 10, PURPLE, "^"),
    Series("sync_sgd", "sync_sgd", 1, ORANGE, "D"),
)
RANKS = (4, 16, 64, 256, 1_024, 4_096, 10_000)
FACTORS = (1, 1.5, 2, 3, 4, 6, 8, 12, 16)
STRAGGLING = (16, LINKS[1:])
"""The world size and the links of the straggler study."""
THROUGHPUT_LOSS = 0.05
CROSSOVER_RANKS = (4, 16, 64, 256, 1_024)
SIGMAS = (0.0, 0.01, 0.02, 0.05, 0.1)
ROUND_STEPS = (
    0.1,
    0.15,
    0.2,
    0.25,
    0.3,
    0.4,
    0.5,
    0.6,
    0.7,
    0.8,
    0.9,
    1.0,
    1.2,
    1.5,
    2.0,
    3.0,
    5.0,
    8.0,
    12.0,
    20.0,
)
CURVE_RANKS, CURVE_SIGMAS, CURVE_STEPS = 16, (0.0, 0.02, 0.05, 0.1), 1_000


# Runs


def best_method(network: NetworkModel, n_bytes: float) -> str:
    """Returns the name of the fastest all-reduce method for `n_bytes`."""
    members = range(network.world_size)
    return min(METHODS, key=lambda method: network.all_reduce_s(n_bytes, members, method))


def round_s(network: NetworkModel, num_fragments: int = 1) -> float:
    """Returns the duration of a round that carries the header and one fragment."""
    n_bytes = VECTOR.nbytes / num_fragments + HEADER_BYTES * network.world_size
    return network.all_reduce_s(n_bytes, range(network.world_size), best_method(network, n_bytes))


def settled_fragments(delay_steps: Callable[[int], float], elements: int = VECTOR.elements) -> int:
    """Returns the count to which `--fragments auto` converges if a round takes `delay_steps(count)`
    steps.
    """
    controller = CommunicationController("fp32", "auto", 1, elements, VECTOR.element_bytes)
    for _ in range(100):  # converges after one or two changes
        controller.record(1.0, controller.fragments, delay_steps(controller.fragments))
    return controller.fragments


def run(
    line: Series, compute: ComputeModel, network: NetworkModel, min_steps: int
) -> tuple[SimulationResult, str]:
    """Simulates enough steps to measure throughput.

    Returns the result and the all-reduce method.
    """
    ranks, fragments = network.world_size, 1
    algorithm = registry.find(line.algorithm)
    steps = line.steps_per_round * -(-min_steps // line.steps_per_round)
    if algorithm.supports_fragments:
        fragments = settled_fragments(
            lambda num_fragments: round_s(network, num_fragments) / STEP_S
        )
        steps = max(steps, round(MIN_ROUNDS * round_s(network, fragments) / STEP_S))
    method = best_method(network, VECTOR.nbytes / fragments + HEADER_BYTES * ranks)
    simulation = SimulationConfig(
        algorithm,
        ranks,
        compute,
        network,
        VECTOR,
        samples=ranks * steps,
        batch_size=1,
        steps_per_round=line.steps_per_round,
        fragments=fragments,
        all_reduce=method,
    )
    return simulate(simulation), method


def baseline_steps_per_s(compute: ComputeModel, ranks: int) -> float:
    """Returns the total local steps per second of ranks that never communicate."""
    samples = ranks * 2 * MIN_STEPS
    simulation = SimulationConfig(
        registry.find("independent"),
        ranks,
        compute,
        NetworkModel(ranks, 1.0),
        VECTOR,
        samples,
        batch_size=1,
    )
    return simulate(simulation).steps_per_s


def simulate_point(
    line: Series,
    compute: ComputeModel,
    network: NetworkModel,
    baseline_per_s: float,
    min_steps: int | None = None,
) -> dict[str, Any]:
    """Simulates one configuration and returns its retention, wait fraction and staleness."""
    default_steps = DRIFTING_STEPS if line.algorithm == "lasgd" else MIN_STEPS
    outcome, method = run(line, compute, network, min_steps or default_steps)
    local_steps = sum(rank.counters.local_steps for rank in outcome.ranks) / len(outcome.ranks)
    # excludes the final average
    rounds = outcome.rounds - outcome.fragments * (line.algorithm == "lasgd")
    return {
        "retention": outcome.steps_per_s / baseline_per_s,
        "waited_share": outcome.wait_fraction,
        "staleness_steps": outcome.staleness_steps,
        "steps_between_averages": local_steps / rounds * outcome.fragments,
        "fragments": outcome.fragments,
        "all_reduce": method,
    }


def step_times(sigma: float, seed: int) -> ComputeModel:
    """Returns log-normal step times with median `STEP_S`, or constant ones if `sigma` is 0."""
    return LogNormalStepTime(STEP_S, sigma, seed) if sigma else ConstantStepTime(STEP_S)


# Parameter sweeps


def sweep_ranks(world_sizes: Sequence[int], seed: int) -> list[dict[str, Any]]:
    """Simulates every algorithm on every kind of link for each world size."""
    points = []
    for ranks in world_sizes:
        compute = step_times(SIGMA, seed)
        baseline_per_s = baseline_steps_per_s(compute, ranks)
        for links in LINKS:
            network = links.between(ranks)
            for line in LINES:
                metrics = simulate_point(line, compute, network, baseline_per_s)
                points.append({"ranks": ranks, "links": links.name, "line": line.name} | metrics)
                print_progress(f"{ranks:6} ranks, {links.name:17} {line.name:18}", metrics)
    return points


def sweep_straggler(factors: Sequence[float], seed: int) -> list[dict[str, Any]]:
    """Simulates every algorithm with one straggler for each slowdown factor."""
    points = []
    ranks, link_types = STRAGGLING
    for factor in factors:
        compute = StepTimesWithStragglers(step_times(SIGMA, seed), {ranks - 1: float(factor)})
        baseline_per_s = baseline_steps_per_s(compute, ranks)
        for links in link_types:
            for line in LINES:
                metrics = simulate_point(line, compute, links.between(ranks), baseline_per_s)
                points.append({"factor": factor, "links": links.name, "line": line.name} | metrics)
    print_progress(f"stragglers up to {factors[-1]}x", points[-1])
    return points


def network_with_delay(ranks: int, round_steps: float) -> NetworkModel:
    """Returns a network without latency on which a round of the whole model takes `round_steps`
    local steps.
    """
    n_bytes = VECTOR.nbytes + HEADER_BYTES * ranks
    return NetworkModel(ranks, 2 * (ranks - 1) / ranks * n_bytes / (round_steps * STEP_S))


def crossover(ranks: int, sigma: float, seed: int) -> float | None:
    """Returns the round duration, in steps, at which synchronous SGD loses 5 % throughput; None if
    it always does.
    """
    sync, compute = LINES[-1], step_times(sigma, seed)
    baseline_per_s = baseline_steps_per_s(compute, ranks)

    def loses(round_steps: float) -> bool:
        return (
            simulate_point(sync, compute, network_with_delay(ranks, round_steps), baseline_per_s)[
                "retention"
            ]
            < 1 - THROUGHPUT_LOSS
        )

    low, high = 1e-3, 1.0
    if loses(low):
        return None
    while high - low > 1e-3:
        middle = (low + high) / 2
        low, high = (low, middle) if loses(middle) else (middle, high)
    return (low + high) / 2


def crossover_of_equal_steps(ranks: int) -> float:
    """Returns the crossover in closed form, for constant step times.

    A step ends with the later of two transfers: the last bucket, which starts at the end of the
    backward pass, and the whole model, which starts when the first bucket is ready.
    """
    buckets, header_bytes = DDPOverlapModel(), HEADER_BYTES * ranks
    late = 1 / (1 - THROUGHPUT_LOSS) - 1
    last_fraction = (buckets.last_bytes(VECTOR.nbytes) + header_bytes) / (
        VECTOR.nbytes + header_bytes
    )
    return min(late / last_fraction, late + buckets.overlap_s(VECTOR.nbytes, 1.0))


def curves(seed: int) -> list[dict[str, Any]]:
    """Simulates synchronous SGD and LASGD over a range of round durations."""
    points = []
    for sigma in CURVE_SIGMAS:
        compute = step_times(sigma, seed)
        baseline_per_s = baseline_steps_per_s(compute, CURVE_RANKS)
        for steps in ROUND_STEPS:
            for line, min_steps in ((LINES[-1], None), (LINES[0], CURVE_STEPS)):
                if line.algorithm == "sync_sgd" or sigma == SIGMA:
                    metrics = simulate_point(
                        line,
                        compute,
                        network_with_delay(CURVE_RANKS, steps),
                        baseline_per_s,
                        min_steps,
                    )
                    points.append(
                        {"sigma": sigma, "round_steps": steps, "line": line.name} | metrics
                    )
    return points


def print_progress(what: str, metrics: dict[str, Any]) -> None:
    """Prints the retention of one simulation as a progress line."""
    print(f"{what} retention {metrics['retention']:.3f}", flush=True)


# Figures


def draw(result: dict[str, Any]) -> None:
    """Draws all figures of this benchmark from its result."""
    for name, (path, plot) in FIGURES.items():
        plot(result["figures"][name], path)


def draw_ranks(points: list[dict[str, Any]], path: Path) -> None:
    """Plots retention and LASGD's staleness against the world size, with one column per kind of
    link.
    """
    plt = pyplot()
    figure, axes = plt.subplots(
        2, 3, figsize=(8, 5.2), sharex=True, sharey="row", height_ratios=(1.35, 1)
    )
    for column, links in enumerate(LINKS):
        top, bottom = axes[0][column], axes[1][column]
        top.set_title(links.name, loc="left")
        for line in LINES:
            line_points = [p for p in points if (p["links"], p["line"]) == (links.name, line.name)]
            ranks = [p["ranks"] for p in line_points]
            top.plot(
                ranks, [p["retention"] for p in line_points], line.mark + "-", color=line.color
            )
            if line.algorithm == "lasgd":
                bottom.plot(ranks, [p["staleness_steps"] for p in line_points], "o-", color=BLUE)
                bottom.plot(
                    ranks,
                    [p["steps_between_averages"] for p in line_points],
                    "o:",
                    color=BLUE,
                    markersize=3,
                )
        top.set_xscale("log", base=4)
        top.set_ylim(0, 1.05)
        top.grid(axis="y")
        bottom.set_yscale("log")
        bottom.set_yticks([1, 10, 100, 1000], ["1", "10", "100", "1,000"])
        bottom.minorticks_off()
        bottom.set_xticks(RANKS, ["4", "16", "64", "256", "1k", "", "10k"])
        bottom.grid(axis="y")
        bottom.set_xlabel("ranks")
    axes[0][0].set_ylabel("retention")
    axes[1][0].set_ylabel("lasgd: local steps", color=BLUE)
    figure.legend(
        handles=[
            plt.Line2D([], [], color=line.color, marker=line.mark, label=line.name)
            for line in LINES
        ],
        loc="upper center",
        ncols=4,
        frameon=False,
        labelcolor="linecolor",
        bbox_to_anchor=(0.5, 1.0),
        fontsize=9,
    )
    axes[1][2].plot([], [], "o:", color=BLUE, markersize=3, label="between two averages")
    axes[1][2].plot([], [], "o-", color=BLUE, label="staleness")
    axes[1][2].legend(loc="upper left", frameon=False, labelcolor=BLUE, fontsize=9)
    figure.tight_layout(rect=(0, 0, 1, 0.94))
    save(figure, path, points)


def draw_stragglers(points: list[dict[str, Any]], path: Path) -> None:
    """Plots retention against the straggler's slowdown factor."""
    plt = pyplot()
    ranks, link_types = STRAGGLING
    figure, axes = plt.subplots(1, len(link_types), figsize=(8, 3.2), sharey=True)
    for panel, links in zip(axes, reversed(link_types), strict=True):
        panel.set_title(f"{ranks} ranks, {links.name}", loc="left")
        for line in LINES:
            line_points = [p for p in points if (p["links"], p["line"]) == (links.name, line.name)]
            panel.plot(
                [p["factor"] for p in line_points],
                [p["retention"] for p in line_points],
                line.mark + "-",
                color=line.color,
            )
        panel.set_xscale("log", base=2)
        panel.set_xticks([1, 2, 4, 8, 16], ["1x", "2x", "4x", "8x", "16x"])
        panel.set_ylim(0, 1.05)
        panel.grid(axis="y")
        panel.set_xlabel("the straggler's steps are longer by")
    axes[0].set_ylabel("retention")
    figure.legend(
        handles=[
            plt.Line2D([], [], color=line.color, marker=line.mark, label=line.name)
            for line in LINES
        ],
        loc="upper center",
        ncols=4,
        frameon=False,
        labelcolor="linecolor",
        bbox_to_anchor=(0.5, 1.02),
        fontsize=9,
    )
    figure.tight_layout(rect=(0, 0, 1, 0.94))
    save(figure, path, points)


def draw_crossover(points: list[dict[str, Any]], path: Path) -> None:
    """Plots the retention of synchronous SGD and the staleness of LASGD by round duration."""
    plt = pyplot()
    figure, (left, right) = plt.subplots(1, 2, figsize=(8, 3.4))
    label_y = 0.0
    left.axhspan(1 - THROUGHPUT_LOSS, 1, color=ORANGE, alpha=0.18, linewidth=0)
    for number, sigma in enumerate(CURVE_SIGMAS):
        sync_points = [
            p
            for p in points
            if (p["sigma"], p["line"]) == (sigma, "sync_sgd") and p["round_steps"] <= 2
        ]
        x, y = [p["round_steps"] for p in sync_points], [p["retention"] for p in sync_points]
        left.plot(x, y, "-", color=ORANGE, alpha=1 - 0.16 * number, linewidth=2 - 0.2 * number)
        left.text(
            x[0] * 0.93, y[0], f"{sigma:g}", color=ORANGE, ha="right", va="center", fontsize=8
        )
        label_y = max(label_y, y[0])
    left.text(0.093, label_y + 0.012, "sigma", color=ORANGE, ha="right", va="bottom", fontsize=8)
    left.text(
        1.9,
        1 - THROUGHPUT_LOSS / 2,
        "less than 5 % lost",
        color=ORANGE,
        ha="right",
        va="center",
        fontsize=9,
    )
    left.set_title("sync_sgd: retention", loc="left", color=ORANGE)
    left.set_xscale("log")
    left.set_xlim(0.06, 2)
    left.set_ylim(0.4, 1.01)
    left.grid(axis="y")
    ticks = (0.1, 0.2, 0.5, 1, 2)
    left.set_xticks(ticks, [f"{tick:g}" for tick in ticks])
    left.minorticks_off()
    lasgd_points = [p for p in points if (p["sigma"], p["line"]) == (SIGMA, "lasgd")]
    x = [p["round_steps"] for p in lasgd_points]
    right.plot(
        x, [p["steps_between_averages"] for p in lasgd_points], "o:", color=BLUE, markersize=3
    )
    right.plot(x, [p["staleness_steps"] for p in lasgd_points], "o-", color=BLUE)
    right.text(
        9,
        13,
        "between two averages\nof an element",
        color=BLUE,
        ha="right",
        va="center",
        fontsize=9,
    )
    right.text(20, 1.55, "staleness", color=BLUE, ha="right", va="center", fontsize=9)
    right.set_title("lasgd: local steps", loc="left", color=BLUE)
    right.set_xscale("log")
    right.set_yscale("log")
    ticks = (0.1, 0.3, 1, 3, 10, 20)
    right.set_xticks(ticks, [f"{tick:g}" for tick in ticks])
    right.set_yticks((1, 2, 5, 10, 20), ["1", "2", "5", "10", "20"])
    right.minorticks_off()
    right.grid(axis="y")
    for axes in (left, right):
        axes.set_xlabel("round of the whole vector / local step")
    figure.tight_layout()
    save(figure, path, points)


FIGURES = {
    "ranks": (IMAGES / "ranks.svg", draw_ranks),
    "stragglers": (IMAGES / "stragglers.svg", draw_stragglers),
    "curves": (IMAGES / "crossover.svg", draw_crossover),
}
"""The output path and plot function for each key of the result's `figures`."""


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the benchmark, draws its figures and returns the exit code."""
    parser = make_parser("clusters", __doc__)
    arguments = parser.parse_args(argv)
    quick, seed = arguments.quick, arguments.seed
    settings = {
        "quick": quick,
        "vector": f"{VECTOR.elements:,} float32",
        "step": f"log-normal, median {STEP_S} s, sigma {SIGMA} (crossover: as said there)",
        "links": [links.name for links in LINKS],
        "all-reduce": list(METHODS),
    }
    report = Report("clusters", run_card(settings, [seed]))
    rank_points = sweep_ranks(RANKS[:3] if quick else RANKS, seed)
    stragglers = sweep_straggler(FACTORS[::4] if quick else FACTORS, seed)
    crossovers = [
        {"ranks": ranks, "sigma": sigma, "round_steps": crossover(ranks, sigma, seed)}
        for ranks in (CROSSOVER_RANKS[:2] if quick else CROSSOVER_RANKS)
        for sigma in SIGMAS
    ]
    report.figures = {
        "ranks": rank_points,
        "stragglers": stragglers,
        "crossover": crossovers,
        "curves": curves(seed),
    }
    for bar in evaluate(report.figures):
        report.add(bar)
    store = result_path("clusters", arguments)
    code = report.finish(store)
    if store is not None and not quick:
        draw(report.as_json())
    return code


def evaluate(figures: dict[str, Any]) -> list[Bar]:
    """Returns the bars on LASGD's retention and staleness and on the accuracy of the crossover."""
    retentions = [
        p["retention"] for p in figures["ranks"] + figures["stragglers"] if p["line"] == "lasgd"
    ]
    errors = [
        abs(p["round_steps"] - crossover_of_equal_steps(p["ranks"]))
        for p in figures["crossover"]
        if p["sigma"] == 0
    ]
    within_a_step = [
        p["staleness_steps"]
        for p in figures["curves"]
        if p["line"] == "lasgd" and p["round_steps"] < 1
    ]
    return [
        Bar("lasgd: retention, minimum over all clusters", min(retentions), at_least=0.97),
        Bar("lasgd: retention, maximum over all clusters", max(retentions), at_most=1.05),
        Bar(
            "lasgd, rounds shorter than a step: staleness",
            max(within_a_step),
            at_most=2.0,
            unit=" steps",
        ),
        Bar(
            "sync_sgd, equal steps: crossover, largest error to the closed form",
            max(errors),
            at_most=0.01,
        ),
    ]


if __name__ == "__main__":
    sys.exit(main())
