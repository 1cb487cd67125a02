"""AD-PSGD: asynchronous gossip, in which pairs of ranks average their replicas while all compute.

Source: X. Lian, W. Zhang, C. Zhang, J. Liu, "Asynchronous Decentralized Parallel Stochastic Gradient Descent" (2018),
arXiv 1710.06952, algorithm 1 and its appendix on deadlock.

    local step   x_i <- optimizer(x_i, g_i)            compute, for ever
    boundary     x_i <- x_i + r_i ;  r_i <- 0

    pair         an even (active) rank i draws one of its odd (passive) neighbours j, at most once every local step
    average      m = (s_i + s_j) / 2                   of both ranks' z = x + r, which travel both ways at once
    correct      r_i <- r_i + (m - s_i), and j alike

Averaging a pair is atomic: both ranks correct by the same m, and their residuals keep what they learn meanwhile, as in
lasgd.py. It cannot deadlock: an active rank waits only for the one passive rank that it has asked. A passive rank never
asks, and averages with one rank at a time.

Differences with the paper: both ranks of a pair send when the passive one is free, which takes half the time of asking
with the whole replica; a rank exchanges at the median rank's pace, and not after each of its own local steps; the
optimizer may be any; the run ends by agreement, with an exact average after the last exchange.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from enum import IntEnum

from lasgd.algorithms import topology
from lasgd.algorithms.common import WeightedMean, final_average
from lasgd.core.replica import Replica
from lasgd.core.requests import Channel, Gradient, NextExchange, Receive, Requests, Send, Stop, Update, WaitExchangeEnd
from lasgd.core.run_state import RunState


@dataclass(frozen=True)
class Settings:
    """The settings of AD-PSGD."""

    topology: str = "complete"  # only its edges between an even and an odd rank count

    def __post_init__(self) -> None:
        topology.check(self.topology)


class Word(IntEnum):
    """The meaning of a message without values."""

    ASK = 1  # an active rank asks to average
    YES = 2  # a passive rank agrees, and sends its replica next
    BYE = 3  # an active rank will not ask again


def compute(replica: Replica, run_state: RunState, settings: Settings) -> Requests:
    """The training thread's part."""
    while run_state.end is None:
        yield Gradient()
        yield Update()
        replica.merge()
    yield WaitExchangeEnd()
    yield from final_average(replica, run_state)


def exchange(replica: Replica, run_state: RunState, settings: Settings) -> Requests:
    """The exchanger's part."""
    rank = replica.counters.rank
    partners = topology.partners(settings.topology, rank, run_state.world_size)
    if rank % 2:
        yield from _be_passive(replica, set(partners))
    elif partners:
        yield from _be_active(replica, run_state, partners)


def _be_active(replica: Replica, run_state: RunState, partners: tuple[int, ...]) -> Requests:
    draw = random.Random(replica.counters.rank)
    while not isinstance((yield NextExchange(run_state.round_interval_s)), Stop):
        peer = draw.choice(partners)
        yield Send(peer, Channel.EXCHANGE, note=Word.ASK)
        if isinstance((yield Receive(peer)), Stop):
            return
        yield from _average_with(peer, replica)
    for peer in partners:
        yield Send(peer, Channel.EXCHANGE, note=Word.BYE)


def _be_passive(replica: Replica, asking: set[int]) -> Requests:
    while asking:
        asked = yield Receive()
        if isinstance(asked, Stop):
            return
        if asked.note == Word.BYE:
            asking.discard(asked.source)
            continue
        yield Send(asked.source, Channel.EXCHANGE, note=Word.YES)
        yield from _average_with(asked.source, replica)


def _average_with(peer: int, replica: Replica) -> Requests:
    (whole,) = replica.fragments
    sent = replica.snapshot(whole)
    yield Send(peer, Channel.EXCHANGE, sent.values, sent.weight)
    message = yield Receive(peer)
    if isinstance(message, Stop):
        return
    both = WeightedMean(sent, 0.5)
    both.add(message, 0.5)
    replica.correct(whole, sent, both.mean())
    replica.counters.exchanges += 1
