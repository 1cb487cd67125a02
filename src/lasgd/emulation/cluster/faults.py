"""Plans of faults to inject into a real or simulated run, and the parser of --faults.

    kill=2@round5          rank 2 is killed when round 5 has ended
    hang=1@20s:8s          rank 1 is suspended for 8 s, starting 20 s after the first local step
    cut=0,1|2,3@30s:10s    ranks 0 and 1 cannot reach ranks 2 and 3 for 10 s
    join=@40s              an additional rank joins
    nan=3@round7           the parameters of rank 3 are set to NaN
    keep=3                 faults are injected in order, each once at least 3 ranks would remain

Terms are joined by `+`, in any order. Any fault may be triggered by a round or by a time. Ranks
keep their initial numbers, and a joining rank gets the next unused number.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Literal, cast, get_args

from lasgd.emulation.cluster.spec_syntax import DURATION, OptionTermParser, partition, split_terms
from lasgd.library.common.errors import ConfigurationError, format_count

FaultKind = Literal["kill", "hang", "cut", "join", "nan"]
KINDS: tuple[FaultKind, ...] = get_args(FaultKind)

_EXAMPLES = {
    "": "`none`, or terms joined with `+` as in kill=2@round5+join=@40s",
    "kill": "kill=2@round5 or kill=2@20s",
    "hang": "hang=1@20s:8s",
    "cut": "cut=0,1|2,3@30s:10s",
    "join": "join=@40s",
    "nan": "nan=3@round7",
    "keep": "kill=2@20s+keep=3",
}


@dataclass(frozen=True)
class FaultTrigger:
    """When a fault is due: after a round (counted from 1), or some seconds after the first step."""

    round: int | None = None
    seconds: float | None = None

    def __post_init__(self) -> None:
        DURATION.check("faults: the time of a fault in seconds", self.seconds)

    def __str__(self) -> str:
        if self.seconds is None:
            return f"round{self.round}"
        return DURATION.format(self.seconds)

    def is_due(self, round_: int, seconds: float) -> bool:
        """Returns whether the fault is due after `round_` rounds and `seconds` of training."""
        if self.round is not None:
            return round_ >= self.round
        return seconds >= (self.seconds or 0.0)


@dataclass(frozen=True)
class Fault:
    """One fault to inject into a run, such as killing a rank or partitioning the network."""

    kind: FaultKind
    at: FaultTrigger
    rank: int | None = None
    """The affected rank. None for `cut` and `join`."""
    duration_s: float | None = None
    """The duration of a `hang` or a `cut`. None for other kinds."""
    sides: tuple[tuple[int, ...], ...] = ()
    """For a `cut`, the groups of ranks that cannot reach each other, each in ascending order."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "sides", tuple(tuple(sorted(side)) for side in self.sides))

    def __str__(self) -> str:
        if self.rank is None:
            target = "|".join(",".join(map(str, side)) for side in self.sides)
        else:
            target = str(self.rank)
        text = f"{self.kind}={target}@{self.at}"
        if self.duration_s is not None:
            text += f":{DURATION.format(self.duration_s)}"
        return text

    @property
    def ranks(self) -> tuple[int, ...]:
        """All ranks that the fault refers to."""
        if self.rank is not None:
            return (self.rank,)
        return tuple(chain.from_iterable(self.sides))

    @property
    def lost(self) -> tuple[int, ...]:
        """The ranks that the fault removes from the run, temporarily or permanently."""
        if self.kind in ("kill", "hang"):
            return self.ranks
        # The first side of a cut stays connected to the parent process, which has the store.
        return tuple(chain.from_iterable(self.sides[1:]))


@dataclass(frozen=True)
class FaultPlan:
    """The faults to inject into a run, in the order in which the user wrote them.

    An empty plan is falsy.
    """

    planned: tuple[Fault, ...] = ()
    keep: int = 0
    """If positive, faults are injected in order, and each is postponed until this many ranks would
    remain."""
    text: str = field(default="", compare=False, repr=False)
    """The value of --faults as the user wrote it, if the plan was parsed."""

    def __str__(self) -> str:
        return self.text or self.canonical

    def __bool__(self) -> bool:
        return bool(self.planned)

    @property
    def canonical(self) -> str:
        """The value of --faults that parses to this plan."""
        terms = [str(fault) for fault in self.planned]
        if self.keep:
            terms.append(f"keep={self.keep}")
        return "+".join(terms) or "none"

    @property
    def joining_ranks(self) -> int:
        """The number of ranks that the fault plan adds to the run."""
        return sum(fault.kind == "join" for fault in self.planned)

    def must_postpone(self, fault: Fault, members: Collection[int]) -> bool:
        """Returns whether a fault must wait: its target is absent, or too few ranks would stay."""
        lost = set(fault.lost)
        if not self.keep or not lost:
            return False
        if not lost.issubset(members):
            return True
        return len(members) - len(lost) < self.keep

    def check(self, world_size: int) -> None:
        """Raises ConfigurationError if a fault refers to a rank that the run never has."""
        total = world_size + self.joining_ranks
        for fault in self.planned:
            rank = max(fault.ranks, default=0)
            if rank >= total:
                joining = ""
                if self.joining_ranks:
                    joining = f" and {format_count(self.joining_ranks, 'joining rank')}"
                raise ConfigurationError(
                    f"faults term '{fault}': there is no rank {rank} among "
                    f"{format_count(world_size, 'rank')}{joining}. Expected 0 to {total - 1}."
                )


