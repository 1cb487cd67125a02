"""Computes the README's headline, `lasgd` against DDP with PowerSGD, from the stored CIFAR-10 comparison."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from shared.comparison_runs import EntryRuns, fastest_label, group_runs, is_powersgd, target_accuracy
from shared.reporting import Result

CONDITION, BUDGET = "slow", "40,000 samples"


@dataclass(frozen=True)
class Headline:
    """The runs of `lasgd` and of DDP with PowerSGD at equal samples on a slow link."""

    lasgd: EntryRuns
    powersgd: Mapping[int, EntryRuns]
    """The PowerSGD runs, by matrix rank."""
    best_rank: int
    """The matrix rank that reaches the target first."""
    target: float
    lasgd_s: float
    powersgd_s: float
    """The time to target of the best matrix rank."""


def has_headline(result: Result) -> bool:
    """Returns whether a comparison contains runs with the condition and budget of the headline."""
    return (CONDITION, BUDGET) in group_runs(result["figures"]["runs"])


def read_headline(result: Result) -> Headline:
    """Extracts the headline from a comparison. Raises ValueError if `lasgd` or PowerSGD never reached the target."""
    entries = group_runs(result["figures"]["runs"])[CONDITION, BUDGET]
    ranks = {label: int(label.partition("matrix-rank=")[2]) for label in entries if is_powersgd(label)}
    target = target_accuracy(entries)
    if target is None or not ranks:
        raise ValueError(f"there is no finished PowerSGD run for {CONDITION}, {BUDGET}")
    best = fastest_label(entries, ranks, target)
    lasgd_s, powersgd_s = (entries[label].seconds_to(target) for label in ("lasgd", best))
    if lasgd_s is None or powersgd_s is None:
        raise ValueError(f"lasgd or PowerSGD did not reach {target:.1%}, so the headline cannot state a speedup")
    powersgd = {ranks[label]: entries[label] for label in sorted(ranks, key=ranks.__getitem__)}
    return Headline(entries["lasgd"], powersgd, ranks[best], target, lasgd_s, powersgd_s)
