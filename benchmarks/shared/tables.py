"""Builds the summary tables of the results pages from stored benchmark results."""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from shared import slow_link_tables
from shared.comparison_runs import DDP, REFERENCE, EntryRuns, group_runs, is_lasgd, target_accuracy
from shared.headline import BUDGET, read_headline
from shared.reporting import Result

LASGD = "lasgd"
BOTTLENECKS = {
    ("slow", "200 seconds"): "links of 20 Mbit/s",
    ("both", "100 seconds"): "the same links, and one rank four times slower",
    ("straggler", "100 seconds"): "one rank four times slower",
    ("jitter", "60 seconds"): "one step in a hundred takes a second",
    ("fast", "20,000 samples"): "none",
}
"""Descriptions of the CIFAR-10 comparisons with uncompressed baselines, keyed by (condition, budget)."""
COSTS = {
    "F = 4, outer momentum 0.8": "default, 4 fragments",
    "F = 4, outer momentum 0.8, int8": "the same with `--wire int8`",
    "F = 4, outer momentum 0.8, boost 3": "default with SGD on five ranks or more",
    "F = 4, outer momentum 0.8, boost 3, int8": "the same with `--wire int8`",
    "F = 5": "`--outer-momentum 0`, 5 fragments",
    "F = 1": "`--fragments 1`",
}
SPEEDS = {
    "a": "4 ranks, links of 20 Mbit/s, steps of 100 ms",
    "c": "4 ranks, one of them four times slower, steps of 100 ms",
    "b": "2 ranks that share two cores, unpadded steps",
}


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns a Markdown table."""
    head, *lines = [f"| {' | '.join(row)} |\n" for row in (columns, *rows)]
    return "".join([head, "|---" * len(columns) + "|\n", *lines])


def headline_text(results: Mapping[str, Result]) -> str:
    """Returns the paragraph that compares `lasgd` with the best PowerSGD entry."""
    headline = read_headline(results["comparison_cifar10"])
    lasgd, best = headline.lasgd, headline.powersgd[headline.best_rank]
    seeds = min(len(lasgd.runs), len(best.runs))
    text = (
        f"With four ranks on 20 Mbit/s links, `lasgd` reaches {headline.target:.0%} accuracy on CIFAR-10 "
        f"**{headline.powersgd_s / headline.lasgd_s:.1f} times as fast as DDP with PowerSGD** gradient compression "
        f"at its best matrix rank ({headline.lasgd_s:.0f} s against {headline.powersgd_s:.0f} s). "
        f"After {BUDGET}, `lasgd` has {lasgd.top1():.1%} in {lasgd.wall_s():.0f} s and PowerSGD {best.top1():.1%} in "
        f"{best.wall_s():.0f} s. These are short runs of a small CNN on one CPU machine with emulated links, with "
        f"{'one seed' if seeds == 1 else f'{seeds} seeds'}."
    )
    return textwrap.fill(text, 120, break_on_hyphens=False) + "\n"


def powersgd_table(results: Mapping[str, Result]) -> str:
    """Tabulates the time and accuracy of `lasgd` and of every PowerSGD matrix rank at equal samples."""
    headline = read_headline(results["comparison_cifar10"])
    entries = {"`lasgd`": headline.lasgd}
    entries |= {f"DDP with PowerSGD, matrix rank {rank}": entry for rank, entry in headline.powersgd.items()}
    rows = []
    for name, entry in entries.items():
        seconds = entry.seconds_to(headline.target)
        time = "not reached" if seconds is None else f"{seconds:.0f} s"
        rows.append((name, time, f"{entry.wall_s():.0f} s", f"{entry.top1():.1%}", str(len(entry.runs))))
    return table(("method", f"time to {headline.target:.1%}", f"time for {BUDGET}", "final top-1", "seeds"), rows)


def time_to_target(results: Mapping[str, Result]) -> str:
    """Tabulates the time to target of `lasgd`, plain synchronous SGD and the fastest other entry."""
    groups = group_runs(results["comparison_cifar10"]["figures"]["runs"])
    columns = ("bottleneck", "`lasgd`", "fastest other entry", "`sync_sgd`", "plain DDP")
    return table(columns, (_time_to_target_row(title, groups[key]) for key, title in BOTTLENECKS.items()))


def _time_to_target_row(title: str, entries: Mapping[str, EntryRuns]) -> list[str]:
    target = target_accuracy(entries)
    assert target is not None, "synchronous SGD sets the target"
    times = {label: seconds for label, cell in entries.items() if (seconds := cell.seconds_to(target)) is not None}
    others = [label for label in times if not is_lasgd(label) and label not in (REFERENCE, DDP)]
    best = min(others, key=times.__getitem__)
    cells = [f"{times[label]:.0f} s" for label in (LASGD, REFERENCE, DDP, best)]
    return [title, f"**{cells[0]}**", f"{cells[3]} (`{best}`)", *cells[1:3]]


def sample_efficiency(results: Mapping[str, Result]) -> str:
    """Tabulates the sample efficiency of `lasgd` relative to synchronous SGD, by world size and delay."""
    figures = results["many_ranks"]["figures"]["worth"]
    delays = list(next(iter(figures.values())))
    rows = [(ranks, *(f"{by_delay[delay]:.0%}" for delay in delays)) for ranks, by_delay in figures.items()]
    return table(("ranks", *(f"{delay} step{'s' * (delay != '1')}" for delay in delays)), rows)


def runs_with_many_ranks(results: Mapping[str, Result], name: str = "many_ranks") -> str:
    """Tabulates every run of many_ranks.py at its best learning rate."""
    result = results[name]
    batch_size = result["card"]["settings"]["batch_size"]
    rows = [
        (
            str(run["ranks"]),
            f"`{run['algorithm']}`",
            f"{run['delay']:g}" if run["algorithm"] == "lasgd" else "",
            f"{run['ranks'] * run['steps'] * batch_size:,}",
            f"{run['lr']:g}",
            f"{run['top1']:.1f} %",
            f"{run['loss']:.3f}",
        )
        for run in result["figures"]["records"]
    ]
    return table(("ranks", "algorithm", "delay, steps", "samples", "lr", "top-1", "loss"), rows)


def node_accuracy(results: Mapping[str, Result]) -> str:
    """Tabulates the top-1 accuracy of nodes.py after each epoch, averaged over seeds."""
    rows = [
        (title.partition(", ")[2], *(f"{top1:.1f} %" for top1 in figures))
        for title, figures in results["nodes"]["figures"].items()
        if title.startswith("top-1")
    ]
    return table(("epoch", *map(str, range(1, len(rows[0])))), rows)


def rank_overhead(results: Mapping[str, Result]) -> str:
    """Tabulates the extra memory and the time spent at step boundaries."""
    figures = results["memory"]["figures"]
    columns = ("settings", "extra memory", "time at the step boundaries", "a plain copy of the parameters")
    return table(columns, ([description, *_cost(figures[name])] for name, description in COSTS.items()))


def _cost(figures: Mapping[str, Any]) -> list[str]:
    extra = max(figures["extra_bytes"]["rss"], figures["extra_tensor_bytes"])
    seconds = figures["boundary_s_per_cycle"]["median"], figures["plain_copy_s"]["median"]
    return [f"{extra / 1e6:.0f} MB", *(f"{1e3 * value:.0f} ms" for value in seconds)]


def throughput_retention(results: Mapping[str, Result]) -> str:
    """Tabulates the throughput of `lasgd` relative to ranks that never communicate."""
    figures = results["retention"]["figures"]
    columns = ("ranks", "throughput retention")
    retentions = {cell: figures[cell]["retention"] for cell in SPEEDS}
    cells = {
        cell: f"{stats['median']:.0%} ({stats['min']:.0%} to {stats['max']:.0%})" for cell, stats in retentions.items()
    }
    return table(columns, ([description, cells[cell]] for cell, description in SPEEDS.items()))


def _rows_table(rows: Callable[..., Iterable[Sequence[str]]], results: Mapping[str, Result]) -> str:
    head, *body = rows(results)
    return table(head, body) if body else "Not measured yet.\n"


def language_model_losses(results: Mapping[str, Result]) -> str:
    """Returns the figure and the table of language_model.py."""
    figure = "![Held-out loss against seconds](../images/language_model.svg)\n\n" * ("language_model" in results)
    return figure + _rows_table(slow_link_tables.language_model_rows, results)


TABLES = {
    "headline": headline_text,
    "powersgd": powersgd_table,
    "time_to_target": time_to_target,
    "sample_efficiency": sample_efficiency,
    "runs_with_many_ranks": runs_with_many_ranks,
    "runs_with_a_straggler": partial(runs_with_many_ranks, name="straggler"),
    "rank_overhead": rank_overhead,
    "throughput_retention": throughput_retention,
    "node_accuracy": node_accuracy,
    "slow_link_losses": partial(_rows_table, slow_link_tables.loss_rows),
    "slow_link_times": partial(_rows_table, slow_link_tables.baseline_rows),
    "slow_link_tuning": partial(_rows_table, slow_link_tables.tuning_rows),
    "language_model_losses": language_model_losses,
}
"""The table builders, keyed by the name of their block in the Markdown pages."""
