"""AD-PSGD: asynchronous gossip, in which pairs of ranks average their replicas while all compute.

Source: X. Lian, W. Zhang, C. Zhang, J. Liu, "Asynchronous Decentralized Parallel Stochastic
Gradient Descent" (2018), arXiv 1710.06952, algorithm 1 and its appendix on deadlock.

    local step   x_i <- optimizer(x_i, g_i)       in `compute`
    merge        x_i <- x_i + r_i ;  r_i <- 0

    pair         an even (active) rank i picks a random odd (passive) neighbour j,
                 in `exchange`, at most once per local step
    average      m = (s_i + s_j) / 2              of the snapshots s = x + r, both sent at once
    correct      r_i <- r_i + (m - s_i), and likewise for j

Averaging a pair is atomic: both ranks correct by the same m and keep the local steps taken
meanwhile, as in lasgd.py. It cannot deadlock: an active rank waits only for the passive rank that
it contacted, and a passive rank never initiates and serves one rank at a time.

Differences from the paper: both ranks send once the passive rank is free, which takes half the time
of sending the replica with the request; exchanges follow the median rank's step time instead of
each rank's own steps; any optimizer may be used; the run ends with an exact average after the last
exchange.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from enum import IntEnum

from lasgd.algorithms.baselines import osgp, topology
from lasgd.algorithms.baselines.subroutines import WeightedMean
from lasgd.averaging.agreement.run_state import RunState
from lasgd.averaging.interface.requests import (
    MessageChannel,
    Receive,
    Requests,
    Send,
    StopResponse,
    WaitNextGossip,
)
from lasgd.averaging.model.replica import Replica


@dataclass(frozen=True)
class AlgorithmSettings:
    """The settings of AD-PSGD."""

    topology: str = "complete"  # only its edges between an even and an odd rank count

    def __post_init__(self) -> None:
        topology.check(self.topology)


class GossipHandshakeTag(IntEnum):
    """The tags of the control messages with which two AD-PSGD ranks set up a pairwise average."""

    REQUEST = 1  # an active rank requests an average
    ACCEPT = 2  # a passive rank agrees, and sends its replica next
    DONE = 3  # an active rank will send no more requests


compute = osgp.compute
"""Takes local steps without blocking, and applies the pending corrections after each step."""


def exchange(replica: Replica, run_state: RunState, settings: AlgorithmSettings) -> Requests:
    """Runs pairwise averaging in the background: even ranks initiate it, and odd ranks respond."""
    rank = replica.counters.rank
    partners = topology.partners(settings.topology, rank, run_state.world_size)
    is_passive = rank % 2 == 1
    if is_passive:
        yield from _respond(replica, set(partners))
    elif partners:
        yield from _initiate(replica, run_state, partners)


def _initiate(replica: Replica, run_state: RunState, partners: tuple[int, ...]) -> Requests:
    """Runs an active rank: averages with random `partners` until the run ends."""
    rng = random.Random(replica.counters.rank)
    while True:
        response = yield WaitNextGossip(run_state.pace.round_interval_s)
        if isinstance(response, StopResponse):
            break
        peer = rng.choice(partners)
        yield Send(peer, MessageChannel.EXCHANGE, tag=GossipHandshakeTag.REQUEST)
        acceptance = yield Receive(peer, has_model=False)
        if isinstance(acceptance, StopResponse):
            return
        yield from _average_with(peer, replica)

    for peer in partners:
        yield Send(peer, MessageChannel.EXCHANGE, tag=GossipHandshakeTag.DONE)


def _respond(replica: Replica, active_peers: set[int]) -> Requests:
    """Runs a passive rank: serves the requests of its `active_peers`, one at a time."""
    # It continues after the end of the run, because a peer may still be waiting for an answer.
    while active_peers:
        request = yield Receive(has_model=False)
        if isinstance(request, StopResponse):
            return
        if request.tag == GossipHandshakeTag.DONE:
            active_peers.discard(request.source)
            continue
        yield Send(request.source, MessageChannel.EXCHANGE, tag=GossipHandshakeTag.ACCEPT)
        yield from _average_with(request.source, replica)


def _average_with(peer: int, replica: Replica) -> Requests:
    """Exchanges snapshots with `peer`, which does the same, and corrects by their mean."""
    (fragment,) = replica.fragments
    sent = replica.snapshot_of_copy(fragment)
    yield Send(peer, MessageChannel.EXCHANGE, sent.values, sent.weight)
    message = yield Receive(peer)
    if isinstance(message, StopResponse):
        return
    pair = WeightedMean(sent, 0.5)
    pair.add(message, 0.5)
    replica.correct(fragment, sent, pair.mean())
    replica.counters.count_exchange()
