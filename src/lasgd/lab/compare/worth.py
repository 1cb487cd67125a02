"""How much a sample teaches with `lasgd`, compared with synchronous SGD.

That depends on the number of ranks and on how late averages are. It cannot be simulated without gradients, so it was
measured with SGD and a small network on CIFAR-10 (docs/results/many_ranks.md). Other clusters are read off in between.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import pairwise
from typing import Any

MEASURED: dict[int, dict[float, float]] = {
    4: {1: 1.05, 10: 1.01, 30: 1.09},
    16: {1: 1.63, 10: 1.36, 30: 0.93},
    64: {1: 1.0, 10: 0.92, 30: 0.63},
}
"""By the number of ranks, and by the local steps in which the whole model travels in fp32: the share of the samples
with which synchronous SGD comes to the same loss."""


def worth_of_a_sample(ranks: int, delay_steps: float) -> float | None:
    """Returns the share, at most 1, interpolated on logarithmic scales; None where it is beyond what was measured.

    >>> worth_of_a_sample(ranks=1000, delay_steps=10) is None
    True
    """
    if ranks == 1:
        return 1.0
    if ranks > max(MEASURED) or delay_steps > max(MEASURED[max(MEASURED)]):
        return None
    return min(1.0, _between({known: _between(by_delay, delay_steps) for known, by_delay in MEASURED.items()}, ranks))


def _between(known: Mapping[Any, float], at: float) -> float:
    """The value at `at`, between those of the nearest keys; that of the lowest key below it."""
    lowest = min(known)
    if at <= lowest:
        return known[lowest]
    below, above = next((low, high) for low, high in pairwise(sorted(known)) if at <= high)
    share = math.log(at / below) / math.log(above / below)
    return known[below] + share * (known[above] - known[below])
