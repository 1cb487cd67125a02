"""Ranks in threads, with a lighthouse and Gloo."""

from __future__ import annotations

import threading
from collections import deque
from contextlib import closing

import pytest
import torch.distributed as dist

from helpers import LIMIT_S, wait_all
from lasgd.library.common.errors import PeerError
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.network.shared_store import SharedStore
from lasgd.library.communication.network.sockets import parse_address
from lasgd.library.communication.network.store_client import StoreClient
from lasgd.library.communication.network.store_server import StoreServer
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.communication.rendezvous.lighthouse_client import (
    RETAINED_GENERATIONS,
    LighthouseRendezvous,
)
from lasgd.library.communication.rendezvous.membership_service import MembershipService
from lasgd.library.communication.transport import gloo_transport
from lasgd.library.communication.transport.failure_reports import call_with_timeout
from lasgd.library.communication.transport.gloo_transport import GlooTransport
from lasgd.library.communication.transport.torch_store import TorchStore
from training_runs import wait_until


def connect(
    address: str, secret: Secret, timeout_s: float, rank: int = -1, factory=GlooTransport
) -> RankGroup:
    return RankGroup(LighthouseRendezvous(address, secret, factory, rank), timeout_s)


@pytest.mark.timeout(60)
@pytest.mark.slow
def test_ranks_average_without_one_that_reaches_the_lighthouse_but_not_all_of_them(
    monkeypatch, caplog
):
    monkeypatch.setattr(
        gloo_transport,
        "wait_unreachable_pairs",
        lambda exchange, rank, address: [(1, 2)] if len(exchange("size", b"")) == 3 else [],
    )
    secret = Secret.generate()

    def join(rank: int, address: str) -> tuple[int, ...]:
        group = connect(address, secret, 30.0, rank)
        group.rendezvous.announce_end()
        group.leave()
        return tuple(group.members)

    with StoreServer("127.0.0.1", 0, secret, [MembershipService(3, is_new=True)]) as server:
        found = wait_all([lambda rank=rank: join(rank, server.address) for rank in range(3)])
    assert found[:2] == [(0, 1), (0, 1)]
    assert isinstance(found[2], PeerError) and "the run has ended without this rank" in str(
        found[2]
    )
    assert sorted(record.getMessage().partition(".")[0] for record in caplog.records) == [
        "rank 1 reaches the lighthouse, but cannot connect to rank 2",
        "rank 2 reaches the lighthouse, but cannot connect to rank 1",
    ]


def test_startup_values_may_grow_while_they_are_written():
    group, left = LighthouseRendezvous.__new__(LighthouseRendezvous), {}
    group.generation, group.rank, group.members, group._stored_generations = (
        "generation",
        0,
        (0,),
        deque(),
    )
    group._startup_values, group._stored = {"data": b"1"}, None

    class Store:
        def multi_set(self, keys, values):
            group._startup_values["model"] = b"2"  # the training thread has come that far
            left.update(zip(keys, values, strict=True))

    group._maintain_store(Store())
    assert left == {"startup/data": b"1"}
    group._maintain_store(Store())
    assert left == {"startup/data": b"1", "startup/model": b"2"}


@pytest.mark.timeout(60)
@pytest.mark.slow
def test_a_restarted_lighthouse_gets_the_startup_values_again():
    secret, address = Secret.generate(), ("127.0.0.1", 0)
    for is_new in (True, False):
        with StoreServer(*address, secret, [MembershipService(1, is_new=is_new)]) as server:
            if is_new:
                group = connect(server.address, secret, 30.0)
                address = parse_address(server.address)
                group.wait_exchange("data", b"digest", LIMIT_S)
            with closing(StoreClient(server.address, secret)) as client:
                assert SharedStore(client, LIMIT_S).get("startup/data") == b"digest"
            if not is_new:
                group.leave()


@pytest.mark.timeout(60)
@pytest.mark.slow
def test_the_store_does_not_grow_with_every_generation():
    secret = Secret.generate()
    with StoreServer("127.0.0.1", 0, secret, [MembershipService(1, is_new=True)]) as server:
        group = connect(server.address, secret, 30.0)
        store = SharedStore(client := StoreClient(server.address, secret), LIMIT_S)

        def change(times: int) -> int:
            for _ in range(times):
                group.wait_next_generation()
            wait_until(
                lambda: len(group.rendezvous._stored_generations) <= RETAINED_GENERATIONS, "a beat"
            )
            return store.num_keys()

        assert change(10) == change(10)
        group.leave()
        client.close()


@pytest.mark.timeout(60)
def test_heartbeats_continue_after_an_unexpected_error(monkeypatch, caplog):
    keep, tries = LighthouseRendezvous._maintain_store, []

    def fails_at_first(self, store):
        tries.append(self)
        if len(tries) <= 2:
            raise MemoryError("for the moment")
        keep(self, store)

    monkeypatch.setattr(LighthouseRendezvous, "_maintain_store", fails_at_first)
    secret = Secret.generate()
    with StoreServer("127.0.0.1", 0, secret, [MembershipService(1, is_new=True)]) as server:
        group = connect(server.address, secret, 30.0)
        wait_until(lambda: len(tries) > 3, "more beats")
        group.leave()
    [record] = caplog.records
    assert record.getMessage().endswith("will retry: MemoryError: for the moment")


def test_no_abandoned_store_request_outlives_the_rendezvous():
    """Such a thread would abort the process when the interpreter is finalized."""
    secret = Secret.generate()
    threads = []
    with StoreServer("127.0.0.1", 0, secret, [MembershipService(1, is_new=True)]) as server:
        rendezvous = LighthouseRendezvous(server.address, secret, GlooTransport)
        wrapped = TorchStore("generation", rendezvous._store)
        store = dist.PrefixStore("gloo", wrapped)

        def wait_for_missing_key() -> None:
            threads.append(threading.current_thread())
            store.get("missing")

        with pytest.raises(TimeoutError):
            call_with_timeout(wait_for_missing_key, 0.0)
        [thread] = wait_until(lambda: threads, "the request")
        rendezvous.close()
        assert not thread.is_alive()
