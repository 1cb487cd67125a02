"""The generated paragraphs and tables of docs/results/researchers.md, and of the README."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean

from shared import paper_report, paper_setups
from shared.markdown import name_seeds, paragraph, table
from shared.paper_report import PaperResults
from shared.paper_setups import (
    GOSSIP,
    HEADLINE,
    LONG_METHODS,
    METHODS,
    ONE_MACHINE,
    SEEDS,
    SINGLE_MACHINE,
)
from shared.reporting import Result


def _paper_results(results: Mapping[str, Result], seeds: tuple[int, ...] = SEEDS) -> PaperResults:
    return PaperResults(results["paper_claim"]["figures"]["runs"], seeds=seeds)


def _with_range(results: Mapping[str, Result], method: str) -> str:
    """Formats a speedup on the headline's cluster, and its range over the seeds."""
    overall = _paper_results(results).speedup(method, HEADLINE)
    papers = [_paper_results(results, (seed,)) for seed in SEEDS]
    by_seed = [paper.speedup(method, HEADLINE) for paper in papers]
    return f"**{overall} times** ({min(by_seed)} to {max(by_seed)})"


def paper_headline(results: Mapping[str, Result]) -> str:
    """States the outcome on eight ranks in one sentence."""
    paper = _paper_results(results)
    gossip = max(GOSSIP, key=lambda method: paper.speedup(method, HEADLINE))
    own, synchronous = (
        fmean(paper.values("top1", each, HEADLINE)) for each in ("plain_lasgd", "sync_sgd")
    )
    return paragraph(
        "On eight simulated ranks with the timing of ResNet-50 on 10 Gbit/s, the paper's plain",
        f"algorithm trains CIFAR-10 {_with_range(results, 'plain_lasgd')} as fast as synchronous",
        f"SGD to the same accuracy, against {_with_range(results, gossip)} for the best gossip",
        f"method, but after equal epochs it has {own:.1f} % instead of {synchronous:.1f} %",
        f"({name_seeds(SEEDS)}).",
    )


def long_runs(results: Mapping[str, Result]) -> str:
    """Tabulates the accuracy and the speedup of each method in the long runs."""
    runs = results["long_runs"]["figures"]["runs"]
    long = PaperResults(runs, paper_setups.LONG_EPOCHS, baseline="sync_fp16")
    return table(paper_report.rows(long, paper_setups.LONG_CLUSTERS, LONG_METHODS))


def paper_clusters(results: Mapping[str, Result]) -> str:
    """Tabulates the accuracy and the speedup of every method on every cluster."""
    methods = {"lasgd": "`lasgd`", **METHODS}
    return table(paper_report.rows(_paper_results(results), paper_setups.CLUSTERS, methods))


def paper_delays(results: Mapping[str, Result]) -> str:
    """Tabulates the same for ever slower links, with the first seed."""
    paper = _paper_results(results, SEEDS[:1])
    methods = ["plain_lasgd", *GOSSIP]
    rows = [["link", "delay", *(METHODS[method] for method in methods)]]
    for cluster in paper_setups.BY_DELAY:
        cells = [paper_report.cell(paper, method, cluster) for method in methods]
        rows.append([f"{cluster.gbit:g} Gbit/s", f"{cluster.delay:.2g}", *cells])
    return table(rows)


def single_machine(results: Mapping[str, Result]) -> str:
    """Tabulates one machine with each optimizer, and the speedups of eight ranks over it."""
    paper = _paper_results(results, SEEDS[:1])
    methods = {"lasgd": "`lasgd`", "plain_lasgd": "plain LASGD", "sync_sgd": "synchronous SGD"}
    rows = [
        ["one machine with", "its top-1", *(f"speed-up of {name}" for name in methods.values())]
    ]
    for optimizer, label in SINGLE_MACHINE.items():
        [top1] = paper.values("top1", optimizer, ONE_MACHINE)
        speedups = [paper.speedup(each, HEADLINE, (optimizer, ONE_MACHINE)) for each in methods]
        rows.append([label, f"{top1:.1f} %", *map(str, speedups)])
    return table(rows)
