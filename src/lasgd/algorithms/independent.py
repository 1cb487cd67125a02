"""Independent SGD: every rank trains by itself, and nothing travels. Other algorithms are compared with its speed.

    local step   x_i <- optimizer(x_i, g_i)

The replicas differ at the end, and are not averaged. Each rank stops at its share of the budget, samples / n, without
asking the others.
"""

from __future__ import annotations

from lasgd.core.replica import Replica
from lasgd.core.requests import Gradient, NextRound, Requests, Stop, Update
from lasgd.core.run_state import INITIAL_ROUND_INTERVAL_S, RunState


def compute(replica: Replica, run_state: RunState) -> Requests:
    """The training thread's part."""
    while True:
        yield Gradient()
        yield Update()
        run_state.update_locally(replica.counters)


def communicate(replica: Replica, run_state: RunState) -> Requests:
    """The communicator's part: sends nothing, and ends with the rank."""
    while run_state.end is None:
        if isinstance((yield NextRound(INITIAL_ROUND_INTERVAL_S)), Stop):
            return
