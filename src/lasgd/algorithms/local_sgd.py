"""Local SGD: H local steps, then every rank waits for the exact average of all.

Source: S. U. Stich, "Local SGD Converges Fast and Communicates Little" (2019), arXiv 1805.09767, algorithm 1.

    local step   x_i <- optimizer(x_i, g_i)       H times
    average      x_i <- (1/n) sum_j x_j           all-reduce; every rank waits for it

H is `run_state.local_steps_between_rounds`, n `world_size`. Differences with the paper: the optimizer may be any, and its
state (momentum) stays with its rank; the run ends with the average at which the budget is used up.
"""

from __future__ import annotations

from lasgd.core.replica import Replica
from lasgd.core.requests import AllReduceMean, Gradient, Requests, Update
from lasgd.core.run_state import RunState


def compute(replica: Replica, run_state: RunState) -> Requests:
    """The training thread's part."""
    while run_state.end is None:
        for _ in range(run_state.local_steps_between_rounds):
            yield Gradient()
            yield Update()
        fragment = replica.next_fragment(1)
        sent = replica.snapshot(fragment)
        outcome = yield AllReduceMean(sent)
        run_state.agree(outcome)
        replica.adopt(fragment, outcome)
        replica.apply_final_average()
