"""Asynchronous SGD with a parameter server: workers push updates and pull the server's model.

Source: J. Dean et al., "Large Scale Distributed Deep Networks" (2012), Downpour SGD, as written
down by S. Zhang, A. Choromanska, Y. LeCun (2015), arXiv 1412.6651, algorithm 3; staleness-aware: W.
Zhang, S. Gupta, X. Lian, J. Liu, "Staleness-aware Async-SGD for Distributed Deep Learning" (2016),
arXiv 1511.05950.

    worker i     x_i <- optimizer(x_i, g_i)          H times, from x_i = X as pulled
                 push u_i = x_i - X as pulled        with plain SGD, the gradient times -lr
    server       X <- X + u_i / tau_i                in the order of arrival
    worker i     pull X ;  x_i <- X                  waits for it

H is `run_state.local_steps_between_rounds`, which the paper calls n_push = n_fetch. tau_i is the
staleness of i's update: the number of other updates applied to X since i's pull, at least 1.
Without `staleness_aware` every update counts in full. The server is a thread of rank 0, so rank 0's
worker never waits for a link. X applies n updates where synchronous SGD applies their mean, so 1/n
of the learning rate moves X as far per sample. Updates of buffers count 1/n.

Differences from the sources: each worker has its own optimizer, and thus its own momentum; one
server holds the whole vector; the run ends with an exact average of the workers' replicas.
"""

from __future__ import annotations

from dataclasses import dataclass

from lasgd.algorithms.baselines.subroutines import local_steps
from lasgd.averaging.agreement.run_state import RunState
from lasgd.averaging.interface.requests import (
    AllReduceResult,
    ComputeGradient,
    MessageChannel,
    Receive,
    Requests,
    Send,
    StepOptimizer,
    StopResponse,
    WaitGossipEnd,
)
from lasgd.averaging.lasgd import final_average
from lasgd.averaging.model.replica import Replica

SERVER = 0
"""The rank that runs the parameter server in a background thread."""


@dataclass(frozen=True)
class AlgorithmSettings:
    """The settings of the parameter server."""

    staleness_aware: bool = False  # divides an update by its staleness


def compute(replica: Replica, run_state: RunState, settings: AlgorithmSettings) -> Requests:
    """Runs a worker: takes local steps, pushes its update and waits for the server's model."""
    (fragment,) = replica.fragments
    # Weights may be loaded until the first gradient, so the model is read only after it.
    yield ComputeGradient()
    server_model = replica.snapshot(fragment).values.clone()
    version = 0  # how many updates the server had received when it sent `server_model`
    if replica.counters.rank == SERVER:
        yield Send(SERVER, MessageChannel.EXCHANGE, server_model)  # initializes X
    yield StepOptimizer()

    steps = run_state.local_steps_between_rounds - 1  # the first step has been taken
    while run_state.end is None:
        yield from local_steps(steps)
        sent = replica.snapshot(fragment)
        update = sent.values.sub_(server_model)
        # No learning rate scales the updates of running statistics, and their stale sum would
        # diverge with many workers.
        update[update.numel() - sent.buffers :].div_(run_state.world_size)
        yield Send(SERVER, MessageChannel.EXCHANGE, update, sent.weight, tag=version)
        message = yield Receive(SERVER, until_end=True)
        if isinstance(message, StopResponse):
            break

        other_updates = message.tag - version - 1  # the new version also counts this worker's
        replica.counters.staleness.add(other_updates)
        replica.counters.count_exchange()
        server_model = message.values
        version = message.tag
        replica.overwrite(fragment, AllReduceResult(server_model))
        steps = run_state.local_steps_between_rounds
    yield WaitGossipEnd()
    yield from final_average(replica, run_state)


def exchange(replica: Replica, run_state: RunState, settings: AlgorithmSettings) -> Requests:
    """Runs the server on rank 0: applies each pushed update, and replies with the new model."""
    if replica.counters.rank != SERVER:
        return
    initial = yield Receive(SERVER, until_end=True)
    if isinstance(initial, StopResponse):
        return
    parameters = initial.values
    version = 0
    while True:
        push = yield Receive(until_end=True)
        if isinstance(push, StopResponse):
            return
        if push.weight:  # 0 for a worker with NaN or Inf
            staleness = 1
            if settings.staleness_aware:
                staleness = max(1, version - push.tag)
            parameters.add_(push.values, alpha=push.weight / staleness)
        version += 1
        yield Send(push.source, MessageChannel.COMPUTE, parameters, tag=version)
