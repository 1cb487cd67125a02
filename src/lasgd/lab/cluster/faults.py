"""The language of `--faults`, which says what befalls the ranks of a run on purpose, and when.

    kill=2@round5              rank 2 dies at once, when round 5 has ended
    hang=1@20s:8s              rank 1 stands still for 8 s, from 20 s after the first local step on
    cut=0,1|2,3@30s:10s        for 10 s, ranks 0 and 1 and ranks 2 and 3 reach only each other
    join=@40s                  one more rank joins
    nan=3@round7               the parameters of rank 3 become NaN
    keep=3                     each of these waits for its turn, and until it leaves at least 3 ranks

Parts are joined with `+`, in any order. Every moment may be a round or a time. A rank has the number with which it
began; a rank that joins gets the next number that nobody has had.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Literal, cast, get_args

from lasgd.errors import ConfigurationError, counted, unknown
from lasgd.lab.cluster.spec_syntax import TIME_LIMITS, Reader, duration_text

FaultKind = Literal["kill", "hang", "cut", "join", "nan"]
KINDS: tuple[FaultKind, ...] = get_args(FaultKind)

_READ = Reader("faults")
_EXAMPLES: dict[FaultKind, str] = {
    "kill": "kill=2@round5 or kill=2@20s",
    "hang": "hang=1@20s:8s",
    "cut": "cut=0,1|2,3@30s:10s",
    "join": "join=@40s",
    "nan": "nan=3@round7",
}
_LASTING = ("hang", "cut")
_KEEP = "keep"
_NUMBER = re.compile(r"\d{1,9}", re.ASCII)


@dataclass(frozen=True)
class FaultTrigger:
    """The end of a round, counted from 1, or a time in seconds after the first local step. One of the two is given."""

    round: int | None = None
    seconds: float | None = None

    def __post_init__(self) -> None:
        if (self.round is None) == (self.seconds is None):
            raise ConfigurationError("faults: a moment is either a round or a time in seconds; give one of the two.")
        if self.round is not None and self.round < 1:
            raise ConfigurationError(f"faults: a moment is round {self.round}; the first round is 1.")
        if self.seconds is not None and not TIME_LIMITS[0] <= self.seconds <= TIME_LIMITS[1]:
            raise ConfigurationError(f"faults: a moment is {self.seconds} s; expected 1e-06 to 3600.")

    def __str__(self) -> str:
        return f"round{self.round}" if self.seconds is None else duration_text(self.seconds)

    def has_come(self, round_: int, seconds: float) -> bool:
        """Whether a run that has finished `round_` rounds, `seconds` after its first local step, is that far."""
        return round_ >= self.round if self.round is not None else seconds >= (self.seconds or 0.0)


@dataclass(frozen=True)
class Fault:
    """One fault. Raises ConfigurationError for one that cannot be, such as a hang that lasts no time."""

    kind: FaultKind
    at: FaultTrigger
    rank: int | None = None
    """Whom it befalls; None for `cut` and `join`."""
    lasts_s: float | None = None
    """How long a `hang` or a `cut` lasts; None for the others."""
    sides: tuple[tuple[int, ...], ...] = ()
    """Of a `cut`: the groups of ranks that do not reach each other, each in ascending order."""

    def __post_init__(self) -> None:
        if (self.rank is None) != (self.kind in ("cut", "join")):
            raise ConfigurationError(f"faults: {self.kind} with rank {self.rank}. Expected {_EXAMPLES[self.kind]}.")
        if (self.lasts_s is None) == (self.kind in _LASTING):
            raise ConfigurationError(f"faults: {self.kind} for {self.lasts_s} s. Expected {_EXAMPLES[self.kind]}.")
        if self.lasts_s is not None and not TIME_LIMITS[0] <= self.lasts_s <= TIME_LIMITS[1]:
            raise ConfigurationError(f"faults: {self.kind} for {self.lasts_s} s; expected 1e-06 to 3600.")
        if (len(self.sides) >= 2 and all(self.sides)) != (self.kind == "cut"):
            raise ConfigurationError(f"faults: {self.kind} between {self.sides}. Expected {_EXAMPLES[self.kind]}.")
        named = [rank for side in self.sides for rank in side]
        if len(set(named)) < len(named):
            raise ConfigurationError(f"faults: a cut names a rank twice: {self.sides}.")
        object.__setattr__(self, "sides", tuple(tuple(sorted(side)) for side in self.sides))

    def __str__(self) -> str:
        whom = "" if self.rank is None else str(self.rank)
        whom = whom or "|".join(",".join(map(str, side)) for side in self.sides)
        lasting = "" if self.lasts_s is None else f":{duration_text(self.lasts_s)}"
        return f"{self.kind}={whom}@{self.at}{lasting}"

    @property
    def ranks(self) -> tuple[int, ...]:
        """All ranks that it names."""
        return tuple(rank for side in self.sides for rank in side) if self.rank is None else (self.rank,)

    @property
    def lost(self) -> tuple[int, ...]:
        """Whom the others do without, for good or for a while."""
        if self.kind in ("kill", "hang"):
            return self.ranks
        return tuple(rank for side in self.sides[1:] for rank in side)


@dataclass(frozen=True)
class FaultPlan:
    """What befalls a run, in the order in which it was written. `FaultPlan()` is `none`."""

    planned: tuple[Fault, ...] = ()
    keep: int = 0
    """Faults happen in their order, and each waits until it leaves so many ranks. 0: none waits for anything."""
    text: str = field(default="", compare=False, repr=False)
    """The text that they were parsed from, if any."""

    def __str__(self) -> str:
        return self.text or self.canonical

    def __bool__(self) -> bool:
        return bool(self.planned)

    @property
    def canonical(self) -> str:
        """The same in the language of `--faults`: `parse_faults(faults.canonical) == faults`."""
        return "+".join([*map(str, self.planned), *([f"keep={self.keep}"] if self.keep else [])]) or "none"

    def has_to_wait(self, fault: Fault, there: Collection[int]) -> bool:
        """Whether `keep` puts the fault off while only the ranks `there` take part."""
        lost = set(fault.lost)
        return bool(self.keep and lost) and not (lost.issubset(there) and len(there) - len(lost) >= self.keep)

    def check(self, world_size: int) -> None:
        """Raises ConfigurationError if a fault names a rank that is neither among the `world_size` nor can join."""
        most = world_size + sum(fault.kind == "join" for fault in self.planned)
        for fault in self.planned:
            for rank in fault.ranks:
                if rank >= most:
                    joining = f", with {counted(most - world_size, 'joiner')}" if most > world_size else ""
                    raise ConfigurationError(
                        f"faults part '{fault}': there is no rank {rank} among {counted(world_size, 'rank')}{joining}. "
                        f"Expected 0 to {most - 1}."
                    )


def parse_faults(text: str) -> FaultPlan:
    """The faults that `text` describes, in upper or lower case; none for `none`.

    Raises a ConfigurationError that shows the wrong part and what was expected in its place.
    """
    words = [word.strip() for word in text.casefold().split("+")]
    if words == ["none"]:
        return FaultPlan(text=text)
    if "none" in words:
        _READ.refuse(text, "`none` cannot be joined with other parts", "`none`, or the other parts without it")
    keeps = [word for word in words if word.partition("=")[0].strip() == _KEEP]
    planned = tuple(_fault(text, word) for word in words if word not in keeps)
    return FaultPlan(planned, _keep(text, keeps, len(planned)), text=text)


def _keep(text: str, parts: list[str], faults: int) -> int:
    if not parts:
        return 0
    number = parts[0].partition("=")[2].strip()
    if len(parts) > 1 or not faults:
        _READ.refuse(text, f"`{_KEEP}` comes once, beside faults", f"kill=2@20s+{_KEEP}=3")
    if not _NUMBER.fullmatch(number) or int(number) == 0:
        _READ.refuse(parts[0], f"{number!r} is not a number of ranks", f"{_KEEP}=3")
    return int(number)


def _fault(text: str, part: str) -> Fault:
    if not part:
        _READ.refuse(text, "a part is empty", "`none`, or parts joined with `+` as in kill=2@round5+join=@40s")
    name, equals, value = (word.strip() for word in part.partition("="))
    if name not in KINDS:
        raise unknown(f"faults {text!r}: part", name, {*KINDS, _KEEP, "none"})
    kind = cast(FaultKind, name)
    example = _EXAMPLES[kind]
    whom, at, when = (word.strip() for word in value.partition("@"))
    if not equals or not at:
        _READ.refuse(part, f"`{kind}` does not say when", example)
    moment, colon, lasting = (word.strip() for word in when.partition(":"))
    if kind in _LASTING and not colon:
        _READ.refuse(part, f"`{kind}` does not say for how long", example)
    if kind not in _LASTING and colon:
        _READ.refuse(part, f"`{kind}` takes no duration", example)
    if kind == "join" and whom:
        _READ.refuse(part, "a rank that joins gets the next free number by itself", example)
    return Fault(
        kind,
        _moment(part, moment, example),
        rank=None if kind in ("join", "cut") else _rank(part, whom, example),
        lasts_s=_READ.duration_s(part, lasting, example) if colon else None,
        sides=_sides(part, whom, example) if kind == "cut" else (),
    )


def _moment(part: str, text: str, example: str) -> FaultTrigger:
    if not text.startswith("round"):
        return FaultTrigger(seconds=_READ.duration_s(part, text, example))
    number = text.removeprefix("round").strip()
    if not _NUMBER.fullmatch(number) or int(number) == 0:
        _READ.refuse(part, f"{text!r} is not a round, which are counted from round1", example)
    return FaultTrigger(round=int(number))


def _rank(part: str, text: str, example: str) -> int:
    if not _NUMBER.fullmatch(text):
        _READ.refuse(part, f"{text!r} is not a rank", example)
    return int(text)


def _sides(part: str, text: str, example: str) -> tuple[tuple[int, ...], ...]:
    sides = tuple(tuple(_rank(part, rank.strip(), example) for rank in side.split(",")) for side in text.split("|"))
    if len(sides) < 2:
        _READ.refuse(part, "a cut needs a `|` between the ranks that no longer reach each other", example)
    named = [rank for side in sides for rank in side]
    if len(set(named)) < len(named):
        _READ.refuse(part, "a rank is named twice", example)
    return sides
