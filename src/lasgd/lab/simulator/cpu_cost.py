"""The CPU time that communication takes, besides the time on the link."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

PLAIN = "plain"
"""A bare all-reduce, which is the least that a baseline needs for uncompressed values."""

COMMUNICATOR_SHARE = 0.5
"""An estimate of the share of a round's CPU time that a real communicator has on its own thread."""


@dataclass(frozen=True)
class CpuCost:
    """The CPU time of a rank for one all-reduce. The default is none."""

    rates: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    """The seconds per round and per element, for `PLAIN` and for each wire format of LASGD."""
    max_delay_s: float = math.inf
    """The most that a round in the background adds to a step. Limit it if a GPU computes."""

    def seconds(self, kind: str, elements: int) -> float:
        """Returns the CPU time of a round. One that sends only its header is free."""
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
"""Two ranks over Gloo, each on one core at 2 GHz (benchmarks/overhead/host_cost.py)."""
