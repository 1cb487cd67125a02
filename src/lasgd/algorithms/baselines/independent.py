"""Independent SGD: every rank trains without communication.

    local step   x_i <- optimizer(x_i, g_i)

It is the throughput baseline for the other algorithms. The replicas differ at the end and are not
averaged. Each of the n ranks stops by itself after 1/n of the sample budget.
"""

from __future__ import annotations

from lasgd.core.agreement.round_plan import INITIAL_ROUND_INTERVAL_S
from lasgd.core.agreement.run_state import SharedRunState
from lasgd.core.collectives.requests import (
    ComputeGradient,
    Requests,
    StepOptimizer,
    StopResponse,
    WaitNextRound,
)
from lasgd.core.model.replica import Replica


def compute(replica: Replica, run_state: SharedRunState) -> Requests:
    """Takes local steps, and derives the run's progress from this rank's samples and time."""
    while True:
        yield ComputeGradient()
        yield StepOptimizer()
        run_state.update_locally(replica.counters)


def communicate(replica: Replica, run_state: SharedRunState) -> Requests:
    """Keeps the communicator thread idle until this rank finishes. Nothing is sent."""
    while run_state.end is None:
        response = yield WaitNextRound(INITIAL_ROUND_INTERVAL_S)
        if isinstance(response, StopResponse):
            return
