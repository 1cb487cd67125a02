"""The agreed end: one exact average of all replicas, in full precision.

    x <- mean_j (x_j + r_j) ;  r <- 0          fragment by fragment, then shown at once

All ranks begin this average after the same round, because they have read the end from the same header. It overwrites x,
so local steps that finish meanwhile are lost. A run that stops early or has diverged ends without it.
"""

from __future__ import annotations

from lasgd.core.replica import Replica
from lasgd.core.requests import AllReduceMean, Failure, Requests
from lasgd.core.run_state import EndReason, RunState


def last_exact_average(replica: Replica, run_state: RunState) -> Requests:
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
