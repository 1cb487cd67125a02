"""Independent SGD: every rank trains by itself, and nothing travels. Other algorithms are compared with its speed.

    local step   x_i <- optimizer(x_i, g_i)

The replicas differ at the end, and are not averaged. Each rank stops at its share of the budget, samples / n, without
asking the others.
"""

from __future__ import annotations

from lasgd.core.replica import Replica
from lasgd.core.requests import Gradient, NextRound, Requests, Stop, Update
from lasgd.core.run_state import IDLE_S, Pace


def compute(replica: Replica, pace: Pace) -> Requests:
    """The training thread's part."""
    while True:
        yield Gradient()
        yield Update()
        pace.count_alone(replica.tally)


def communicate(replica: Replica, pace: Pace) -> Requests:
    """The communicator's part: sends nothing, and ends with the rank."""
    while pace.end is None:
        if isinstance((yield NextRound(IDLE_S)), Stop):
            return
