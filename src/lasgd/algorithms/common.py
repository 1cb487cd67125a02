"""The agreed end: one exact average of all replicas, in full precision.

    x <- mean_j (x_j + r_j) ;  r <- 0          fragment by fragment, then shown at once

All ranks begin this average after the same round, because they have read the end from the same header. It overwrites x,
so local steps that finish meanwhile are lost. A run that stops early or has diverged ends without it.
"""

from __future__ import annotations

from lasgd.core.replica import Replica
from lasgd.core.requests import AllReduceMean, Contribution, Failure, Mean, Message, NextRound, Requests, Stop
from lasgd.core.run_state import EndReason, RunState


def final_average(replica: Replica, run_state: RunState) -> Requests:
    """Leaves the average in the replica, for `replica.apply_final_average()`. A Failure leaves the replica as it is.

    A rank that turns out to hold NaN or Inf takes the others' mean. If all of them do, the run has diverged after all.
    """
    if run_state.end not in (EndReason.SAMPLES, EndReason.LEFT):
        return
    replica.freeze()
    for fragment in replica.fragments:
        sent = replica.snapshot(fragment)
        outcome = yield AllReduceMean(sent, exact=True)
        if isinstance(outcome, Failure):
            return
        if outcome.values is None:
            run_state.diverge()
            return
        replica.adopt(fragment, outcome)


def header_rounds(replica: Replica, run_state: RunState) -> Requests:
    """The communicator's part. `compute` takes the last exact average after it."""
    while run_state.end is None:
        if isinstance((yield NextRound(run_state.due_s)), Stop):
            return
        run_state.agree((yield AllReduceMean(replica.empty_contribution())))


class WeightedMean:
    """m = sum_j w_j s_j / sum_j w_j. Values of weight 0, from a rank that holds NaN or Inf, do not count."""

    def __init__(self, own: Contribution, weight: float):
        """Begins with a copy of the rank's `own` values, which count with `weight` times their own weight."""
        self.weight = 0.0
        """sum_j w_j so far."""
        self._sum = own.values.clone().zero_()
        self._take(own.values, weight * own.weight)

    def add(self, message: Message, share: float = 1.0) -> None:
        """Adds another rank's values, which count with `share` of their weight."""
        assert message.values is not None
        self._take(message.values, share * message.weight)

    def mean(self) -> Mean:
        """Returns m, or a Mean without values if all weights were 0. Nothing can be added afterwards."""
        return Mean(self._sum.div_(self.weight) if self.weight else None)

    def _take(self, values, weight: float) -> None:
        if weight:
            self._sum.add_(values, alpha=weight)
            self.weight += weight
