"""CoCoD-SGD: local steps go on while the average of the replicas travels, and are added to it when it arrives.

Source: S. Shen, L. Xu, J. Liu, X. Liang, Y. Cheng, "Faster Distributed Deep Net Training: Computation and Communication
Decoupled Stochastic Gradient Descent" (2019), arXiv 1906.12043, algorithm 1.

    snapshot     s_i = x_i
    local step   x_i <- optimizer(x_i, g_i)          H times, while m = (1/n) sum_j s_j travels
    average      x_i <- m + (x_i - s_i)              a rank that comes too early waits for it

H is `run_state.local_steps_between_rounds`, n `world_size`. The correction is LASGD's, but a round carries the whole vector,
and takes place every H local steps of every rank. So a slow rank, or a round longer than H steps, makes all ranks wait.
Difference with the paper: the run ends with an exact average.
"""

from __future__ import annotations

from lasgd.algorithms.common import final_average
from lasgd.core.replica import Replica
from lasgd.core.requests import AllReduceMean, Gradient, Requests, StartAllReduce, Update, WaitAllReduce
from lasgd.core.run_state import RunState


def compute(replica: Replica, run_state: RunState) -> Requests:
    """The training thread's part."""
    (whole,) = replica.fragments
    yield from _local_steps(run_state)
    while True:
        sent = replica.snapshot(whole)
        yield StartAllReduce(AllReduceMean(sent))
        yield from _local_steps(run_state)
        outcome = yield WaitAllReduce()
        run_state.agree(outcome)
        if run_state.end is not None:
            break
        replica.correct(whole, sent, outcome)
        replica.merge()
    yield from final_average(replica, run_state)


def _local_steps(run_state: RunState) -> Requests:
    for _ in range(run_state.local_steps_between_rounds):
        yield Gradient()
        yield Update()
