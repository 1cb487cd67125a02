"""Generates random but reproducible fault plans for chaos tests."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import cast

from lasgd.errors import ConfigurationError, format_count
from lasgd.lab.cluster.faults import Fault, FaultKind, FaultPlan, FaultTrigger


def draw_fault_plan(
    seed: int,
    ranks: int,
    number: int,
    seconds: float,
    *,
    kinds: Sequence[FaultKind] = ("kill", "hang", "join"),
    duration_s: tuple[float, float] = (2.0, 8.0),
    settle_s: float = 5.0,
) -> FaultPlan:
    """Returns a random plan of `number` faults within `seconds`. Raises ConfigurationError if they do not fit.

    A majority of the `ranks` (or one of two) is available at all times, and a rank joins only to replace a killed one.
    Hangs and cuts last for a time within the range `duration_s`. No fault hits a rank for `settle_s` after it has
    joined or returned, nor any rank in the first and last `settle_s` of the run.
    """
    rng = random.Random(seed)
    ready_s = dict.fromkeys(range(ranks), 0.0)  # for each live rank, the time from which it is available
    min_ranks = max(1, ranks // 2 + (ranks > 2))
    # The last fault may have to wait for a rank to return, then runs its course, and then its own rank has to settle.
    interval_s = max(0.0, seconds - 3 * settle_s - 2 * duration_s[1]) / max(1, number)
    planned: list[Fault] = []
    now_s, next_rank = 0.0, ranks
    for index in range(number):
        earliest_s = _round_time(max(settle_s + (index + rng.random()) * interval_s, now_s))
        for now_s in (earliest_s, *sorted(time_s for time_s in ready_s.values() if time_s > earliest_s)):
            available = [rank for rank, time_s in ready_s.items() if time_s <= now_s]
            is_possible = {"join": len(ready_s) < ranks, "nan": len(available) > 1}
            if candidates := [kind for kind in kinds if is_possible.get(kind, len(available) > min_ranks)]:
                break
        else:
            raise ConfigurationError(
                f"no fault of the kinds {', '.join(kinds)} leaves {min_ranks} of {format_count(ranks, 'rank')} "
                "available. Allow `join` in addition to `kill`, or use more ranks."
            )
        kind = cast(FaultKind, rng.choice(candidates))
        rank, sides = None, ()
        if kind == "join":
            affected, next_rank = [next_rank], next_rank + 1
        elif kind == "cut":
            affected = rng.sample(available, rng.randint(1, len(available) - min_ranks))
            sides = (tuple(other for other in ready_s if other not in affected), tuple(affected))
        else:
            rank = rng.choice(available)
            affected = [rank]
        length_s = _round_time(rng.uniform(*duration_s)) if kind in ("hang", "cut") else None
        settled_s = now_s + (length_s or 0.0) + settle_s
        if settled_s > seconds:
            raise ConfigurationError(
                f"{format_count(number, 'fault')} on {format_count(ranks, 'rank')} do not fit into {seconds:g} s. Plan "
                "fewer, or a longer run."
            )
        ready_s |= dict.fromkeys(affected, _round_time(settled_s))
        if kind == "kill":
            del ready_s[affected[0]]
        planned.append(Fault(kind, FaultTrigger(seconds=now_s), rank, length_s, sides))
    return FaultPlan(tuple(planned), keep=min_ranks)


def _round_time(seconds: float) -> float:
    """Rounds a time to a positive multiple of 10 ms, which keeps fault plans readable."""
    return round(max(1, round(seconds / 0.01)) * 0.01, 2)
