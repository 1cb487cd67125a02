"""Large vectors travel over several connections between two ranks, where these have the cores for
it.
"""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist

from helpers import LIMIT_S, raise_any, wait_all
from lasgd.library.communication.transport import gloo_process_group as gloo
from lasgd.library.communication.transport.base import TransportOptions
from lasgd.library.communication.transport.gloo_process_group import connections_per_peer
from lasgd.library.communication.transport.gloo_transport import GlooTransport


@pytest.mark.parametrize(
    "hosts, cores, connections",
    [
        (["a", "b"], [1, 64], 1),  # one core is kept busy by one connection
        (["a", "b"], [2, 64], 2),
        (["a", "b"], [64, 64], 4),
        (["a", "a", "b"], [6, 6, 6], 3),  # two ranks share six cores
        (["a", "a", "a"], [2, 2, 2], 1),
    ],
)
def test_there_are_as_many_connections_as_the_rank_with_the_fewest_cores_makes_use_of(
    hosts, cores, connections
):
    assert connections_per_peer(hosts, cores) == connections


def test_the_parts_of_a_vector_add_up_to_the_same_bits_on_all_ranks(monkeypatch):
    monkeypatch.setattr(gloo, "MIN_CHUNK_BYTES", 1000)
    store, ranks = dist.HashStore(), 3
    joins = [
        lambda r=r: GlooTransport(
            dist.PrefixStore("run", store), r, ranks, LIMIT_S, TransportOptions(cores=3 * ranks)
        )
        for r in range(ranks)
    ]
    groups = raise_any(wait_all(joins))
    vectors = [
        torch.randn(1001, generator=torch.Generator().manual_seed(rank)) for rank in range(ranks)
    ]
    expected = sum(vector.double() for vector in vectors)
    headers = [
        torch.eye(ranks, dtype=torch.float64) * torch.eye(ranks)[rank] for rank in range(ranks)
    ]
    assert len(groups[0]._process_group.split(vectors[0])) == 3
    assert len(groups[0]._process_group.split(vectors[0][:400])) == 1
    for _ in range(2):  # the second time each part takes another connection
        sums = [vector.clone() for vector in vectors]
        calls = zip(groups, headers, sums, strict=True)
        raise_any(
            wait_all([lambda g=g, h=h, s=s: g.wait_all_reduce(h, s, LIMIT_S) for g, h, s in calls])
        )
        torch.testing.assert_close(sums[0].double(), expected)
        assert all(torch.equal(found, sums[0]) for found in sums)
    assert torch.equal(headers[0], headers[1])
    wait_all([group.leave for group in groups])
