"""OSGP, overlap stochastic gradient push: SGP whose gossip travels in the background while local steps go on.

Source: M. Assran, N. Loizou, N. Ballas, M. Rabbat, "Stochastic Gradient Push for Distributed Deep Learning" (2019),
arXiv 1811.10792, section 2 and algorithm 2.

    local step   z_i <- optimizer(z_i, g_i)                      compute, for ever
    boundary     z_i <- z_i + r_i ;  r_i <- 0

    push         s_i = z_i + r_i, sent with weight p_ji w_i      exchange, at most once every local step
    pull         m = sum_j p_ij w_j s_j / sum_j p_ij w_j         waits for its sources of this round
                 w_i <- sum_j p_ij w_j ;  r_i <- r_i + (m - s_i)

The symbols are those of sgp.py. As in lasgd.py, the residual keeps what local steps change meanwhile. Difference with
the paper: there, a message may be at most tau steps late, and a rank that has waited so long stands still. Here no rank
stands still, a message is as late as the network makes it, and a slow rank's exchanges do not wait for its local steps.
"""

from __future__ import annotations

from itertools import count

from lasgd.algorithms.common import final_average
from lasgd.algorithms.sgp import Settings, push_sum
from lasgd.core.replica import Replica
from lasgd.core.requests import Channel, Gradient, NextExchange, Requests, Stop, Update, WaitExchangeEnd
from lasgd.core.run_state import RunState


def compute(replica: Replica, run_state: RunState, settings: Settings) -> Requests:
    """The training thread's part."""
    while run_state.end is None:
        yield Gradient()
        yield Update()
        replica.merge()
    yield WaitExchangeEnd()
    yield from final_average(replica, run_state)


def exchange(replica: Replica, run_state: RunState, settings: Settings) -> Requests:
    """The exchanger's part. The round that is under way at the end is dropped."""
    (whole,) = replica.fragments
    w = 1.0
    for round in count():
        if isinstance((yield NextExchange(run_state.round_interval_s)), Stop):
            return
        sent = replica.snapshot(whole)
        pushed = yield from push_sum(
            replica, run_state, settings.topology, round=round, box=Channel.EXCHANGE, sent=sent, w=w
        )
        if pushed is None:
            return
        w = pushed.weight
        replica.correct(whole, sent, pushed.mean())
        replica.counters.exchanges += 1
