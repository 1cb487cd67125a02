"""Models of the duration of each rank's local steps in a simulated run.

A compute model gives each rank an infinite iterator over step times. They depend only on the model,
its seed and the rank, so runs are reproducible and a rank's step times do not depend on the world
size.

The simulator consumes millions of step times one by one. Random numbers are therefore drawn in
chunks, and the iterators are built from itertools, `map` and lists, so that `next()` runs Python
code only once per chunk.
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

from lasgd.emulation.cluster.spec_syntax import check_value
from lasgd.library.common.errors import ConfigurationError

CHUNK = 32
"""The number of random step times that are drawn at once, to amortize the cost of a call to numpy.
"""

_GOLDEN_RATIO = (math.sqrt(5) - 1) / 2
"""The fractional parts of multiples of the golden ratio are spread evenly over [0, 1)."""

_LOG_NORMAL_STREAM = 1
"""Mixed into the seed of log-normal step times, so that they get their own random stream."""


class ComputeModel(Protocol):
    """The interface through which the simulator gets the duration of each rank's local steps."""

    def durations(self, rank: int) -> Iterator[float]:
        """Returns a new infinite iterator over the rank's step times in seconds."""
        ...


@dataclass(frozen=True)
class ConstantStepTime:
    """A compute model in which every local step of every rank takes `step_s`."""

    step_s: float

    def __post_init__(self) -> None:
        _check_positive("step_s", self.step_s)

    def durations(self, rank: int) -> Iterator[float]:
        """Returns an infinite iterator that repeats the constant step time."""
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
        check_value(
            "sigma", self.sigma, 0 <= self.sigma <= 10, "0 to 10, as in lognormal=100ms,sigma=0.2"
        )
        check_value("seed", self.seed, self.seed >= 0, "0 or more")

    def durations(self, rank: int) -> Iterator[float]:
        """Returns an infinite iterator over random step times, seeded separately for each rank."""
        return chain.from_iterable(self._chunks(rank))

    def _chunks(self, rank: int) -> Iterator[list[float]]:
        import numpy as np  # not at the top, because parsing a command line imports this module

        generator = np.random.Generator(np.random.PCG64([self.seed, _LOG_NORMAL_STREAM, rank]))
        log_median = math.log(self.median_s)
        while True:
            yield generator.lognormal(log_median, self.sigma, CHUNK).tolist()


@dataclass(frozen=True)
class StepTimesWithStragglers:
    """Wraps a compute model and multiplies the step times of some ranks by slowdown factors."""

    model: ComputeModel
    factors: Mapping[int, float]

    def __post_init__(self) -> None:
        for rank, factor in self.factors.items():
            _check_positive(f"factor of straggler {rank}", factor)

    def durations(self, rank: int) -> Iterator[float]:
        """Returns the wrapped model's step times, multiplied by the rank's slowdown factor."""
        durations = self.model.durations(rank)
        factor = float(self.factors.get(rank, 1.0))
        if factor == 1.0:
            return durations
        return map(factor.__mul__, durations)


@dataclass(frozen=True)
class StepTimesWithStalls:
    """Wraps a compute model and adds stalls, at the same steps as in an emulated run."""

    model: ComputeModel
    stall_s: float
    probability: float
    """The probability, 0 to 1, that a local step stalls."""
    seed: int

    def __post_init__(self) -> None:
        _check_positive("stall_s", self.stall_s)
        check_value("stall probability", self.probability, 0 <= self.probability <= 1, "0 to 1")
        check_value("seed", self.seed, self.seed >= 0, "0 or more")

    def durations(self, rank: int) -> Iterator[float]:
        """Returns the wrapped model's step times, with `stall_s` added to each step that stalls."""
        durations = self.model.durations(rank)
        if self.probability == 0:
            return durations
        return map(add, durations, chain.from_iterable(self._chunks(rank)))

    def _chunks(self, rank: int) -> Iterator[list[float]]:
        for first in count(0, CHUNK):
            stalls_s = [0.0] * CHUNK
            for offset in range(CHUNK):
                if is_stalled(self.probability, self.seed, rank, first + offset):
                    stalls_s[offset] = self.stall_s
            yield stalls_s


def stall_s(model: Any, rank: int, local_step: int) -> float:
    """Returns for how long a local step stalls, summed over `model` and the models it wraps."""
    seconds = 0.0
    while model is not None:
        if isinstance(model, StepTimesWithStalls) and is_stalled(
            model.probability, model.seed, rank, local_step
        ):
            seconds += model.stall_s
        model = getattr(model, "model", None)
    return seconds


@dataclass(frozen=True)
class RecordedStepTimes:
    """A compute model that replays measured step times in a loop, from one list per rank.

    If there are more ranks than lists, several ranks use the same list. Each starts at a different
    offset, because ranks with identical step times would never wait for each other.
    """

    step_times_s: Sequence[Sequence[float]]

    def __post_init__(self) -> None:
        if not self.step_times_s:
            raise ConfigurationError(
                "compute: the trace is empty; expected step times of at least rank 0."
            )
        for rank, times in enumerate(self.step_times_s):
            if not times:
                raise ConfigurationError(
                    f"compute: the trace has no step times of rank {rank}; expected at least one."
                )
            for step, step_s in enumerate(times):
                _check_positive(f"the trace's rank {rank}, step {step},", step_s)

    def durations(self, rank: int) -> Iterator[float]:
        """Returns an infinite iterator that cycles through the rank's recorded step times."""
        copy, source_rank = divmod(rank, len(self.step_times_s))
        times = self.step_times_s[source_rank]
        begin = int(len(times) * (copy * _GOLDEN_RATIO % 1))
        return chain(times[begin:], chain.from_iterable(repeat(times)))


def _check_positive(name: str, value: float) -> None:
    check_value(name, value, 0 < value < math.inf, "a finite number above 0")


def is_stalled(probability: float, seed: int, rank: int, local_step: int) -> bool:
    """Returns whether a rank's local step stalls.

    A hash decides, so emulated and simulated runs stall alike.
    """
    if probability == 0.0:
        return False
    key = struct.pack("<3q", seed, rank, local_step)
    digest = blake2b(key, digest_size=8, person=b"lasgd stall").digest()
    # The quotient can round to 1, and a probability of 100 % must always stall, hence <= below.
    uniform = int.from_bytes(digest, "little") / 2**64
    return uniform <= probability
