"""Runs follow the measured rates: a rank with a thin uplink sends little, and all ranks still end
identical.
"""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn

from helpers import LIMIT_S, raise_any, run_attached, train_step, values, wait_all
from lasgd.library.communication.network.messenger import LinkStatus
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.core import upload_shares
from lasgd.library.core.algorithm_requests import AllReduceMean
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.replica import Replica
from lasgd.library.core.replica_health import Health
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.runtime.engine.averager import CompressingAverager
from scripted_network import ScriptedNetwork, ScriptedTransport

BLOCK = 256
SIZE = 8 * BLOCK


class MeasuredNetwork(ScriptedNetwork):
    """Reports the `rates` of three ranks, in bytes per second, but delivers at once."""

    def __init__(self, *rates: float):
        super().__init__(len(rates), deliver_at_once=True)
        self.rates = list(rates)

    def group(self, rank: int) -> ScriptedTransport:
        transport = super().group(rank)
        peers = [peer for peer in range(self.world_size) if peer != rank]
        transport.links = lambda: {
            peer: LinkStatus("direct", bytes_per_s=self.rates[rank]) for peer in peers
        }
        return transport


@pytest.mark.slow
@pytest.mark.parametrize(("weighting", "period"), [("samples", 10), ("shard", 1)])
def test_shares_follow_the_link_and_the_ranks_end_identical(monkeypatch, weighting, period):
    monkeypatch.setattr(upload_shares, "HOLD_S", 0.0)
    network, notes = MeasuredNetwork(0.1, 0.1, 0.01), []

    def loop(rank, model, averaging, optimizer):
        averaging.runtime.metrics_logger.warn, state = notes.append, averaging.runtime.run_state
        for rate, expected in [(0.01, period), (0.1, 0), (0.01, period)] * (rank == 0):
            network.rates[2], end = rate, math.inf
            while state.round < end:
                train_step(model, optimizer, seed=averaging.runtime.counters.local_steps)
                if state.periods == [0, 0, expected]:
                    end = min(end, state.round + 10)
        if rank == 0:
            averaging.stop(final_average=True)
        while not averaging.finished:
            train_step(model, optimizer, seed=100 * rank + averaging.runtime.counters.local_steps)

    results = raise_any(run_attached(3, "lasgd", loop, network, samples=10**9, weighting=weighting))
    assert all(torch.equal(values(model), values(results[0][0])) for model, _ in results)
    assert results[0][1].runtime.run_state.wire == "int8"
    assert not [note for note in notes if "corrupted" in note]


def run_rounds(starts: list[float], rounds: int, exact: bool, allows_parts: bool = True) -> list:
    """Returns the weights and the bytes sent of three ranks, of which the last is thin, after
    rounds without steps.
    """
    network = MeasuredNetwork(1.0, 1.0, 0.25)

    def run(rank: int) -> tuple[torch.Tensor, int]:
        model, state = nn.ParameterList([torch.zeros(SIZE)]), SharedRunState(3, 10**9, wire="int8")
        state.round_format.shares.periods, state.round_format.allows_parts = {2: 4}, allows_parts
        replica = Replica(model, RankCounters(1, rank), keeps_mean=True, sends_from_device=True)
        group = network.group(rank)
        averager = CompressingAverager(RankGroup.from_transport(group), replica, state)
        replica.latest_mean.load(torch.zeros(SIZE))
        model[0].data.fill_(starts[rank])
        for state.round in range(rounds):
            sent = replica.snapshot(fragment := replica.fragments[0])
            header = state.header(rank, replica.counters, sent.weight, Health.HEALTHY, 0.0, 1)
            result, _ = averager.wait_mean(AllReduceMean(sent, exact), header, LIMIT_S)
            replica.adopt(fragment, result) if exact else replica.correct(
                fragment, sent, result, momentum=0.5
            )
            replica.merge()
        return model[0].detach(), group.bytes_sent

    return raise_any(wait_all([lambda rank=rank: run(rank) for rank in range(3)]))


def test_outer_momentum_amplifies_the_progress_of_all_ranks_as_usual():
    results = run_rounds([1.0, 3.0, 6.0], rounds=30, exact=False)
    for weights, _ in results:  # (the mean of 1 and 3, plus 6 / 3) / (1 - 0.5)
        assert weights.tolist() == pytest.approx([8.0] * SIZE, abs=1e-4)
    # 3 chunks of 4 blocks, against 2 blocks
    assert results[0][1] - results[2][1] == 30 * (3 * 4 - 2) * (BLOCK + 4)


@pytest.mark.parametrize(
    ("starts", "allows_parts", "mean"),
    [
        ([1.0, 3.0, 8.0], True, 2.0),
        ([1.0, 3.0, 8.0], False, 4.0),
        ([math.nan, math.nan, 8.0], True, 8.0),
    ],
)
def test_the_final_average_omits_a_rank_that_sends_parts_unless_it_is_the_only_healthy_one(
    starts, allows_parts, mean
):
    results = run_rounds(starts, rounds=1, exact=True, allows_parts=allows_parts)
    assert all(torch.equal(weights, torch.full((SIZE,), mean)) for weights, _ in results)
    assert results[2][1] // SIZE == (0 if mean == 2.0 else 4)
