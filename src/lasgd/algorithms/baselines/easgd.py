"""EASGD, elastic averaging SGD: each worker and a central model are moved towards each other.

Source: S. Zhang, A. Choromanska, Y. LeCun, "Deep learning with Elastic Averaging SGD" (2015), arXiv
1412.6651, algorithm 1 (asynchronous).

    worker i     x_i <- optimizer(x_i, g_i)         H times
                 sends x_i to the server and waits for c
                 x_i <- x_i - alpha (x_i - c)
    server       c   <- c + alpha (x_i - c)         in order of arrival; replies with the old c

alpha is `pull`, by default 0.9 / n as in the paper. H is `run_state.local_steps_between_rounds`, 10
or more in the paper. The server is a thread of rank 0. Difference from the paper: the run ends with
the exact average of the replicas, where the paper takes the center.
"""

from __future__ import annotations

from dataclasses import dataclass

from lasgd.algorithms.baselines.parameter_server import SERVER
from lasgd.common.errors import ConfigurationError
from lasgd.core.agreement.run_state import SharedRunState
from lasgd.core.collectives.requests import (
    ComputeGradient,
    MessageChannel,
    Receive,
    Requests,
    Send,
    StepOptimizer,
    StopResponse,
    WaitGossipEnd,
)
from lasgd.core.model.replica import Replica
from lasgd.core.subroutines import final_average, local_steps, pull_towards

DEFAULT_TOTAL_PULL = 0.9
"""The default of n alpha, which the paper calls beta."""


@dataclass(frozen=True)
class AlgorithmSettings:
    """The settings of EASGD."""

    pull: float | None = None  # alpha, above 0 to 1; None: 0.9 / n

    def __post_init__(self) -> None:
        if self.pull is not None and not 0 < self.pull <= 1:
            raise ConfigurationError(f"pull should be above 0 and at most 1, got {self.pull!r}")

    def alpha(self, world_size: int) -> float:
        """Returns the fraction of their distance by which a worker and the center each move."""
        if self.pull is None:
            return DEFAULT_TOTAL_PULL / world_size
        return self.pull


def compute(replica: Replica, run_state: SharedRunState, settings: AlgorithmSettings) -> Requests:
    """Runs a worker: takes local steps, then fetches the center and moves towards it."""
    (fragment,) = replica.fragments
    alpha = settings.alpha(run_state.world_size)
    # Weights may be loaded until the first gradient, so the model is read only after it.
    yield ComputeGradient()
    if replica.counters.rank == SERVER:
        # The server's first message initializes the center.
        yield Send(SERVER, MessageChannel.EXCHANGE, replica.snapshot(fragment).values)
    yield StepOptimizer()

    steps = run_state.local_steps_between_rounds - 1  # the first step has been taken
    while run_state.end is None:
        yield from local_steps(steps)
        sent = replica.snapshot(fragment)
        yield Send(SERVER, MessageChannel.EXCHANGE, sent.values, sent.weight)
        message = yield Receive(SERVER, until_end=True)
        if isinstance(message, StopResponse):
            break
        replica.correct(fragment, sent, pull_towards(message.values, sent, alpha))
        replica.merge()
        replica.counters.count_exchange()
        steps = run_state.local_steps_between_rounds
    yield WaitGossipEnd()
    yield from final_average(replica, run_state)


def exchange(replica: Replica, run_state: SharedRunState, settings: AlgorithmSettings) -> Requests:
    """Runs the server on rank 0: replies with the center, and moves it towards the worker."""
    if replica.counters.rank != SERVER:
        return
    alpha = settings.alpha(run_state.world_size)
    initial = yield Receive(SERVER, until_end=True)
    if isinstance(initial, StopResponse):
        return
    center = initial.values
    while True:
        message = yield Receive(until_end=True)
        if isinstance(message, StopResponse):
            return
        yield Send(message.source, MessageChannel.COMPUTE, center)
        if message.weight:  # 0 for a worker with NaN or Inf
            center.lerp_(message.values, alpha)
