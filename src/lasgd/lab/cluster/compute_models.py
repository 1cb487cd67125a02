"""Models of how long the local steps of each rank take.

A compute model gives each rank an endless iterator over the seconds of its local steps. They depend on the model, its
seed and the rank alone, so a run can be repeated, and a rank's steps do not depend on the number of ranks.

The driver takes millions of step times one by one. So random numbers are drawn in chunks, and the iterators are built
from itertools, `map` and lists: `next()` runs Python code once in a chunk only.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from itertools import chain, count, repeat
from operator import add
from typing import Any, Protocol

import numpy as np

from lasgd.errors import ConfigurationError

CHUNK = 32
"""Step times that are drawn at once, so that the cost of a call to numpy is shared by many steps."""

_GOLDEN = (math.sqrt(5) - 1) / 2
"""The golden ratio. The fractional parts of its multiples are spread evenly over 0 to 1, however many there are."""

_LOG_NORMAL = 1
"""Part of the seed of log-normal step times, so that no other random numbers share their stream."""


class ComputeModel(Protocol):
    """What the virtual cluster needs of a model: the step times of each rank."""

    def durations(self, rank: int) -> Iterator[float]:
        """An endless iterator over the seconds of the rank's local steps; each call begins with the first step."""
        ...


@dataclass(frozen=True)
class ConstantStepTime:
    """A model in which every step of every rank takes `step_s`."""

    step_s: float

    def __post_init__(self) -> None:
        _check_positive("step_s", self.step_s)

    def durations(self, rank: int) -> Iterator[float]:
        """`step_s`, without end."""
        return repeat(self.step_s)


@dataclass(frozen=True)
class LogNormalStepTime:
    """Step times whose logarithm is normal with mean log(median_s) and standard deviation `sigma`.

    The mean is median_s * exp(sigma^2 / 2): 2 % above the median at sigma = 0.2.
    """

    median_s: float
    sigma: float
    seed: int

    def __post_init__(self) -> None:
        _check_positive("median_s", self.median_s)
        # With a larger sigma a step could last longer than a float can hold.
        _check("sigma", self.sigma, 0 <= self.sigma <= 10, "0 to 10, as in lognormal=100ms,sigma=0.2")
        _check("seed", self.seed, self.seed >= 0, "0 or more")

    def durations(self, rank: int) -> Iterator[float]:
        """Random times from a PCG64 generator that is seeded with (seed, purpose, rank)."""
        return chain.from_iterable(self._chunks(rank))

    def _chunks(self, rank: int) -> Iterator[list[float]]:
        generator = np.random.Generator(np.random.PCG64([self.seed, _LOG_NORMAL, rank]))
        log_median = math.log(self.median_s)
        while True:
            yield generator.lognormal(log_median, self.sigma, CHUNK).tolist()


@dataclass(frozen=True)
class StepTimesWithStragglers:
    """Another `model` with slower ranks: the steps of each rank in `factors` take that many times as long."""

    model: ComputeModel
    factors: Mapping[int, float]

    def __post_init__(self) -> None:
        for rank, factor in self.factors.items():
            _check_positive(f"factor of straggler {rank}", factor)

    def durations(self, rank: int) -> Iterator[float]:
        """The step times of `model`, multiplied by the rank's factor."""
        durations = self.model.durations(rank)
        factor = float(self.factors.get(rank, 1.0))
        return durations if factor == 1.0 else map(factor.__mul__, durations)


@dataclass(frozen=True)
class StepTimesWithStalls:
    """Another `model` with stalls of `stall_s`, which hit the same steps as in a real run with this seed."""

    model: ComputeModel
    stall_s: float
    probability: float
    """The probability, 0 to 1, that a local step stalls."""
    seed: int

    def __post_init__(self) -> None:
        _check_positive("stall_s", self.stall_s)
        _check("stall probability", self.probability, 0 <= self.probability <= 1, "0 to 1")
        _check("seed", self.seed, self.seed >= 0, "0 or more")

    def durations(self, rank: int) -> Iterator[float]:
        """The step times of `model`, with `stall_s` added to each step that stalls."""
        durations = self.model.durations(rank)
        if self.probability == 0:
            return durations
        return map(add, durations, chain.from_iterable(self._chunks(rank)))

    def _chunks(self, rank: int) -> Iterator[list[float]]:
        for first in count(0, CHUNK):
            steps = range(first, first + CHUNK)
            yield [
                self.stall_s if is_stalled(self.probability, self.seed, rank, local_step=step) else 0.0
                for step in steps
            ]


def stall_s(model: Any, rank: int, local_step: int) -> float:
    """For how many of its seconds a local step stands still before it computes, in `model` and those within it."""
    seconds = 0.0
    while model is not None:
        if isinstance(model, StepTimesWithStalls) and is_stalled(model.probability, model.seed, rank, local_step):
            seconds += model.stall_s
        model = getattr(model, "model", None)
    return seconds


@dataclass(frozen=True)
class RecordedStepTimes:
    """Measured step times, a list for each rank, which starts again when it is used up.

    Where there are more ranks than lists, several ranks use the same list. Each of them begins at another place in it,
    because ranks that always took equal steps would never wait for each other.
    """

    step_times_s: Sequence[Sequence[float]]

    def __post_init__(self) -> None:
        if not self.step_times_s:
            raise ConfigurationError("compute: the trace is empty; expected step times of at least rank 0.")
        for rank, times in enumerate(self.step_times_s):
            if not times:
                raise ConfigurationError(f"compute: the trace has no step times of rank {rank}; expected at least one.")
            for step, step_s in enumerate(times):
                _check_positive(f"the trace's rank {rank}, step {step},", step_s)

    def durations(self, rank: int) -> Iterator[float]:
        """The rank's list, repeated without end."""
        copy, measured = divmod(rank, len(self.step_times_s))
        times = self.step_times_s[measured]
        begin = int(len(times) * (copy * _GOLDEN % 1))
        return chain(times[begin:], chain.from_iterable(repeat(times)))


def _check(name: str, value: float, is_right: bool, expected: str) -> None:
    if not is_right:
        raise ConfigurationError(f"compute: {name} is {value!r}; expected {expected}.")


def _check_positive(name: str, value: float) -> None:
    _check(name, value, 0 < value < math.inf, "a finite number above 0")


def is_stalled(probability: float, seed: int, rank: int, local_step: int) -> bool:
    """Whether `rank` stalls in its step number `local_step`: true with the given probability, and always the same."""
    if probability == 0.0:
        return False
    digest = blake2b(struct.pack("<3q", seed, rank, local_step), digest_size=8, person=b"lasgd stall").digest()
    drawn = int.from_bytes(digest, "little") / 2**64  # uniform in [0, 1]: 100 % must always stall, hence <= below
    return drawn <= probability
