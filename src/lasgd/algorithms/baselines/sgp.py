"""SGP, stochastic gradient push: directed gossip, with push-sum weights that keep it unbiased.

Source: M. Assran, N. Loizou, N. Ballas, M. Rabbat, "Stochastic Gradient Push for Distributed Deep
Learning" (2019), arXiv 1811.10792, algorithm 1.

    local step   z_i <- optimizer(z_i, g_i)               H times, at the de-biased z_i = x_i / w_i
    push         p_ji x_i and p_ji w_i to its targets     the columns of P sum to 1
    pull         x_i <- sum_j p_ij x_j                    waits for its sources of this round
                 w_i <- sum_j p_ij w_j ;  z_i = x_i / w_i

Rank j sends z_j with the weight p_ij w_j, so z_i is a weighted mean. The model holds z_i.
topology.py defines P; there `exponential` gives each rank one target per round. H is
`run_state.local_steps_between_rounds`, 1 in the paper. Differences from the paper: the optimizer
updates z, not x (if all ranks take part in every round, all w_i stay 1, and both are the same); the
run ends with an exact average of the z_i.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from itertools import count

from lasgd.algorithms.baselines import topology
from lasgd.algorithms.baselines.subroutines import WeightedMean, local_steps
from lasgd.averaging.agreement.run_state import RunState
from lasgd.averaging.interface.requests import (
    AllReduceInput,
    Answer,
    MessageChannel,
    Receive,
    Request,
    Requests,
    Send,
    StopResponse,
)
from lasgd.averaging.lasgd import final_average
from lasgd.averaging.model.replica import Replica


@dataclass(frozen=True)
class AlgorithmSettings:
    """The settings of SGP."""

    topology: str = "exponential"  # as in the paper: directed, with one target per round

    def __post_init__(self) -> None:
        topology.check(self.topology)


def compute(replica: Replica, run_state: RunState, settings: AlgorithmSettings) -> Requests:
    """Alternates local steps with a blocking round of push-sum gossip."""
    (fragment,) = replica.fragments
    w = 1.0
    for round in count():
        yield from local_steps(run_state.local_steps_between_rounds)
        if run_state.end is not None:
            break
        sent = replica.snapshot(fragment)
        mixture = yield from push_sum(
            replica,
            run_state,
            settings.topology,
            round=round,
            channel=MessageChannel.COMPUTE,
            sent=sent,
            w=w,
        )
        if mixture is None:  # the round that is in progress at the end is dropped
            break
        w = mixture.weight
        replica.correct(fragment, sent, mixture.mean())
        replica.merge()
        replica.counters.count_exchange()
    yield from final_average(replica, run_state)


def push_sum(
    replica: Replica,
    run_state: RunState,
    graph: str,
    round: int,
    channel: MessageChannel,
    sent: AllReduceInput,
    w: float,
) -> Generator[Request, Answer, WeightedMean | None]:
    """Runs one push-sum round.

    Returns the weighted mean of the local and received models, or None if the run ended.
    """
    rank = replica.counters.rank
    n = run_state.world_size
    targets = topology.targets(graph, rank, n, round)
    weight = w / (1 + len(targets))  # p_ji w_i: equal parts for this rank and its targets
    for peer in targets:
        yield Send(peer, channel, sent.values, weight=weight * sent.weight, tag=round)

    mixture = WeightedMean(sent, weight)
    for peer in topology.sources(graph, rank, n, round):
        message = yield Receive(peer, until_end=True)
        if isinstance(message, StopResponse):
            return None
        mixture.add(message)
    return mixture
