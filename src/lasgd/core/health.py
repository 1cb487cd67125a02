"""What can be wrong with a replica: it holds NaN or Inf, or its drift has grown out of all proportion.

A rank whose local steps diverge ends with NaN or Inf. Before that its values are finite, and a few rounds with them in
the mean spoil all ranks. Its drift tells in time: the distance of its contribution from the previous mean, measured for
each fragment. A drift is compared with earlier ones of the same rank. Ranks may well differ from each other (in speed,
batch size, data), but one rank's drift seldom changes much from one cycle of fragments to the next.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import Enum, IntEnum
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # displays import this module, and must not load torch for it
    from lasgd.core.layout import Fragment


class Health(IntEnum):
    """The state of a rank's replica, as its header says it."""

    HEALTHY = 0
    NOT_FINITE = 1  # the replica holds NaN or Inf
    DIVERGED = 2  # its drift has grown out of all proportion
    JOINING = 3  # it has not trained in this run, or not for long
    RETURNING = 4  # it has missed rounds, and keeps what it has learnt meanwhile

    @property
    def is_joining(self) -> bool:
        """The rank sits out because it has missed rounds, not because anything is wrong with it."""
        return self >= Health.JOINING

    @property
    def description(self) -> str:
        """The end of a sentence that begins with the rank."""
        return {
            Health.HEALTHY: "was well",
            Health.NOT_FINITE: "held NaN or Inf",
            Health.DIVERGED: "ran away from the mean",
            Health.JOINING: "joined",
            Health.RETURNING: "came back",
        }[self]


class NodeHealth(Enum):
    """What a rank's health depends on, where the ranks of a node train the same model in the same step."""

    NONE = "there are none"
    HEALTHY = "nothing is wrong with any of them"
    UNHEALTHY = "one of them takes the others' mean, so all have to, and show it when the last one has it"
    READY = "all of them have the others' mean, and show it at the next step boundary"

    def allows_merge(self, is_healthy: bool) -> bool:
        """Whether a rank may show what it has received. One that has become sick since they told waits for them."""
        return self in (NodeHealth.NONE, NodeHealth.READY) or (self is NodeHealth.HEALTHY and is_healthy)


GROWTH = 4.0
"""A rank has run away when its drift per local step is this many times the largest before. Changes of the learning rate
or of the network make less of a difference: benchmarks/runaway.py measures how much."""

KEPT = 0.9
"""The share of a fragment's largest drift, and of its divisor (see DivergenceDetector), that is kept from cycle to cycle."""


class DivergenceDetector:
    """Detects that a rank has run away, from the drift of its fragments. For one thread.

    A drift is divided by the local steps since the fragment's previous round. Part of it is the mean's own momentum,
    which stems from earlier steps: after a network outage of a thousand steps, the mean moves on at that pace for a
    while. The divisor is therefore at least `KEPT` times the previous one. A cycle in which that raises the divisor
    says too little about the usual drift, so the largest drift does not shrink in it. A rank that has taken no local
    step has not run away: only that momentum has moved what it contributes, and may still do so when it trains again.

    A fragment that has hardly moved yet, as behind weights that begin with zero, may drift as far as fragments usually
    do.
    """

    def __init__(self) -> None:
        self._before: dict[int, tuple[int, float, float]] = {}
        """By fragment: local steps at its latest round, the divisor then, the largest drift per local step."""
        self.largest_growth = 0.0
        """The largest ratio of a drift per local step to the largest before it, among those that were not too much."""

    def has_diverged(self, fragment: int, drift: float, local_steps: int) -> bool:
        """Takes in one fragment's drift after `local_steps`: a distance, or NaN where it is not known yet.

        A drift is always too much if its square overflows.
        """
        if math.isnan(drift):
            return False
        if fragment not in self._before:
            self._before[fragment] = (local_steps, 0.0, 0.0)
            return drift == math.inf
        steps_before, divisor, largest = self._before[fragment]
        steps, least = local_steps - steps_before, KEPT * divisor
        divisor = max(1.0, steps, least)
        drift /= divisor
        if drift == math.inf or (steps > 0 and largest > 0 and drift > max(GROWTH * largest, self._usual())):
            return True
        self.largest_growth = max(self.largest_growth, drift / largest if largest else 0.0)
        self._before[fragment] = (local_steps, divisor, max(drift, KEPT * largest if steps >= least else largest))
        return False

    def _usual(self) -> float:
        return math.sqrt(math.fsum(largest**2 for _, _, largest in self._before.values()) / len(self._before))

    def remap_fragments(self, before: Sequence[Fragment], after: Sequence[Fragment]) -> None:
        """Derives what is known of the new fragments `after` from the old ones `before` of the same vector."""
        known, self._before = self._before, {}
        for fragment in after:
            within = [old.index for old in before if old.overlaps(fragment)]
            if all(index in known for index in within):
                steps, divisors, largest = zip(*(known[index] for index in within), strict=True)
                self._before[fragment.index] = min(steps), max(divisors), math.hypot(*largest)

    def forget(self) -> None:
        """Forgets all drifts, because the rank will continue from the others' mean."""
        self._before.clear()
