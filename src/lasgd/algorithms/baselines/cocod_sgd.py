"""CoCoD-SGD: local steps overlap with the all-reduce of the replicas and are added to its result.

Source: S. Shen, L. Xu, J. Liu, X. Liang, Y. Cheng, "Faster Distributed Deep Net Training:
Computation and Communication Decoupled Stochastic Gradient Descent" (2019), arXiv 1906.12043,
algorithm 1.

    snapshot     s_i = x_i
    local step   x_i <- optimizer(x_i, g_i)          H times, while m = (1/n) sum_j s_j is in flight
    average      x_i <- m + (x_i - s_i)              a rank that arrives early waits for it

H is `run_state.local_steps_between_rounds`, n `world_size`. The correction is LASGD's, but a round
carries the whole vector, and takes place every H local steps of every rank. So a slow rank, or a
round longer than H steps, makes all ranks wait. Difference from the paper: the run ends with an
exact average.
"""

from __future__ import annotations

from lasgd.core.agreement.run_state import SharedRunState
from lasgd.core.collectives.requests import AllReduceMean, Requests, StartAllReduce, WaitAllReduce
from lasgd.core.model.replica import Replica
from lasgd.core.subroutines import final_average, local_steps


def compute(replica: Replica, run_state: SharedRunState) -> Requests:
    """Overlaps each all-reduce with H local steps, then waits for it and applies the correction."""
    (fragment,) = replica.fragments
    yield from local_steps(run_state.local_steps_between_rounds)
    while True:
        sent = replica.snapshot(fragment)
        yield StartAllReduce(AllReduceMean(sent))
        yield from local_steps(run_state.local_steps_between_rounds)
        outcome = yield WaitAllReduce()
        run_state.agree(outcome)
        if run_state.end is not None:
            break
        replica.correct(fragment, sent, outcome)
        replica.merge()
    yield from final_average(replica, run_state)
