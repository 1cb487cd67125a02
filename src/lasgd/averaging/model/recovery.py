"""Decides when a rank must discard its weights, and tracks its recovery from the other ranks' mean.

    healthy ──start──> recovering ──all fragments have a mean──> recovered ──merge──> healthy

A diverging rank eventually holds NaN or Inf, but a few rounds with its large, finite values in the
mean already damage all ranks. Its drift, the distance of the weights that it sends from the
previous mean, reveals the problem in time. Drift is compared with earlier values of the same rank,
because ranks may differ in speed, batch size and data.

A recovering rank sends zeros of weight 0, and stores each mean in its residual. Nothing is applied
until all fragments have a mean, so the model never mixes good weights with bad ones. A rank that
joins or returns catches up in the same way.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from functools import partial

import numpy as np

from lasgd.averaging.interface.requests import AllReduceResult
from lasgd.averaging.interface.status import Health, RankCounters
from lasgd.averaging.model.fragment_state import FragmentState, ResidualState
from lasgd.averaging.model.fragment_store import FragmentStore
from lasgd.averaging.tensors.fragment_views import FragmentViews
from lasgd.averaging.update_rule.latest_mean import LatestMean

MAX_DRIFT_GROWTH = 4.0
"""A rank has diverged when its drift per local step exceeds its recent maximum by this factor.
Changes of the learning rate or of the network cause smaller increases."""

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


MAX_PEAK_GROWTH = 2.0
"""If the largest weight of a fragment grows by more than this factor in one cycle, the fragment's
drift is measured exactly instead of from a sample."""


NORM_STEPS = 256


class Recovery:
    """The health of one replica. The communicator starts a recovery, and a merge finishes it."""

    def __init__(self, store: FragmentStore, counters: RankCounters):
        self._store = store
        self._counters = counters
        self.reason = Health.HEALTHY
        """The reason for the current recovery, until the mean has been applied to the model."""
        self.latest_reason = Health.DIVERGED
        """The reason for the latest recovery, also after it has finished."""
        self.on_reset: Callable[[], None] = lambda: None
        """Called on the training thread once the other ranks' mean has replaced the model."""
        self.divergence = DivergenceDetector()
        self.drifts: dict[int, float] = {}
        """The L2 distance of each fragment's latest snapshot from the mean before it."""
        self.norms: dict[int, float] = {}
        """The L2 norm of each fragment's mean, which is renewed every NORM_STEPS steps."""
        self._norm_periods: dict[int, int] = {}
        self._stage = (0, 0)
        self._warm_up_steps = 0
        self._peaks: dict[int, float] = {}  # of each fragment's previous snapshot
        self._first_invalid_step: int | None = None  # of a copy with NaN or Inf

    def follow_optimizers(self, reset: Callable[[], None]) -> None:
        """Allows for the warm-up of real optimizers, and has `reset` called after a recovery."""
        self.on_reset = reset
        self._warm_up_steps = WARM_UP_STEPS

    @property
    def is_recovering(self) -> bool:
        """True while some fragment still awaits the other ranks' mean."""
        return any(entry.awaits_mean for entry in self._store.states)

    @property
    def is_healthy(self) -> bool:
        """False from the start of a recovery until the mean has been applied to the model."""
        return self.reason is Health.HEALTHY

    def check_snapshot(self, entry: FragmentState, peak: float) -> None:
        """Starts a recovery if the weights to send hold NaN or Inf, or have drifted too far.

        `peak` is the largest magnitude of these weights (`FragmentStore.peak`).
        """
        if peak == math.inf:
            self.start(Health.NOT_FINITE)
        elif self._has_diverged(entry, peak):
            self.start(Health.DIVERGED)

    def _has_diverged(self, entry: FragmentState, peak: float) -> bool:
        latest = self._store.latest_mean
        # Once the store is frozen, divergence must not make the final average fail.
        if latest is None or self._store.is_frozen:
            return False
        counters = self._counters
        stage = counters.trained_parameters, min(counters.local_steps, self._warm_up_steps)
        if stage != self._stage:
            self._stage = stage
            self.divergence.reset()
        views = entry.views
        # A sample would miss a small tensor that diverges alone.
        has_spike = peak > MAX_PEAK_GROWTH * self._peaks.get(views.fragment.index, math.inf)
        self._peaks[views.fragment.index] = peak
        drift = latest.drift(views, is_exact=has_spike)
        if math.isfinite(drift):
            self._record_drift(views, latest, drift)
        # A new mask or a load looks like divergence, and a recovery would undo it.
        written = set(counters.written_parameters)
        if written and any(rows.slot.name in written for rows in views.fragment.rows):
            return False
        # Weighting by speed or by shard lengthens the local steps on purpose.
        drift /= max(1.0, counters.lr_scale)
        norm = partial(latest.norm, views)  # a pass over the fragment, which is rarely needed
        return self.divergence.has_diverged(views.fragment.index, drift, entry.sent_step, norm)

    def _record_drift(self, views: FragmentViews, latest: LatestMean, drift: float) -> None:
        index = views.fragment.index
        self.drifts[index] = drift
        period = self._counters.local_steps // NORM_STEPS
        if self._norm_periods.get(index) != period:
            self._norm_periods[index] = period
            self.norms[index] = latest.norm(views)

    def may_roll_back(self, step: int) -> bool:
        """Returns whether the script may still undo the NaN or Inf in the copy from `step`.

        The script has until its next step to do so.
        """
        if self._first_invalid_step is None:
            self._first_invalid_step = step
        return step == self._first_invalid_step

    def start(self, reason: Health) -> None:
        """Starts or restarts a recovery, or cancels it if `reason` is HEALTHY. Takes the lock."""
        # Earlier drift and NaN say nothing about weights that are being reset.
        self.divergence.reset()
        self._first_invalid_step = None
        is_needed = reason is not Health.HEALTHY
        with self._store.lock:
            self.reason = reason
            if is_needed:
                self.latest_reason = reason
            for entry in self._store.states:
                entry.await_mean(is_needed)

    def store_mean(self, entry: FragmentState, outcome: AllReduceResult, momentum: float) -> None:
        """Stores the other ranks' mean of a fragment. Call it under the lock."""
        mean = outcome.values
        assert mean is not None
        latest = self._store.latest_mean
        # Only a rank that was merely disconnected has progress worth keeping.
        if self.reason is Health.RETURNING and latest is not None:
            previous = latest.previous(entry.views, outcome)
            entry.catch_up(mean, previous, 1.0 - momentum)  # z <- m + (1 - beta) (z - m')
        else:
            entry.replace(mean)  # z <- m
        entry.await_mean(False)

    def cancel_if_usable(self) -> None:
        """Cancels the recovery of a rank with finite weights, because no rank has better ones."""
        if self.reason in (Health.DIVERGED, Health.WRITTEN):
            self.start(Health.HEALTHY)

    def discard(self) -> None:
        """Ends a recovery without applying the means that have arrived. Call it under the lock."""
        self.reason = Health.HEALTHY
        for entry in self._store.states:
            entry.await_mean(False)
            if entry.state is ResidualState.REPLACEMENT:
                entry.move("discard")

    def finish(self) -> None:
        """Records that the mean has been applied to the model. Call it under the lock."""
        self.reason = Health.HEALTHY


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
