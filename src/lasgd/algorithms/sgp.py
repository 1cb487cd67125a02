"""SGP, stochastic gradient push: gossip in one direction, with push-sum weights that keep it unbiased.

Source: M. Assran, N. Loizou, N. Ballas, M. Rabbat, "Stochastic Gradient Push for Distributed Deep Learning" (2019),
arXiv 1811.10792, algorithm 1.

    local step   z_i <- optimizer(z_i, g_i)                      H times, at the de-biased z_i = x_i / w_i
    push         sends p_ji x_i and p_ji w_i to its targets      the columns of P sum to 1
    pull         x_i <- sum_j p_ij x_j                           waits for its sources of this round
                 w_i <- sum_j p_ij w_j ;  z_i = x_i / w_i

What travels is z_j with the weight p_ij w_j, so z_i is a weighted mean. The model holds z_i. topology.py defines P;
there `exponential` gives each rank one target per round. H is `run_state.local_steps_between_rounds`, 1 in the paper.
Differences with the paper: the optimizer updates z, not x (if all ranks take part in every round, all w_i stay 1, and
both are the same); the run ends by agreement, with an exact average of the z_i.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from itertools import count

from lasgd.algorithms import topology
from lasgd.algorithms.common import WeightedMean, final_average
from lasgd.core.replica import Replica
from lasgd.core.requests import Answer, Channel, Gradient, Receive, Request, Requests, Send, Stop, Update
from lasgd.core.run_state import RunState


@dataclass(frozen=True)
class Settings:
    """The settings of SGP."""

    topology: str = "exponential"  # the paper's, directed, one target a round

    def __post_init__(self) -> None:
        topology.check(self.topology)


def compute(replica: Replica, run_state: RunState, settings: Settings) -> Requests:
    """The training thread's part."""
    (whole,) = replica.fragments
    w = 1.0
    for round in count():
        for _ in range(run_state.local_steps_between_rounds):
            yield Gradient()
            yield Update()
        if run_state.end is not None:
            break
        sent = replica.snapshot(whole)
        pushed = yield from push_sum(
            replica, run_state, settings.topology, round=round, box=Channel.COMPUTE, sent=sent, w=w
        )
        if pushed is None:  # the round that is under way at the end is dropped
            break
        w = pushed.weight
        replica.correct(whole, sent, pushed.mean())
        replica.merge()
        replica.counters.exchanges += 1
    yield from final_average(replica, run_state)


def push_sum(
    replica: Replica, run_state: RunState, name: str, round: int, box: Channel, sent, w: float
) -> Generator[Request, Answer, WeightedMean | None]:
    """One round of push-sum: returns the weighted mean of what stays and what arrives, or None after a Stop."""
    rank, n = replica.counters.rank, run_state.world_size
    targets = topology.targets(name, rank, n, round)
    share = w / (1 + len(targets))
    for peer in targets:
        yield Send(peer, box, sent.values, weight=share * sent.weight, note=round)
    pulled = WeightedMean(sent, share)
    for peer in topology.sources(name, rank, n, round):
        message = yield Receive(peer, until_end=True)
        if isinstance(message, Stop):
            return None
        pulled.add(message)
    return pulled
