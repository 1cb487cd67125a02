"""The small tables of docs/results.md: each answers one question from stored results."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from shared.contests import DDP, REFERENCE, Cell, contests, is_ours, target_of
from shared.reporting import Result

OURS = "lasgd"
WHAT_IS_SLOW = {
    ("slow", "200 seconds"): "links of 20 Mbit/s",
    ("both", "100 seconds"): "such links, and one rank four times slower",
    ("straggler", "100 seconds"): "one rank four times slower",
    ("jitter", "60 seconds"): "one step in a hundred takes a second",
    ("fast", "20,000 samples"): "nothing",
}
"""The contests of the comparison on CIFAR-10 in which `lasgd` ran with its defaults."""
COSTS = {
    "F = 4, momentum of the mean 0.8": "default, 4 fragments",
    "F = 4, momentum of the mean 0.8, int8": "the same with `--wire int8`",
    "F = 4, momentum of the mean 0.8, boost 3": "default with SGD on five ranks or more",
    "F = 4, momentum of the mean 0.8, boost 3, int8": "the same with `--wire int8`",
    "F = 5": "`--outer-momentum 0`, 5 fragments",
    "F = 1": "`--fragments 1`",
}
SPEEDS = {
    "a": "4 ranks, links of 20 Mbit/s, steps of 100 ms",
    "c": "4 ranks, one of them four times slower, steps of 100 ms",
    "b": "2 ranks that share two cores, steps as short as they can be",
}


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """In Markdown."""
    head, *lines = [f"| {' | '.join(row)} |\n" for row in (columns, *rows)]
    return "".join([head, "|---" * len(columns) + "|\n", *lines])


def time_to_target(results: Mapping[str, Result]) -> str:
    """Seconds until `lasgd`, those that wait, and the best of all others are at the target."""
    found = contests(results["comparison_cifar10"]["figures"]["runs"])
    columns = ("what is slow", "`lasgd`", "synchronous SGD", "PyTorch's DDP", "next best", "against synchronous SGD")
    return table(columns, (_race(what, found[contest]) for contest, what in WHAT_IS_SLOW.items()))


def _race(what: str, found: Mapping[str, Cell]) -> list[str]:
    target = target_of(found)
    assert target is not None, "synchronous SGD sets the target"
    times = {label: seconds for label, cell in found.items() if (seconds := cell.seconds_to(target)) is not None}
    others = [label for label in times if not is_ours(label) and label not in (REFERENCE, DDP)]
    best = min(others, key=times.__getitem__)
    shown = [f"{times[label]:.0f} s" for label in (OURS, REFERENCE, DDP, best)]
    return [
        what,
        f"**{shown[0]}**",
        *shown[1:3],
        f"{shown[3]} (`{best}`)",
        f"{times[REFERENCE] / times[OURS]:.1f} times sooner",
    ]


def worth_with_many_ranks(results: Mapping[str, Result]) -> str:
    """Share of its samples with which synchronous SGD has the loss of `lasgd`, by ranks and by how slow the link is."""
    found = results["many_ranks"]["figures"]["worth"]
    delays = list(next(iter(found.values())))
    rows = [(ranks, *(f"{by_delay[delay]:.0%}" for delay in delays)) for ranks, by_delay in found.items()]
    return table(("ranks", *(f"{delay} step{'s' * (delay != '1')}" for delay in delays)), rows)


def runs_with_many_ranks(results: Mapping[str, Result], name: str = "many_ranks") -> str:
    """Every run at its best learning rate."""
    result = results[name]
    in_a_step = result["card"]["settings"]["batch_size"]
    rows = [
        (
            str(run["ranks"]),
            f"`{run['algorithm']}`",
            f"{run['delay']:g}" if run["algorithm"] == "lasgd" else "",
            f"{run['ranks'] * run['steps'] * in_a_step:,}",
            f"{run['lr']:g}",
            f"{run['top1']:.1f} %",
            f"{run['loss']:.3f}",
        )
        for run in result["figures"]["records"]
    ]
    return table(("ranks", "algorithm", "steps late", "samples", "lr", "top-1", "loss"), rows)


def curves_of_nodes(results: Mapping[str, Result]) -> str:
    """Top-1 after each epoch, the mean of all seeds."""
    rows = [
        (what.partition(", ")[2], *(f"{top1:.1f} %" for top1 in found))
        for what, found in results["nodes"]["figures"].items()
        if what.startswith("top-1")
    ]
    return table(("epoch", *map(str, range(1, len(rows[0])))), rows)


def cost_of_a_rank(results: Mapping[str, Result]) -> str:
    """Memory, and time at the step boundaries."""
    found = results["memory"]["figures"]
    columns = ("settings", "extra memory", "time at the step boundaries", "a plain copy of the parameters")
    return table(columns, ([said, *_cost(found[name])] for name, said in COSTS.items()))


def _cost(found: Mapping[str, Any]) -> list[str]:
    extra = max(found["extra_bytes"]["rss"], found["extra_tensor_bytes"])
    seconds = found["boundary_s_per_cycle"]["median"], found["plain_copy_s"]["median"]
    return [f"{extra / 1e6:.0f} MB", *(f"{1e3 * each:.0f} ms" for each in seconds)]


def speed_kept(results: Mapping[str, Result]) -> str:
    """Local steps per second beside ranks that never communicate."""
    found = results["retention"]["figures"]
    columns = ("ranks", "local steps per second that are left")
    kept = {cell: found[cell]["retention"] for cell in SPEEDS}
    shown = {cell: f"{of['median']:.0%} ({of['min']:.0%} to {of['max']:.0%})" for cell, of in kept.items()}
    return table(columns, ([said, shown[cell]] for cell, said in SPEEDS.items()))


ANSWERS = {
    "time_to_target": time_to_target,
    "worth_with_many_ranks": worth_with_many_ranks,
    "runs_with_many_ranks": runs_with_many_ranks,
    "runs_with_a_straggler": partial(runs_with_many_ranks, name="straggler"),
    "cost_of_a_rank": cost_of_a_rank,
    "speed_kept": speed_kept,
    "curves_of_nodes": curves_of_nodes,
}
"""By the name of the block."""
