"""The CPU time of communication, and how DDP overlaps its all-reduces with the backward pass."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

PLAIN = "plain"
"""The key in `CpuCost.rates` for a bare all-reduce, as baselines use for uncompressed values."""

COMMUNICATOR_SHARE = 0.5
"""The estimated fraction of a round's CPU time that a real rank's communicator thread uses."""


@dataclass(frozen=True)
class CpuCost:
    """The CPU time that a rank spends on one all-reduce. By default, all-reduces are free."""

    rates: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    """The seconds per round and per element, for `PLAIN` and for each wire format of LASGD."""
    max_delay_s: float = math.inf
    """The longest time that a background round adds to a step. Limit it to model a GPU."""

    def seconds(self, kind: str, elements: int) -> float:
        """Returns the CPU time of a round. A round that sends only its header is free."""
        if not elements or kind not in self.rates:
            return 0.0
        round_s, element_s = self.rates[kind]
        return round_s + element_s * elements


MEASURED_CPU_COST = CpuCost(
    {
        PLAIN: (1e-3, 4.4e-9),
        "fp32": (10e-3, 18e-9),
        "int8": (10e-3, 28e-9),
        "sparse": (10e-3, 33e-9),
    }
)
"""The CPU cost that benchmarks/overhead/host_cost.py once measured for two ranks over Gloo, each on
one core at 2 GHz. It depends on the machine, so it is an assumption of the simulator."""


@dataclass(frozen=True)
class DDPOverlapModel:
    """A model of how DistributedDataParallel (DDP) overlaps all-reduces with the backward pass.

    The gradients of the last layers are ready first. DDP collects them into a small first bucket
    and then into larger buckets, and all-reduces each bucket as soon as it is full. The model
    assumes that the backward pass fills the buckets at a constant rate:

        local step   |-- forward, 1/3 --|----------- backward, 2/3 -----------|
                                           ^ first bucket full                ^ last bucket full

    The communication of a step ends with the later of two all-reduces:

    - An all-reduce of the last bucket, which begins when that bucket is full.
    - An all-reduce of all gradients, which begins when the last rank has filled its first bucket.

    Source: S. Li et al., "PyTorch Distributed: Experiences on Accelerating Data Parallel Training"
    (2020), arXiv 2006.15704. The default bucket sizes are the same as in torch.
    """

    first_bytes: float = 2**20
    other_bytes: float = 25 * 2**20
    backward_fraction: float = 2 / 3

    def overlap_s(self, n_bytes: int, step_s: float) -> float:
        """Returns the time from the first full bucket to the end of the step."""
        return self.backward_fraction * step_s * (1 - min(1.0, self.first_bytes / n_bytes))

    def last_bytes(self, n_bytes: int) -> int:
        """Returns the size of the last DDP bucket for gradients of `n_bytes` in total."""
        after_first = n_bytes - self.first_bytes
        if after_first <= 0:
            return n_bytes
        full_buckets = math.ceil(after_first / self.other_bytes) - 1
        return round(after_first - full_buckets * self.other_bytes)


NO_OVERLAP = DDPOverlapModel(first_bytes=math.inf, other_bytes=math.inf)
"""A model with one bucket for the whole gradient, which is full when the backward pass is over."""
