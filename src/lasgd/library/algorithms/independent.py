"""Independent SGD: every rank trains without communication.

It is the throughput baseline for other algorithms.

    local step   x_i <- optimizer(x_i, g_i)

The replicas differ at the end and are not averaged. Each of the n ranks stops by itself after
samples / n samples.
"""

from __future__ import annotations

from lasgd.library.core.algorithm_requests import (
    ComputeGradient,
    Requests,
    StepOptimizer,
    StopResponse,
    WaitNextRound,
)
from lasgd.library.core.replica import Replica
from lasgd.library.core.run_state import INITIAL_ROUND_INTERVAL_S, SharedRunState


def compute(replica: Replica, run_state: SharedRunState) -> Requests:
    """Takes local steps and tracks the run's progress from this rank's own sample count and elapsed time alone."""
    while True:
        yield ComputeGradient()
        yield StepOptimizer()
        run_state.update_locally(replica.counters)


def communicate(replica: Replica, run_state: SharedRunState) -> Requests:
    """Keeps the communicator thread idle until this rank finishes. Nothing is sent."""
    while run_state.end is None:
        if isinstance((yield WaitNextRound(INITIAL_ROUND_INTERVAL_S)), StopResponse):
            return
