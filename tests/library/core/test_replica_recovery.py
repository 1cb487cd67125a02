"""The ranks of a node that shards its model recover together."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from lasgd.library.core.algorithm_requests import AllReduceResult
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.replica import Replica
from lasgd.library.core.replica_health import NodeHealth
from lasgd.library.core.replica_hooks import ReplicaHooks

FRAGMENTS = 2


def run_round(replica: Replica, mean: float) -> None:
    fragment = replica.next_fragment(FRAGMENTS)
    sent = replica.snapshot_of_copy(fragment)
    replica.correct(fragment, sent, AllReduceResult(torch.full_like(sent.values, mean)))


@pytest.mark.parametrize("pending", range(FRAGMENTS + 1))
def test_a_rank_recovers_with_its_node_however_many_corrections_are_pending(pending):
    node_health = NodeHealth.HEALTHY
    hooks = ReplicaHooks(node_health=lambda: node_health)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    replica = Replica(model, RankCounters(1), FRAGMENTS, keeps_mean=True, hooks=hooks)
    replica.hand_over_all()
    for _ in range(pending):
        run_round(replica, mean=1.0)

    node_health = NodeHealth.UNHEALTHY
    for _ in range(FRAGMENTS):
        replica.merge()
        replica.hand_over()
        run_round(replica, mean=2.0)
    assert not replica.is_healthy and not replica.is_recovering, "it has collected the mean"

    node_health = NodeHealth.READY
    replica.merge()
    assert replica.is_healthy
    assert replica.parameters().unique().tolist() == [2.0]
