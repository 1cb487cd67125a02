"""D-PSGD: every step mixes with the neighbours' replicas, and waits for them.

Source: X. Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms? A Case Study for Decentralized
Parallel Stochastic Gradient Descent" (2017), arXiv 1705.09056, algorithm 1.

    gradient     g_i at x_i                     while x_i travels to the neighbours
    mix          x_i <- sum_j W_ij x_j          waits for the neighbours' x_j of the same step
    update       x_i <- optimizer(x_i, g_i)

W is symmetric and doubly stochastic (topology.py). If H = `run_state.local_steps_between_rounds` is above 1, only every H-th
local step mixes, and the replicas travel during all H: x_i <- x_i + (sum_j W_ij s_j - s_i), where s are the replicas of
H steps ago. Differences with the paper: the optimizer may be any; the run ends by agreement, with an exact average.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from dataclasses import dataclass

from lasgd.algorithms import topology
from lasgd.algorithms.common import WeightedMean, final_average
from lasgd.core.replica import Replica
from lasgd.core.requests import Answer, Channel, Contribution, Gradient, Receive, Request, Requests, Send, Stop, Update
from lasgd.core.run_state import RunState


@dataclass(frozen=True)
class Settings:
    """The settings of D-PSGD."""

    topology: str = "ring"  # the paper's

    def __post_init__(self) -> None:
        topology.check(self.topology)


def compute(replica: Replica, run_state: RunState, settings: Settings) -> Requests:
    """The training thread's part."""
    yield from _mixing_steps(replica, run_state, settings)
    yield from final_average(replica, run_state)


def _mixing_steps(replica: Replica, run_state: RunState, settings: Settings) -> Requests:
    """Takes local steps and mixes until the end is agreed. Mixing that is under way then is dropped."""
    rank = replica.counters.rank
    weights = topology.mixing_weights(settings.topology, rank, run_state.world_size)
    neighbours = [j for j in weights if j != rank]
    (whole,) = replica.fragments
    yield Gradient()  # from here on nobody but this algorithm changes the replica
    sent = yield from _sent(replica, neighbours)
    while True:
        for _ in range(run_state.local_steps_between_rounds - 1):
            yield Update()
            yield Gradient()
        mixed = WeightedMean(sent, weights[rank])
        for peer in neighbours:
            message = yield Receive(peer, until_end=True)
            if isinstance(message, Stop):
                return
            mixed.add(message, weights[peer])
        if not sent.weight:  # g_i is NaN or Inf like x_i, so it must not be applied to the neighbours' mean
            yield Update()
        replica.correct(whole, sent, mixed.mean())
        replica.merge()
        replica.counters.exchanges += 1
        if sent.weight:
            yield Update()
        if run_state.end is not None:
            return
        sent = yield from _sent(replica, neighbours)
        yield Gradient()


def _sent(replica: Replica, neighbours: Sequence[int]) -> Generator[Request, Answer, Contribution]:
    (whole,) = replica.fragments
    sent = replica.snapshot(whole)
    for peer in neighbours:
        yield Send(peer, Channel.COMPUTE, sent.values, sent.weight)
    return sent
