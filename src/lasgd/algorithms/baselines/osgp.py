"""OSGP, overlap stochastic gradient push: SGP with the gossip in the background.

Source: M. Assran, N. Loizou, N. Ballas, M. Rabbat, "Stochastic Gradient Push for Distributed Deep
Learning" (2019), arXiv 1811.10792, section 2 and algorithm 2.

    local step   z_i <- optimizer(z_i, g_i)                   in `compute`
    merge        z_i <- z_i + r_i ;  r_i <- 0

    push         s_i = z_i + r_i, sent with weight p_ji w_i   in `exchange`, at most once per step
    pull         m = sum_j p_ij w_j s_j / sum_j p_ij w_j      waits for its sources of this round
                 w_i <- sum_j p_ij w_j ;  r_i <- r_i + (m - s_i)

The symbols are those of sgp.py. As in lasgd.py, local steps taken during an exchange are kept.
Difference from the paper: there, a rank blocks once a message is tau steps late. Here no rank
blocks, staleness is unbounded, and a slow rank's exchanges do not wait for its local steps.
"""

from __future__ import annotations

from itertools import count

from lasgd.algorithms.baselines.sgp import AlgorithmSettings, push_sum
from lasgd.averaging.agreement.run_state import RunState
from lasgd.averaging.interface.requests import (
    ComputeGradient,
    MessageChannel,
    Requests,
    StepOptimizer,
    StopResponse,
    WaitGossipEnd,
    WaitNextGossip,
)
from lasgd.averaging.lasgd import final_average
from lasgd.averaging.model.replica import Replica


def compute(replica: Replica, run_state: RunState, settings: AlgorithmSettings) -> Requests:
    """Takes local steps without blocking, and applies the pending corrections after each step."""
    replica.hand_over_all()
    while run_state.end is None:
        yield ComputeGradient()
        yield StepOptimizer()
        replica.merge()
        replica.hand_over()
    # The final average must include the correction of the last exchange.
    yield WaitGossipEnd()
    yield from final_average(replica, run_state)


def exchange(replica: Replica, run_state: RunState, settings: AlgorithmSettings) -> Requests:
    """Runs push-sum gossip rounds in the background.

    The round in progress at the end of the run is dropped.
    """
    (fragment,) = replica.fragments
    w = 1.0
    for round in count():
        response = yield WaitNextGossip(run_state.pace.round_interval_s)
        if isinstance(response, StopResponse):
            return
        sent = replica.snapshot_of_copy(fragment)
        mixture = yield from push_sum(
            replica,
            run_state,
            settings.topology,
            round=round,
            channel=MessageChannel.EXCHANGE,
            sent=sent,
            w=w,
        )
        if mixture is None:
            return
        w = mixture.weight
        replica.correct(fragment, sent, mixture.mean())
        replica.counters.count_exchange()
