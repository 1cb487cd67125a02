"""The durations of each rank's local steps, which are the same in emulated and simulated runs."""

from __future__ import annotations

import itertools
import random
import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b


@dataclass(frozen=True)
class StepTimes:
    """Step times with stragglers, log-normal jitter and stalls.

    The time of a step depends only on the seed, the rank and the step's index, so a resumed run
    continues the same sequence.
    """

    step_s: float
    """The median duration of a step on a rank that is not a straggler."""
    stragglers: Mapping[int, float] = field(default_factory=dict)
    """The slowdown factor of each straggler, by rank."""
    sigma: float = 0.0
    """The standard deviation of the logarithm of a step's duration."""
    stall_s: float = 0.0
    stall_probability: float = 0.0
    seed: int = 0

    def durations(self, rank: int) -> Iterator[float]:
        """Yields the rank's step times in seconds, including its stalls."""
        for step in itertools.count():
            yield self.slowdown(rank, step) * self.step_s + self.stalled_s(rank, step)

    def slowdown(self, rank: int, step: int) -> float:
        """Returns the compute time of a step as a multiple of `step_s`."""
        factor = self.stragglers.get(rank, 1.0)
        if self.sigma:
            generator = random.Random(f"{self.seed} {rank} {step}")
            factor *= generator.lognormvariate(0.0, self.sigma)
        return factor

    def stalled_s(self, rank: int, step: int) -> float:
        """Returns how long a rank stalls before a step: `stall_s` or 0, even on a straggler."""
        if self.stall_probability == 0.0:
            return 0.0
        key = struct.pack("<3q", self.seed, rank, step)
        digest = blake2b(key, digest_size=8, person=b"lasgd stall").digest()
        uniform = int.from_bytes(digest, "little") / 2**64
        # The quotient can round to 1, and a probability of 100 % must always stall.
        return self.stall_s if uniform <= self.stall_probability else 0.0
