"""`Averaging.is_leader` is true on one rank, whatever happens to the others."""

import threading
from types import SimpleNamespace
from typing import Any

import pytest
import torch

import lasgd
from helpers import LIMIT_S, raise_any, small_model, train_step, until_finished, wait_all
from lasgd.elastic.lighthouse.lease import MembershipLease
from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.elastic.loop.leadership import Leadership
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_server import StoreServer
from scripted_network import ScriptedNetwork


def is_leader(
    rank: int,
    members: tuple[int, ...],
    is_member: bool = True,
    is_joining: bool = False,
    **state: bool,
) -> bool:
    """Returns the answer of a connected rank of an elastic run, whose rendezvous differs from the
    usual by `state`.
    """
    state = {
        "is_complete": False,
        "has_model": True,
        "has_lease": True,
        "has_other_leader": False,
    } | state
    rendezvous = SimpleNamespace(is_member=lambda _: state["has_lease"], **state)
    group: Any = SimpleNamespace(rank=rank, is_open=True, is_connected=True, is_joining=is_joining)
    group.rendezvous, group.is_elastic = rendezvous, True
    run_state: Any = SimpleNamespace(members=members)
    return Leadership(group, run_state, is_member).is_leader()


def test_a_rank_that_may_have_been_evicted_leads_only_if_it_was_alone_or_the_run_is_complete():
    assert is_leader(0, (0, 1))
    assert not is_leader(0, (0, 1), has_lease=False)
    assert is_leader(0, (0,), has_lease=False)
    assert is_leader(0, (0, 1), has_lease=False, is_complete=True)
    assert not is_leader(0, (0, 1), is_complete=True, has_other_leader=True)


def test_a_joining_rank_leads_once_it_is_admitted_even_if_the_run_ends_before_its_first_step():
    assert not is_leader(2, (3, 2), is_joining=True, has_model=False)
    assert is_leader(2, (2, 3), is_joining=True, is_complete=True)


def test_a_follower_of_the_first_node_does_not_lead():
    assert is_leader(0, (0, 2)) and not is_leader(0, (0, 2), is_member=False)


@pytest.fixture
def lease() -> MembershipLease:
    lease = MembershipLease()
    lease.record_heartbeat(10.0)
    lease.record_reply(10.0, is_member=True)
    return lease


def test_the_lease_of_a_frozen_rank_is_invalid_from_its_return_until_the_lighthouse_confirms_it(
    lease,
):
    assert lease.is_valid(10.9, 1.0, is_connected=True)
    assert not lease.is_valid(20.0, 1.0, is_connected=True)
    lease.record_heartbeat(20.0)
    assert not lease.is_valid(20.1, 1.0, is_connected=True)
    lease.record_reply(20.0, is_member=False)
    assert not lease.is_valid(20.2, 1.0, is_connected=True)
    lease.record_reply(20.3, is_member=True)
    assert lease.is_valid(20.4, 1.0, is_connected=False)


def test_without_the_lighthouse_a_lease_lasts_as_long_as_the_rounds_succeed(lease):
    lease.record_heartbeat(10.2)
    lease.record_heartbeat(40.2)
    assert lease.is_valid(50.0, 1.0, is_connected=True)
    assert not lease.is_valid(50.0, 1.0, is_connected=False)


def attach(**options: Any) -> tuple[lasgd.Averaging, torch.nn.Module, torch.optim.Optimizer]:
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    return lasgd.attach(model, optimizer, batch_size=1, **options), model, optimizer


def test_rank_0_leads_a_static_run_before_training_and_after_closing():
    network = ScriptedNetwork(3, deliver_at_once=True)

    def train(rank: int) -> tuple[bool, bool]:
        averaging, model, optimizer = attach(samples=30, group=network.group(rank))
        before = averaging.is_leader
        with averaging:
            until_finished(rank, model, averaging, optimizer)
        return before, averaging.is_leader

    answers = raise_any(wait_all([lambda rank=rank: train(rank) for rank in range(3)]))
    assert answers == [(True, True), (False, False), (False, False)]


@pytest.fixture
def config(monkeypatch):
    """The configuration of an elastic run with three initial members."""
    secret = Secret.generate()
    for name, value in secret.environment().items():
        monkeypatch.setenv(name, value)
    with StoreServer("127.0.0.1", 0, secret, [MembershipService(3, is_new=True)]) as server:
        yield lasgd.AveragingConfig(lighthouse=server.address)


@pytest.mark.parametrize("is_graceful", [False, True])
def test_the_next_rank_leads_after_rank_0_has_left_or_closed(config, is_graceful):
    def train() -> tuple[int, bool]:
        averaging, model, optimizer = attach(seconds=LIMIT_S, config=config)
        with averaging:
            while not averaging.finished:
                train_step(model, optimizer, seed=averaging.rank)
                if averaging.rank == 0 and averaging.runtime.run_state.round > 1:
                    (averaging.leave if is_graceful else averaging.close)()
                    break
                if 0 not in averaging.runtime.run_state.members:
                    averaging.stop(final_average=True)
        return averaging.rank, averaging.is_leader

    assert dict(raise_any(wait_all([train] * 3))) == {0: False, 1: True, 2: False}


def test_one_rank_leads_after_all_have_closed_before_the_end(config):
    barrier = threading.Barrier(3)

    def close() -> bool:
        averaging, _, _ = attach(seconds=LIMIT_S, config=config)
        barrier.wait(LIMIT_S)
        averaging.close()
        return averaging.is_leader

    assert sum(raise_any(wait_all([close] * 3))) == 1
