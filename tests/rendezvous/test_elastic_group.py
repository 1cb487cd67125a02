"""Ranks in threads, with a lighthouse and Gloo."""

from __future__ import annotations

from collections import deque

import pytest

from helpers import LIMIT_S, wait_all
from lasgd.errors import PeerError
from lasgd.network.secret import Secret
from lasgd.network.store_client import SharedStore, StoreClient
from lasgd.network.store_server import StoreServer
from lasgd.rendezvous.lighthouse import KEPT_EPOCHS, ElasticGroup
from lasgd.rendezvous.membership_service import MembershipService
from lasgd.transport import gloo_transport as c10d
from training_runs import wait_until


@pytest.mark.timeout(60)
def test_ranks_average_without_one_that_reaches_the_lighthouse_but_not_all_of_them(monkeypatch, caplog):
    monkeypatch.setattr(
        c10d,
        "wait_unreachable_pairs",
        lambda exchange, rank, address: [(1, 2)] if len(exchange("size", b"")) == 3 else [],
    )
    secret = Secret.generate()

    def join(rank: int, address: str) -> tuple[int, ...]:
        group = ElasticGroup(address, secret, 30.0, rank)
        group.end()
        group.leave()
        return tuple(group.members)

    with StoreServer("127.0.0.1", 0, secret, [MembershipService(3, is_new=True)]) as server:
        found = wait_all([lambda rank=rank: join(rank, server.address) for rank in range(3)])
    assert found[:2] == [(0, 1), (0, 1)]
    assert isinstance(found[2], PeerError) and "the run has ended without this rank" in str(found[2])
    assert sorted(record.getMessage().partition(".")[0] for record in caplog.records) == [
        "rank 1 reaches the lighthouse, but cannot connect to rank 2",
        "rank 2 reaches the lighthouse, but cannot connect to rank 1",
    ]


def test_what_is_kept_for_newcomers_may_grow_while_it_is_being_left():
    group, left = ElasticGroup.__new__(ElasticGroup), {}
    group.epoch, group.rank, group.members, group._epochs = "epoch", 0, (0,), deque()
    group._kept = {"data": b"1"}

    class Store:
        def check(self, keys):
            group._kept["model"] = b"2"  # the training thread has come that far
            return False

        def multi_set(self, keys, values):
            left.update(zip(keys, values, strict=True))

    group._store = Store()
    group._keep()
    assert left == {"founders/data": b"1"}
    group._keep()
    assert left == {"founders/data": b"1", "founders/model": b"2"}


@pytest.mark.timeout(60)
def test_the_store_does_not_grow_with_every_epoch():
    secret = Secret.generate()
    with StoreServer("127.0.0.1", 0, secret, [MembershipService(1, is_new=True)]) as server:
        group = ElasticGroup(server.address, secret, 30.0)
        store = SharedStore(client := StoreClient(server.address, secret), LIMIT_S)

        def change(times: int) -> int:
            for _ in range(times):
                group.wait_next_epoch()
            wait_until(lambda: len(group._epochs) <= KEPT_EPOCHS, "a beat")
            return store.num_keys()

        assert change(10) == change(10)
        group.leave()
        client.close()


@pytest.mark.timeout(60)
def test_a_rank_goes_on_telling_that_it_is_there_whatever_happens_to_one_beat(monkeypatch, caplog):
    keep, tries = ElasticGroup._keep, []

    def fails_at_first(self):
        tries.append(self)
        if len(tries) <= 2:
            raise MemoryError("for the moment")
        keep(self)

    monkeypatch.setattr(ElasticGroup, "_keep", fails_at_first)
    secret = Secret.generate()
    with StoreServer("127.0.0.1", 0, secret, [MembershipService(1, is_new=True)]) as server:
        group = ElasticGroup(server.address, secret, 30.0)
        wait_until(lambda: len(tries) > 3, "more beats")
        group.leave()
    [record] = caplog.records
    assert record.getMessage().endswith("It tries again: MemoryError: for the moment")
