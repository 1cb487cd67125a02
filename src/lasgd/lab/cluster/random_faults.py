"""Plans of faults that a seed decides, for long trials: whom something befalls, what and when."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass

from lasgd.errors import ConfigurationError, counted
from lasgd.lab.cluster.faults import Fault, FaultKind, FaultPlan, FaultTrigger

_STEP_S = 0.01
"""Moments are multiples of it, so that plans are readable."""


@dataclass
class _Members:
    """Who is there at a moment of the plan."""

    back_s: dict[int, float]
    """For each rank that lives, when it is there, or was for the first time."""
    next_rank: int
    now_s: float = 0.0

    @property
    def present(self) -> list[int]:
        return [rank for rank, back_s in self.back_s.items() if back_s <= self.now_s]


def draw_fault_plan(
    seed: int,
    ranks: int,
    number: int,
    seconds: float,
    *,
    kinds: Sequence[FaultKind] = ("kill", "hang", "join"),
    lasts_s: tuple[float, float] = (2.0, 8.0),
    settle_s: float = 5.0,
) -> FaultPlan:
    """`number` faults within `seconds`, the same for the same arguments.

    More than half of the `ranks` are present at any moment (of two, one), and never more than `ranks` live: one joins
    only after another was killed. Hangs and cuts last between the two `lasts_s`. A rank that has joined, or is back,
    is left in peace for `settle_s`. So is everybody at the beginning and at the end.

    Raises ConfigurationError if so many faults find no room.
    """
    dice = random.Random(seed)
    members = _Members(dict.fromkeys(range(ranks), 0.0), next_rank=ranks)
    least = max(1, ranks // 2 + (ranks > 2))
    # The last one may have to wait until a rank is back, then lasts itself, and then its rank settles.
    apart_s = max(0.0, seconds - 3 * settle_s - 2 * lasts_s[1]) / max(1, number)
    planned: list[Fault] = []
    for index in range(number):
        wanted_s = settle_s + (index + dice.random()) * apart_s
        members.now_s = _rounded(max(wanted_s, members.now_s))
        possible = _possible(members, ranks, least, kinds)
        while not possible:
            later = [back_s for back_s in members.back_s.values() if back_s > members.now_s]
            if not later:
                raise ConfigurationError(
                    f"no fault of the kinds {', '.join(kinds)} leaves {least} of {counted(ranks, 'rank')} present. "
                    "Allow `join` beside `kill`, or take more ranks."
                )
            members.now_s = min(later)
            possible = _possible(members, ranks, least, kinds)
        latest_s = members.now_s
        if latest_s + settle_s <= seconds:
            planned.append(_draw(dice, members, dice.choice(possible), least, lasts_s, settle_s))
            latest_s += planned[-1].lasts_s or 0.0
        if latest_s + settle_s > seconds:
            raise ConfigurationError(
                f"{counted(number, 'fault')} of {counted(ranks, 'rank')} find no room in {seconds:g} s. Plan "
                "fewer, or a longer run."
            )
    return FaultPlan(tuple(planned), keep=least)


def _possible(members: _Members, ranks: int, least: int, kinds: Sequence[FaultKind]) -> list[FaultKind]:
    present = len(members.present)
    can_lose_one, can_gain_one = present > least, len(members.back_s) < ranks
    room = {"kill": can_lose_one, "hang": can_lose_one, "cut": can_lose_one, "join": can_gain_one, "nan": present > 1}
    return [kind for kind in kinds if room[kind]]


def _draw(
    dice: random.Random, members: _Members, kind: FaultKind, least: int, lasts_s: tuple[float, float], settle_s: float
) -> Fault:
    now_s, present = members.now_s, members.present
    at = FaultTrigger(seconds=now_s)
    if kind == "join":
        members.back_s[members.next_rank] = _rounded(now_s + settle_s)
        members.next_rank += 1
        return Fault("join", at)
    if kind == "cut":
        away = sorted(dice.sample(present, dice.randint(1, len(present) - least)))
        lasting_s = _rounded(dice.uniform(*lasts_s))
        for rank in away:
            members.back_s[rank] = _rounded(now_s + lasting_s + settle_s)
        rest = tuple(rank for rank in members.back_s if rank not in away)
        return Fault("cut", at, lasts_s=lasting_s, sides=(rest, tuple(away)))
    rank = dice.choice(present)
    if kind == "kill":
        del members.back_s[rank]
        return Fault("kill", at, rank)
    if kind == "nan":
        members.back_s[rank] = _rounded(now_s + settle_s)
        return Fault("nan", at, rank)
    lasting_s = _rounded(dice.uniform(*lasts_s))
    members.back_s[rank] = _rounded(now_s + lasting_s + settle_s)
    return Fault("hang", at, rank, lasts_s=lasting_s)


def _rounded(seconds: float) -> float:
    return round(max(1, round(seconds / _STEP_S)) * _STEP_S, 2)
