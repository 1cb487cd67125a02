"""Health states of a replica, early detection of divergence, and a test for persistent drift.

A diverging rank eventually holds NaN or Inf, but a few rounds with its large, finite values in the
mean already damage all ranks. Its drift, the distance of the weights that it sends from the
previous mean, reveals the problem in time. Drift is compared with earlier values of the same rank:
ranks may differ in speed, batch size and data, but one rank's drift rarely changes much from one
average to the next.

`PersistenceTest` finds drift that keeps its direction, as when a rank's data is unlike that of the
other ranks.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from enum import IntEnum

import numpy as np


class Health(IntEnum):
    """Whether a rank contributes to the mean, and if not, why.

    It is sent in the per-rank status header.
    """

    HEALTHY = 0
    NOT_FINITE = 1  # the replica holds NaN or Inf
    DIVERGED = 2  # its distance from the mean has grown abruptly
    WRITTEN = 3  # its script or the leader's has written to the weights (external_writes.py)
    JOINING = 4  # it is new to the run and copies the mean
    RETURNING = 5  # it missed rounds and keeps the progress that it made meanwhile

    @property
    def is_joining(self) -> bool:
        """True if the rank is catching up on missed rounds, and not because it has diverged."""
        return self >= Health.JOINING

    @property
    def description(self) -> str:
        """A verb phrase for log messages, as in "rank 3 held NaN or Inf"."""
        return {
            Health.HEALTHY: "was healthy",
            Health.NOT_FINITE: "held NaN or Inf",
            Health.DIVERGED: "diverged from the mean",
            Health.WRITTEN: "took the leader's weights",
            Health.JOINING: "joined",
            Health.RETURNING: "rejoined",
        }[self]


MAX_DRIFT_GROWTH = 4.0
"""A rank has diverged when its drift per local step exceeds its recent maximum by this factor.
In experiments that are no longer stored, changes of the learning rate or of the network caused
smaller increases."""

MAX_RELATIVE_DRIFT = 0.5
"""Sudden drift is tolerated up to this fraction of the weights' norm, unless it also far exceeds
all earlier drift."""

WARM_UP_STEPS = 20
"""In this many first steps, a rank is reset only for NaN or Inf, because its learning rate may be
rising from zero."""

DECAY = 0.9
"""The decay per cycle of a fragment's maximum drift and of the step count by which drift is
normalized."""


class DivergenceDetector:
    """Detects divergence from a sudden growth of a rank's drift, its distance from the mean.

    Not thread-safe.

    Drift is divided by the local steps since the fragment's previous round. Some drift is outer
    momentum from earlier steps: after an outage of a thousand steps, the mean keeps moving fast for
    a while. The divisor is therefore at least `DECAY` times the previous divisor, and the maximum
    does not decay in a round in which that bound applies. A rank that took no local step is never
    flagged, because only outer momentum has moved it.

    A fragment that has barely moved yet, for example behind zero-initialized weights, may drift as
    far as a typical fragment. A rarely used expert or head causes sudden drift as well, but of a
    size that the run has had before.
    """

    def __init__(self) -> None:
        self._history: dict[int, tuple[int, float, float]] = {}
        """Per fragment: the local step count and the divisor at its last round, and its maximum
        drift per step."""
        self._peak = 0.0
        """The largest drift per step that the whole model has had."""

    def has_diverged(
        self, fragment: int, drift: float, local_steps: int, norm: Callable[[], float] = float
    ) -> bool:
        """Records a fragment's distance from the previous mean, and checks it for divergence.

        A `drift` of NaN means unknown and is ignored. Infinite drift always counts as divergence.
        `norm` returns the norm of the fragment's previous mean.
        """
        if math.isnan(drift):
            return False
        if fragment not in self._history:
            self._history[fragment] = (local_steps, 0.0, 0.0)
            return drift == math.inf

        steps_before, divisor, largest = self._history[fragment]
        steps = local_steps - steps_before
        min_divisor = DECAY * divisor
        divisor = max(1.0, steps, min_divisor)
        drift /= divisor  # from here on, it is the drift per local step
        if drift == math.inf:
            return True
        # the first rounds of a resumed run may all precede its first step
        if not (steps or largest):
            return False

        # The drifts of fragments add up in squares to that of the whole model.
        typical = self._typical_drift()
        root_count = math.sqrt(len(self._history))
        self._peak = max(self._peak, typical * root_count)
        if steps > 0 and largest > 0 and drift > max(MAX_DRIFT_GROWTH * largest, typical):
            model_drift = drift * root_count  # if all fragments drifted like this one
            if model_drift > MAX_DRIFT_GROWTH * self._peak:
                return True
            # Weights near zero, such as a bias, exceed any fraction of their norm with noise alone.
            is_noise = model_drift < self._peak / MAX_DRIFT_GROWTH
            if not is_noise and drift * divisor > MAX_RELATIVE_DRIFT * norm():
                return True
            drift = 2 * largest  # so that further growth is examined too

        if steps >= min_divisor:
            largest = DECAY * largest
        self._history[fragment] = (local_steps, divisor, max(drift, largest))
        return False

    def _typical_drift(self) -> float:
        squares = math.fsum(largest**2 for _, _, largest in self._history.values())
        return math.sqrt(squares / len(self._history))

    def reset(self) -> None:
        """Clears the recent drift, after a recovery or a change of the trained parameters."""
        self._history.clear()


# Persistent drift


MAX_COSINE = 0.25
"""In `PersistenceTest`, cosines above this add to the evidence, by at most 1 each. Smaller cosines
subtract from it."""
THRESHOLD = 3
"""In `PersistenceTest`, the evidence must exceed this times the logarithm of the number of vectors,
so long runs need more evidence."""


class PersistenceTest:
    """Tests whether a sequence of vectors keeps its direction, which noise does not.

    It is a cumulative sum test (E. S. Page, "Continuous Inspection Schemes", 1954) on the cosine
    similarity of each vector with the vector before the last. Consecutive vectors would share stale
    updates. The vectors must hold integers, so that all machines compute the same result.
    """

    def __init__(self) -> None:
        self._vectors: deque[np.ndarray] = deque(maxlen=2)
        self._length = 0
        self.evidence = 0.0

    def add(self, vector: np.ndarray) -> bool:
        """Adds the next vector, and returns whether the latest vectors keep their direction."""
        self._length += 1
        if self._length > 2:
            earlier = self._vectors[0]
            norms = np.linalg.norm(vector) * np.linalg.norm(earlier)
            cosine = float(np.vdot(vector, earlier) / (norms or 1))
            self.evidence = max(0.0, self.evidence + min(1.0, cosine / MAX_COSINE - 1))
        self._vectors.append(vector)
        threshold = THRESHOLD * math.log(self._length)
        self.evidence = min(self.evidence, threshold + 1)  # so that it soon fades with its cause
        return self.evidence > threshold
