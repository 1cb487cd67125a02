"""D-PSGD: decentralized SGD, in which every step waits for an average with the neighbours.

Source: X. Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms? A Case
Study for Decentralized Parallel Stochastic Gradient Descent" (2017), arXiv 1705.09056, algorithm 1.

    gradient     g_i at x_i                     while x_i is sent to the neighbours
    mix          x_i <- sum_j W_ij x_j          waits for the neighbours' x_j of the same step
    update       x_i <- optimizer(x_i, g_i)

W is symmetric and doubly stochastic (topology.py). If H = `run_state.local_steps_between_rounds` is
above 1, only every H-th step mixes, and the transfer overlaps with all H: x_i <- x_i + (sum_j W_ij
s_j - s_i), where s is H steps old. Differences from the paper: any optimizer may be used; the run
ends with an exact average.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from dataclasses import dataclass

from lasgd.algorithms.baselines import topology
from lasgd.algorithms.baselines.subroutines import WeightedMean
from lasgd.averaging.agreement.run_state import RunState
from lasgd.averaging.interface.requests import (
    AllReduceInput,
    Answer,
    ComputeGradient,
    MessageChannel,
    Receive,
    Request,
    Requests,
    Send,
    StepOptimizer,
    StopResponse,
)
from lasgd.averaging.lasgd import final_average
from lasgd.averaging.model.replica import Replica


@dataclass(frozen=True)
class AlgorithmSettings:
    """The settings of D-PSGD."""

    topology: str = "ring"  # as in the paper

    def __post_init__(self) -> None:
        topology.check(self.topology)


def compute(replica: Replica, run_state: RunState, settings: AlgorithmSettings) -> Requests:
    """Trains until the run ends, then computes the final average."""
    yield from _mixing_steps(replica, run_state, settings)
    yield from final_average(replica, run_state)


def _mixing_steps(replica: Replica, run_state: RunState, settings: AlgorithmSettings) -> Requests:
    """Alternates local steps and neighbour averaging until the run ends.

    The exchange that is in progress at the end is dropped.
    """
    rank = replica.counters.rank
    weights = topology.mixing_weights(settings.topology, rank, run_state.world_size)
    neighbours = [j for j in weights if j != rank]
    (fragment,) = replica.fragments
    # Weights may be loaded until the first gradient, so the model is read only after it.
    yield ComputeGradient()
    sent = yield from _send_snapshot(replica, neighbours)
    while True:
        for _ in range(run_state.local_steps_between_rounds - 1):
            yield StepOptimizer()
            yield ComputeGradient()

        mixed = WeightedMean(sent, weights[rank])
        for peer in neighbours:
            message = yield Receive(peer, until_end=True)
            if isinstance(message, StopResponse):
                return
            mixed.add(message, weights[peer])

        # The update normally follows the mixing. But if x_i has NaN or Inf, so does g_i, and it
        # must not be applied to the neighbours' mean. The step then comes first and is overwritten.
        is_healthy = bool(sent.weight)
        if not is_healthy:
            yield StepOptimizer()
        replica.correct(fragment, sent, mixed.mean())
        replica.merge()
        replica.counters.count_exchange()
        if is_healthy:
            yield StepOptimizer()

        if run_state.end is not None:
            return
        sent = yield from _send_snapshot(replica, neighbours)
        yield ComputeGradient()


def _send_snapshot(
    replica: Replica, neighbours: Sequence[int]
) -> Generator[Request, Answer, AllReduceInput]:
    """Sends the model to the `neighbours` without blocking, and returns what was sent."""
    (fragment,) = replica.fragments
    sent = replica.snapshot(fragment)
    for peer in neighbours:
        yield Send(peer, MessageChannel.COMPUTE, sent.values, sent.weight)
    return sent
