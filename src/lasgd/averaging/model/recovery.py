"""Decides when a rank must discard its weights, and tracks its recovery from the other ranks' mean.

    healthy ──start──> recovering ──all fragments have a mean──> recovered ──merge──> healthy

A recovering rank sends zeros of weight 0, and stores each mean in its residual. Nothing is applied
until all fragments have a mean, so the model never mixes good weights with bad ones. A rank that
joins or returns catches up in the same way. health.py has the reasons and the divergence test.
"""

from __future__ import annotations

import math
from functools import partial

from lasgd.averaging.interface.requests import AllReduceResult
from lasgd.averaging.model.fragment_state import FragmentState, ResidualState
from lasgd.averaging.model.fragment_store import FragmentStore
from lasgd.averaging.model.health import DivergenceDetector, Health
from lasgd.averaging.model.hooks import ReplicaHooks

MAX_PEAK_GROWTH = 2.0
"""If the largest weight of a fragment grows by more than this factor in one cycle, the fragment's
drift is measured exactly instead of from a sample."""


class Recovery:
    """The health of one replica. The communicator starts a recovery, and a merge finishes it."""

    def __init__(self, store: FragmentStore, hooks: ReplicaHooks):
        self._store = store
        self._hooks = hooks
        self.reason = Health.HEALTHY
        """The reason for the current recovery, until the mean has been applied to the model."""
        self.latest_reason = Health.DIVERGED
        """The reason for the latest recovery, also after it has finished."""
        self.divergence = DivergenceDetector()
        self.drifts: dict[int, float] = {}
        """The L2 distance of each fragment's latest snapshot from the mean before it."""
        self._stage: object = 0
        self._peaks: dict[int, float] = {}  # of each fragment's previous snapshot
        self._first_invalid_step: int | None = None  # of a copy with NaN or Inf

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
        stage = self._hooks.training_stage()
        if stage != self._stage:
            self._stage = stage
            self.divergence.reset()
        views = entry.views
        # A sample would miss a small tensor that diverges alone.
        has_spike = peak > MAX_PEAK_GROWTH * self._peaks.get(views.fragment.index, math.inf)
        self._peaks[views.fragment.index] = peak
        drift = latest.drift(views, is_exact=has_spike)
        if math.isfinite(drift):
            self.drifts[views.fragment.index] = drift
        # Weighting by speed or by shard lengthens the local steps on purpose.
        drift /= max(1.0, self._hooks.lr_scale())
        norm = partial(latest.norm, views)  # a pass over the fragment, which is rarely needed
        return self.divergence.has_diverged(views.fragment.index, drift, entry.sent_step, norm)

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
