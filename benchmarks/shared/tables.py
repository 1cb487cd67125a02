"""Builds the summary tables of the results pages from stored benchmark results."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from shared import (
    ablation_tables,
    converged_tables,
    development_tables,
    same_command_tables,
    slow_link_tables,
)
from shared.reporting import Result

COSTS = {
    "F = 4, outer momentum 0.8": "default, 4 fragments",
    "F = 4, outer momentum 0.8, int8": "the same with `--wire int8`",
    "F = 4, outer momentum 0.8, boost 3": "default with SGD on five ranks or more",
    "F = 4, outer momentum 0.8, boost 3, int8": "the same with `--wire int8`",
    "F = 5": "`--outer-momentum 0`, 5 fragments",
    "F = 1": "`--fragments 1`",
}
SPEEDS = {
    "a": "4 ranks, links of 20 Mbit/s",
    "c": "4 ranks, one of them four times slower",
    "b": "2 ranks that share two cores, unpadded steps",
}


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns a Markdown table."""
    head, *lines = [f"| {' | '.join(row)} |\n" for row in (columns, *rows)]
    return "".join([head, "|---" * len(columns) + "|\n", *lines])


def sample_efficiency(results: Mapping[str, Result]) -> str:
    """Tabulates the sample efficiency of `lasgd` relative to synchronous SGD, by world size and
    delay.
    """
    figures = results["many_ranks"]["figures"]["worth"]
    delays = list(next(iter(figures.values())))
    rows = [
        (ranks, *(f"{by_delay[delay]:.0%}" for delay in delays))
        for ranks, by_delay in figures.items()
    ]
    return table(("ranks", *(f"{delay} step{'s' * (delay != '1')}" for delay in delays)), rows)


def optimizer_rules(results: Mapping[str, Result]) -> str:
    """Tabulates how far each rule's mean loss is above that of one process, by world size."""
    rules = {"UNCHANGED": "unchanged", "RMSPROP": "RMSprop's rule", "ADAM": "Adam's rule"}
    rows = []
    for name, figures in results["optimizer_classes"]["figures"].items():
        alone = figures["alone"]
        mean = statistics.fmean(alone)
        cells = dict.fromkeys(rules, "-")
        for rule, by_world_size in figures["losses"].items():
            excesses = [100 * (statistics.fmean(losses) / mean - 1) for losses in by_world_size]
            cells[rule] = " / ".join(f"{excess:+.1f}" for excess in excesses) + " %"
        cells[figures["rule"]] = f"**{cells[figures['rule']]}**"
        rows.append((name, f"{mean:.3f} ({min(alone):.3f} to {max(alone):.3f})", *cells.values()))
    return table(("optimizer", "loss of one process", *rules.values()), rows)


def rank_overhead(results: Mapping[str, Result]) -> str:
    """Tabulates the extra memory and the time spent at step boundaries."""
    figures = results["memory"]["figures"]
    columns = (
        "settings",
        "extra memory",
        "time in the hooks per step",
        "a plain copy of the parameters",
    )
    return table(
        columns, ([description, *_cost(figures[name])] for name, description in COSTS.items())
    )


def _cost(figures: Mapping[str, Any]) -> list[str]:
    extra = max(figures["extra_bytes"]["rss"], figures["extra_tensor_bytes"])
    seconds = figures["boundary_s_per_step"]["median"], figures["plain_copy_s"]["median"]
    return [f"{extra / 1e6:.0f} MB", *(f"{1e3 * value:.0f} ms" for value in seconds)]


def throughput_retention(results: Mapping[str, Result]) -> str:
    """Tabulates the throughput of `lasgd` relative to ranks that never communicate."""
    figures = results["retention"]["figures"]
    rows = []
    for cell, description in SPEEDS.items():
        condition = figures[cell]["condition"]
        retention = figures[cell]["retention"]["median"]
        rows.append((description, f"`{condition}`", f"{retention:.0%}"))
    return table(("ranks", "condition", "throughput retention"), rows)


def _rows_table(rows: Callable[..., Iterable[Sequence[str]]], results: Mapping[str, Result]) -> str:
    head, *body = rows(results)
    return table(head, body) if body else "Not measured yet.\n"


def _study_table(
    rows: Callable[..., Iterable[Sequence[str]]], study: str
) -> Callable[[Mapping[str, Result]], str]:
    return partial(_rows_table, partial(rows, study=study))


def language_model_losses(results: Mapping[str, Result]) -> str:
    """Returns the figure and the table of language_model.py."""
    figure = "![Held-out loss against seconds](../images/language_model.svg)\n\n" * (
        "language_model" in results
    )
    return figure + _rows_table(slow_link_tables.language_model_rows, results)


def device_costs(results: Mapping[str, Result]) -> str:
    """Tabulates the most launches and synchronizations in a round, and the peak memory."""
    rows = []
    for name, figures in results["device_costs"]["figures"].items():
        if figures["scenario"]["saves"]:
            continue
        counters = ("launches", "synchronizations", "training_synchronizations")
        most = [str(max(each[counter] for each in figures["rounds"])) for counter in counters]
        rows.append((name, figures["scenario"]["size"], *most, f"{figures['extra_copies']:.2f}"))
    columns = ["case", "parameters", "launches", "synchronizations", "on the training thread"]
    return table([*columns, "extra float32 copies on the device, at the peak"], rows)


TABLES = {
    "ablation_table": _study_table(ablation_tables.ablation_rows, "ablation"),
    "ablation_removed_table": _study_table(ablation_tables.ablation_rows, "ablation_removed"),
    "device_cost_table": device_costs,
    "headline": converged_tables.headline,
    "full_accuracy_times": _study_table(converged_tables.time_rows, "full_accuracy"),
    "full_accuracy_tuning": _study_table(converged_tables.tuning_rows, "full_accuracy"),
    "converged_times": _study_table(converged_tables.time_rows, "cifar10"),
    "converged_tuning": _study_table(converged_tables.tuning_rows, "cifar10"),
    "losses_above_ddp": partial(
        _rows_table, partial(development_tables.loss_rows, reference="DDP")
    ),
    "losses_above_alone": partial(
        _rows_table, partial(development_tables.loss_rows, reference="the fastest machine alone")
    ),
    "speedups_over_alone": partial(_rows_table, development_tables.speedup_rows),
    "speedups_over_rival": partial(_rows_table, development_tables.rival_rows),
    "sample_efficiency": sample_efficiency,
    "optimizer_rules": optimizer_rules,
    "same_command_summary": partial(_rows_table, same_command_tables.summary_rows),
    "same_command_details": partial(_rows_table, same_command_tables.detail_rows),
    "rank_overhead": rank_overhead,
    "throughput_retention": throughput_retention,
    "slow_link_losses": partial(_rows_table, slow_link_tables.loss_rows),
    "slow_link_times": partial(_rows_table, slow_link_tables.baseline_rows),
    "slow_link_tuning": partial(_rows_table, slow_link_tables.tuning_rows),
    "language_model_losses": language_model_losses,
}
"""The table builders, keyed by the name of their block in the Markdown pages."""
