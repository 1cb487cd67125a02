"""Synchronous SGD: every step waits for the mean of all ranks' gradients.

Source: J. Chen, X. Pan, R. Monga, S. Bengio, R. Jozefowicz, "Revisiting Distributed Synchronous
SGD" (2016), arXiv 1604.00981, without backup workers; the all-reduce of P. Goyal et al. (2017),
arXiv 1706.02677.

    gradient     g_i of this rank's batch
    average      g   = (1/n) sum_j g_j            all-reduce; every rank waits for it
    update       x_i <- optimizer(x_i, g)         the same on every rank, so replicas never differ

n is `world_size`. Difference from the sources: buffers (BatchNorm's statistics) are averaged with
the gradients.

Real runs may form the mean during the backward pass, with torch's DistributedDataParallel
(runtime/engine/gradient_sync.py), as `lasgd train` does. Then the gradients are already the mean
after ComputeGradient, `replica.gradient()` contributes nothing but its weight, and `set_gradient`
does nothing. The parameters are the same, but the buffers are rank 0's, and NaN on one rank spreads
to all.
"""

from __future__ import annotations

from lasgd.averaging.interface.requests import (
    AllReduceMean,
    ComputeGradient,
    Requests,
    StepOptimizer,
)
from lasgd.averaging.model.replica import Replica
from lasgd.elastic.state.shared_state import SharedRunState


def compute(replica: Replica, run_state: SharedRunState) -> Requests:
    """Takes synchronous data-parallel steps until the run ends."""
    while run_state.end is None:
        yield ComputeGradient()
        outcome = yield AllReduceMean(replica.gradient())
        run_state.agree(outcome)
        replica.set_gradient(outcome)
        yield StepOptimizer()
