"""Rounds of the header alone, for algorithms whose ranks write to each other.

The header travels in the background, at the agreed pace. So all ranks know how far the run is, and see its end in the
same round. A rank that holds NaN or Inf has weight 0.
"""

from __future__ import annotations

from lasgd.core.replica import Replica
from lasgd.core.requests import AllReduceMean, NextRound, Requests, Stop
from lasgd.core.run_state import RunState


def communicate(replica: Replica, run_state: RunState) -> Requests:
    """The communicator's part. `compute` takes the last exact average after it."""
    while run_state.end is None:
        if isinstance((yield NextRound(run_state.due_s)), Stop):
            return
        run_state.agree((yield AllReduceMean(replica.presence())))
