"""Selects the machines of a start, which have the same command and keep the total batch size."""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping

from lasgd.errors import format_count
from lasgd.launcher.ddp.command_digests import find_differences
from lasgd.launcher.ddp.history import History
from lasgd.launcher.ddp.offers import Offer, RunSettings
from lasgd.launcher.ddp.placeholders import describe_indivisible


def select_machines(
    offers: Mapping[str, Offer], settings: RunSettings, history: History
) -> dict[str, Offer]:
    """Returns those of `offers` that give the most ranks, or none if no selection is allowed.

    The first offer is always part of it. Among equal selections, earlier offers are preferred.
    """
    if len(offers) < settings.machines:
        return {}
    ranks = tuple(offer.ranks for offer in offers.values())
    selections = _find_selections(ranks, settings.machines, settings.max_machines)
    allowed = [size for size in selections if _keeps_batch(size, settings, history)]
    if not allowed:
        return {}
    keys = list(offers)
    return {keys[index]: offers[keys[index]] for index in selections[max(allowed)]}


def describe_mismatch(offers: Mapping[str, Offer], settings: RunSettings, history: History) -> str:
    """Returns why `select_machines` selects none of `offers`, although there are enough."""
    world_size = sum(offer.ranks for offer in offers.values())
    subject = f"{format_count(len(offers), 'machine')} with {format_count(world_size, 'rank')}"
    if settings.totals:
        return describe_indivisible(settings.totals, subject, world_size)
    return (
        f"{subject} would change the total batch size, because the job has begun with "
        f"{format_count(history.first_ranks, 'rank')}: give the new machine other --ranks"
    )


def compare_offers(first: Offer, other: Offer, settings: RunSettings) -> str:
    """Describes how the commands of two machines differ, with the remedy, or returns ""."""
    if first.keeps_backend != other.keeps_backend:
        return "--keep-backend. Give it to all machines or to none"
    if (first.contact is None) != (other.contact is None):
        return "--sync. Give it to all machines or to none"
    if first.totals != other.totals:
        return "their placeholders {TOTAL/ranks}. Give all machines the same ones"
    parts = find_differences(first.command, other.command)
    if not parts or settings.allows_differences:
        return ""
    return (
        f"{', '.join(parts)}. Use the same values on all machines, or add --allow-differences "
        "on the first machine"
    )


def _keeps_batch(world_size: int, settings: RunSettings, history: History) -> bool:
    if settings.totals:
        return math.gcd(*settings.totals) % world_size == 0
    # Even with a fixed number of machines, a replacement may have another number of GPUs.
    return settings.allows_any_world_size or history.first_ranks in (0, world_size)


@functools.lru_cache(maxsize=4)  # the registry asks at every tick
def _find_selections(
    ranks: tuple[int, ...], minimum: int, maximum: int
) -> dict[int, tuple[int, ...]]:
    """Returns the indices of the preferred machines for each world size that `ranks` can give."""
    by_shape: dict[tuple[int, int], tuple[int, ...]] = {(1, ranks[0]): (0,)}  # (machines, ranks)
    for index in range(1, len(ranks)):
        for (machines, world_size), indices in list(by_shape.items()):
            shape = machines + 1, world_size + ranks[index]
            if machines < maximum and shape not in by_shape:
                by_shape[shape] = (*indices, index)
    selections: dict[int, tuple[int, ...]] = {}
    for (machines, world_size), indices in by_shape.items():
        if machines >= minimum:
            selections.setdefault(world_size, indices)
    return selections
