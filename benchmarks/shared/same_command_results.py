"""The conditions of unchanged/same_command.py, and the bars of its stored runs."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from shared.reporting import Bar


@dataclass(frozen=True)
class Condition:
    """The machines of a run."""

    speeds: tuple[float, ...]
    link_steps: float = 0.0
    """The steps of one machine in which the link carries the model, or 0 for loopback."""
    padding_factor: float = 1.0
    """It lengthens the padding, so that the real work of all machines fits into two cores."""


ALONE = "alone"
VISIT = "visit"
SLOW_LINK = "link-400"
CONDITIONS = {
    ALONE: Condition((1,)),
    "1+1": Condition((1, 1)),
    "1+1/3": Condition((1, 1 / 3)),
    "1+1+1+1": Condition((1, 1, 1, 1), padding_factor=3.5),
    VISIT: Condition((1, 1)),  # the helper joins at 30 % and is killed at 70 %
    SLOW_LINK: Condition((1, 1), link_steps=400),
}

MIN_UNPADDED_SPEEDUP = 1.7


@dataclass(frozen=True)
class Comparison:
    """The runs of one program under one condition, beside those of one machine."""

    program: str
    condition: str
    entry: Mapping[str, Any]

    @property
    def seeds(self) -> list[str]:
        runs = self.entry["runs"]
        return sorted(runs[self.condition].keys() & runs[ALONE].keys())

    def values(self, key: str, condition: str | None = None) -> list[float]:
        runs = self.entry["runs"][condition or self.condition]
        return [runs[seed][key] for seed in self.seeds]

    def mean(self, key: str, condition: str | None = None) -> float:
        return statistics.fmean(self.values(key, condition))

    def ratio(self, key: str) -> float:
        return self.mean(key) / self.mean(key, ALONE)

    @property
    def worse_percent(self) -> float:
        """How much worse the metric is than that of one machine. It is negative if it is better."""
        change = 100 * (self.ratio("metric") - 1)
        return -change if self.entry["higher_is_better"] else change

    @property
    def is_in_range(self) -> bool:
        alone = self.values("metric", ALONE)
        return min(alone) <= self.mean("metric") <= max(alone)

    @property
    def timed_seeds(self) -> list[str]:
        """Those whose two runs have one commit. Others may come from different hosts."""
        runs = self.entry["runs"]
        return [
            seed
            for seed in self.seeds
            if runs[self.condition][seed]["commit"] == runs[ALONE][seed]["commit"]
        ] or self.seeds

    def _mean_time(self, key: str, condition: str) -> float:
        runs = self.entry["runs"][condition]
        return statistics.fmean(runs[seed][key] for seed in self.timed_seeds)

    @property
    def speedup(self) -> float:
        return self._alone_s / self._mean_time("seconds", self.condition)

    @property
    def _padded_s(self) -> float:
        """The seconds of one machine's forward and backward passes, with this padding."""
        return CONDITIONS[self.condition].padding_factor * self._mean_time("padded_seconds", ALONE)

    @property
    def _alone_s(self) -> float:
        unpadded_s = self._mean_time("seconds", ALONE) - self._mean_time("padded_seconds", ALONE)
        return unpadded_s + self._padded_s

    @property
    def possible_speedup(self) -> float:
        """The speed-up if the forward and backward passes were divided at no cost.

        Shortening also saves the rest of a step.
        """
        total_speed = sum(CONDITIONS[self.condition].speeds)
        if not self.entry["is_divisible"]:
            return total_speed
        divisible = self._padded_s / self._alone_s
        return 1 / (1 - divisible + divisible / total_speed)


def comparisons(figures: Mapping[str, Any]) -> Iterator[Comparison]:
    for program, entry in figures.items():
        for condition in CONDITIONS:
            if condition != ALONE and entry["runs"].get(condition) and entry["runs"].get(ALONE):
                yield Comparison(program, condition, entry)


def bars(figures: Mapping[str, Any]) -> list[Bar]:
    return [bar for each in comparisons(figures) if each.seeds for bar in _bars_of(each)]


def _bars_of(each: Comparison) -> Iterator[Bar]:
    name = f"{each.program}, {each.condition}"
    limit = 2.0 if each.entry["is_divisible"] else 3.0
    if each.condition == SLOW_LINK:
        limit = 4.0
    if each.worse_percent > limit and each.is_in_range:
        yield Bar(f"{name}: the result is within one machine's range", True)
    else:
        yield Bar(f"{name}: the result is worse by", each.worse_percent, at_most=limit, unit=" %")

    if each.condition == SLOW_LINK:
        yield Bar(f"{name}: speed-up", each.speedup, at_least=1.0)
        return
    if each.condition == VISIT:
        yield Bar(f"{name}: speed-up with the helper", each.mean("middle_speedup"), at_least=1.1)
    elif not each.entry["sample_ms"]:
        yield Bar(f"{name}: speed-up", each.speedup, at_least=MIN_UNPADDED_SPEEDUP)
    else:
        reached = 100 * each.speedup / each.possible_speedup
        yield Bar(f"{name}: part of the possible speed-up", reached, at_least=90, unit=" %")
    if each.entry["is_divisible"]:
        difference = 100 * abs(each.ratio("samples") - 1)
        yield Bar(f"{name}: the samples differ by", difference, at_most=3, unit=" %")