def parse_faults(text: str) -> FaultPlan:
    """Parses the value of --faults, such as `kill=2@round5+join=@40s`.

    Raises ConfigurationError if it is invalid.
    """
    terms = split_terms("faults", text, _EXAMPLES, empty="none")
    planned = []
    keep = 0
    for term in terms:
        term.check_name((*KINDS, "keep"))
        if term.name != "keep":
            planned.append(_parse_fault(term))
        elif keep or len(terms) == 1:
            term.fail("`keep` may be given only once, together with faults")
        else:
            keep = term.parse_integer(term.value, "a number of ranks", minimum=1)
    return FaultPlan(tuple(planned), keep, text)


def _parse_fault(term: OptionTermParser) -> Fault:
    kind = cast(FaultKind, term.name)
    target, timing = term.split(term.value, "@", "followed by `@` and a round or a time")
    start, has_duration, duration = partition(timing, ":")
    needs_duration = kind in ("hang", "cut")
    if has_duration and not needs_duration:
        term.fail(f"`{kind}` takes no duration")
    if needs_duration and not has_duration:
        term.fail(f"`{kind}` needs a duration")
    if start.startswith("round"):
        trigger = FaultTrigger(
            round=term.parse_integer(start.removeprefix("round"), "a round (1 or more)", minimum=1)
        )
    else:
        trigger = FaultTrigger(seconds=term.parse_quantity(start, DURATION))
    duration_s = term.parse_quantity(duration, DURATION) if has_duration else None
    if kind == "join":
        if target:
            term.fail("`join` takes no rank, because a joining rank gets the next unused number")
        return Fault(kind, trigger)
    if kind != "cut":
        return Fault(kind, trigger, term.parse_integer(target), duration_s)
    sides = tuple(tuple(map(term.parse_integer, side.split(","))) for side in target.split("|"))
    fault = Fault(kind, trigger, duration_s=duration_s, sides=sides)
    if len(sides) < 2:
        term.fail("a cut needs a `|` between the groups of ranks that it separates")
    if len(set(fault.ranks)) < len(fault.ranks):
        term.fail("a rank is named twice")
    return fault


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
    """Returns a random plan of `number` faults within `seconds`.

    A majority of the `ranks` (or one of two) is available at all times, and a rank joins only to
    replace a killed one. Hangs and cuts last for a time within the range `duration_s`. No fault
    hits a rank for `settle_s` after it has joined or returned, nor any rank in the first and last
    `settle_s` of the run.

    Raises ConfigurationError if the faults do not fit.
    """
    rng = random.Random(seed)
    # For each live rank, the time from which it is available.
    ready_s = dict.fromkeys(range(ranks), 0.0)
    min_ranks = ranks // 2 + 1 if ranks > 2 else 1
    # The last fault may have to wait for a rank to return, then runs its course, and then its own
    # rank has to settle.
    interval_s = max(0.0, seconds - 3 * settle_s - 2 * duration_s[1]) / max(1, number)
    planned: list[Fault] = []
    now_s = 0.0
    next_rank = ranks
    for index in range(number):
        # Each fault gets a random time within an interval of its own, which spreads them evenly.
        earliest_s = _round_time(max(settle_s + (index + rng.random()) * interval_s, now_s))
        now_s, available, candidates = _next_opportunity(
            earliest_s, ready_s, kinds, ranks, min_ranks
        )
        kind = cast(FaultKind, rng.choice(candidates))
        rank = None
        sides = ()
        if kind == "join":
            affected = [next_rank]
            next_rank += 1
        elif kind == "cut":
            affected = rng.sample(available, rng.randint(1, len(available) - min_ranks))
            sides = (tuple(other for other in ready_s if other not in affected), tuple(affected))
        else:
            rank = rng.choice(available)
            affected = [rank]
        length_s = None
        if kind in ("hang", "cut"):
            length_s = _round_time(rng.uniform(*duration_s))
        settled_s = now_s + (length_s or 0.0) + settle_s
        if settled_s > seconds:
            raise ConfigurationError(
                f"{format_count(number, 'fault')} on {format_count(ranks, 'rank')} do not fit into "
                f"{seconds:g} s. Plan fewer, or a longer run."
            )
        ready_s |= dict.fromkeys(affected, _round_time(settled_s))
        if kind == "kill":
            del ready_s[affected[0]]
        planned.append(Fault(kind, FaultTrigger(seconds=now_s), rank, length_s, sides))
    return FaultPlan(tuple(planned), keep=min_ranks)


def _next_opportunity(
    earliest_s: float,
    ready_s: dict[int, float],
    kinds: Sequence[FaultKind],
    ranks: int,
    min_ranks: int,
) -> tuple[float, list[int], list[FaultKind]]:
    """Finds the first time from `earliest_s` at which a fault of one of the `kinds` is possible.

    Returns that time, the ranks that are available then, and the possible kinds.
    """
    # The possibilities change only when a rank becomes available.
    later_s = sorted(time_s for time_s in ready_s.values() if time_s > earliest_s)
    for now_s in (earliest_s, *later_s):
        available = [rank for rank, time_s in ready_s.items() if time_s <= now_s]
        can_lose_rank = len(available) > min_ranks
        is_possible = {
            "kill": can_lose_rank,
            "hang": can_lose_rank,
            "cut": can_lose_rank,
            "join": len(ready_s) < ranks,
            "nan": len(available) > 1,
        }
        candidates: list[FaultKind] = [kind for kind in kinds if is_possible[kind]]
        if candidates:
            return now_s, available, candidates
    raise ConfigurationError(
        f"no fault of the kinds {', '.join(kinds)} leaves {min_ranks} of "
        f"{format_count(ranks, 'rank')} available. Allow `join` in addition to `kill`, or use "
        "more ranks."
    )


def _round_time(seconds: float) -> float:
    """Rounds a time to a positive multiple of 10 ms, which keeps fault plans readable."""
    return round(max(1, round(seconds / 0.01)) * 0.01, 2)
