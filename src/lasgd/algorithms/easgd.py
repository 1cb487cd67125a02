"""EASGD, elastic averaging SGD: workers and a centre pull at each other.

Source: S. Zhang, A. Choromanska, Y. LeCun, "Deep learning with Elastic Averaging SGD" (2015), arXiv 1412.6651,
algorithm 1 (asynchronous).

    worker i     x_i <- optimizer(x_i, g_i)            H times
                 sends x_i to the server and waits for c
                 x_i <- x_i - alpha (x_i - c)
    server       c   <- c + alpha (x_i - c)            in the order of arrival; answers with the c before

alpha is `pull`, by default 0.9 / n as in the paper. H is `run_state.local_steps_between_rounds`, 10 or more in the paper.
The server is a thread of rank 0. Difference with the paper: the run ends with the exact average of the replicas, where
the paper takes the centre.
"""

from __future__ import annotations

from dataclasses import dataclass

from lasgd.algorithms.common import final_average
from lasgd.algorithms.parameter_server import SERVER
from lasgd.core.replica import Replica
from lasgd.core.requests import Channel, Gradient, Mean, Receive, Requests, Send, Stop, Update, WaitExchangeEnd
from lasgd.core.run_state import RunState
from lasgd.errors import ConfigurationError


@dataclass(frozen=True)
class Settings:
    """The settings of EASGD."""

    pull: float | None = None  # alpha, above 0 to 1; None: 0.9 / n

    def __post_init__(self) -> None:
        if self.pull is not None and not 0 < self.pull <= 1:
            raise ConfigurationError(f"pull should be above 0 and at most 1, got {self.pull!r}")

    def alpha(self, world_size: int) -> float:
        """The share of their distance by which worker and centre move."""
        return 0.9 / world_size if self.pull is None else self.pull


def compute(replica: Replica, run_state: RunState, settings: Settings) -> Requests:
    """The training thread's part: the worker."""
    (whole,) = replica.fragments
    alpha = settings.alpha(run_state.world_size)
    yield Gradient()  # from here on nobody but this algorithm changes the replica
    if replica.counters.rank == SERVER:
        yield Send(SERVER, Channel.EXCHANGE, replica.snapshot(whole).values)  # where the centre begins
    yield Update()
    steps = run_state.local_steps_between_rounds - 1
    while run_state.end is None:
        for _ in range(steps):
            yield Gradient()
            yield Update()
        sent = replica.snapshot(whole)
        yield Send(SERVER, Channel.EXCHANGE, sent.values, sent.weight)
        message = yield Receive(SERVER, until_end=True)
        if isinstance(message, Stop):
            break
        pulled = sent.values.clone().lerp_(message.values, alpha if sent.weight else 1.0)
        replica.correct(whole, sent, Mean(pulled))
        replica.merge()
        replica.counters.exchanges += 1
        steps = run_state.local_steps_between_rounds
    yield WaitExchangeEnd()
    yield from final_average(replica, run_state)


def exchange(replica: Replica, run_state: RunState, settings: Settings) -> Requests:
    """The exchanger's part: the server, on one rank."""
    if replica.counters.rank != SERVER:
        return
    alpha = settings.alpha(run_state.world_size)
    beginning = yield Receive(SERVER, until_end=True)
    if isinstance(beginning, Stop):
        return
    centre = beginning.values
    while True:
        message = yield Receive(until_end=True)
        if isinstance(message, Stop):
            return
        yield Send(message.source, Channel.COMPUTE, centre)
        if message.weight:
            centre.lerp_(message.values, alpha)
