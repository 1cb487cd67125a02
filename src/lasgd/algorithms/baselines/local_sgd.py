"""Local SGD: H local steps, then every rank waits for the exact average of all replicas.

Source: S. U. Stich, "Local SGD Converges Fast and Communicates Little" (2019), arXiv 1805.09767,
algorithm 1.

    local step   x_i <- optimizer(x_i, g_i)       H times
    average      x_i <- (1/n) sum_j x_j           all-reduce; every rank waits for it

H is `run_state.local_steps_between_rounds`, n `world_size`. Differences from the paper: any
optimizer may be used, and its state (momentum) stays with its rank; the run ends with the average
at which the budget is used up.
"""

from __future__ import annotations

from lasgd.core.agreement.run_state import SharedRunState
from lasgd.core.collectives.requests import AllReduceMean, Requests
from lasgd.core.model.replica import Replica
from lasgd.core.subroutines import local_steps


def compute(replica: Replica, run_state: SharedRunState) -> Requests:
    """Alternates a fixed number of local steps with a blocking average of the whole model."""
    while run_state.end is None:
        yield from local_steps(run_state.local_steps_between_rounds)
        fragment = replica.next_fragment()
        sent = replica.snapshot(fragment)
        outcome = yield AllReduceMean(sent)
        run_state.agree(outcome)
        # No step was taken during the round, so the mean can simply overwrite the model.
        replica.overwrite(fragment, outcome)
