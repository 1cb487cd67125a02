"""The contract, over the scripted network, torch.distributed's Gloo and ZeroMQ."""

import pytest
import torch
import torch.distributed as dist

from group_contract import GroupContract
from helpers import LIMIT_S, wait_all
from lasgd.errors import ConfigurationError, PeerError
from lasgd.network.rendezvous.torchrun import wait_peers
from lasgd.network.transport.gloo import GlooTransport
from lasgd.network.transport.gloo_process_group import GlooProcessGroup
from lasgd.network.transport.selection import TransportSelector
from lasgd.network.transport.zeromq import ZmqTransport
from messengers import messengers, peers_of
from scripted_network import ScriptedNetwork


class TestScripted(GroupContract):
    def make(self, world_size):
        network = ScriptedNetwork(world_size, deliver_at_once=True)
        return [lambda rank=rank: network.group(rank) for rank in range(world_size)]


class TestZmqDirect(GroupContract):
    is_relayed = False

    @pytest.fixture(autouse=True)
    def network(self):
        with messengers(3, self.is_relayed) as self.messengers:
            yield

    def make(self, world_size):
        peers = peers_of(self.messengers[:world_size])
        return [lambda each=each: ZmqTransport(each) for each in peers]


@pytest.mark.posix
class TestGloo(TestZmqDirect):
    def make(self, world_size):
        peers = peers_of(self.messengers[:world_size])
        return [lambda each=each: GlooTransport(each, LIMIT_S) for each in peers]


class TestZmqRelayed(TestZmqDirect):
    is_relayed = True


@pytest.mark.posix
def test_a_failure_while_gloo_connects_ends_the_wait_of_the_other_ranks(monkeypatch):
    connect = dist.ProcessGroupGloo

    class Gloo(connect):
        def __init__(self, store, rank, world_size, options):
            if rank == 0:
                raise RuntimeError("Connect timeout")
            connect.__init__(self, store, rank, world_size, options)

    monkeypatch.setattr(dist, "ProcessGroupGloo", Gloo)
    with messengers(2) as created:
        joins = [lambda each=each: GlooTransport(each, 10 * LIMIT_S) for each in peers_of(created)]
        errors = wait_all(joins)
    assert all(isinstance(error, PeerError) for error in errors)
    assert "no Gloo connection to the other ranks: Connect timeout" in str(errors[0])


@pytest.mark.parametrize(
    "environment, words",
    [
        ({"RANK": "two"}, "RANK should be an integer, got 'two'"),
        ({"RANK": "2", "WORLD_SIZE": "2"}, "RANK=2 is not one of 0 to 1, for WORLD_SIZE=2"),
        ({"RANK": "-1", "WORLD_SIZE": "2"}, "RANK=-1 is not one of 0 to 1"),
        ({"RANK": "0", "WORLD_SIZE": "0"}, "WORLD_SIZE=0 should be at least 1"),
        ({"RANK": "0"}, "RANK=0 is set, WORLD_SIZE is not"),
        ({"WORLD_SIZE": "2"}, "WORLD_SIZE=2 is set, RANK is not"),
        (
            {"RANK": "0", "WORLD_SIZE": "2"},
            "MASTER_ADDR= and MASTER_PORT= do not say where rank 0 is",
        ),
        (
            {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "here", "MASTER_PORT": "70000"},
            "MASTER_PORT=70000 do not",
        ),
        (
            {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "here", "MASTER_PORT": "http"},
            "MASTER_PORT should be",
        ),
    ],
)
def test_an_environment_that_cannot_work_is_a_configuration_error(monkeypatch, environment, words):
    for name in ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):
        monkeypatch.delenv(name, raising=False)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ConfigurationError, match=words):
        wait_peers(1.0)


def test_without_an_environment_a_rank_is_alone(monkeypatch):
    for name in ("RANK", "WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    group = TransportSelector()(wait_peers(5.0), 5.0)
    assert (group.rank, group.world_size) == (0, 1)
    group.leave()


def test_nothing_arrives_over_the_scripted_network_until_the_test_says_so():
    network = ScriptedNetwork(2)
    groups = [network.group(rank) for rank in range(2)]
    vectors = [torch.tensor([1.0]), torch.tensor([2.0])]

    def rank(r):
        return lambda: groups[r].wait_all_reduce(torch.zeros(1), vectors[r], 10.0)

    def script():
        network.wait_joined()
        before = [v.item() for v in vectors]
        network.deliver()
        network.wait_joined()
        network.fail(PeerError("planned"))
        return before

    def twice(r):
        def run():
            rank(r)()
            with pytest.raises(PeerError, match="planned"):
                rank(r)()

        return run

    results = wait_all([twice(0), twice(1), script])
    assert results == [None, None, [1.0, 2.0]]
    assert [v.item() for v in vectors] == [3.0, 3.0]
    assert network.collectives == 2


def test_collectives_in_different_orders_are_an_error_not_a_wrong_sum():
    network = ScriptedNetwork(2, deliver_at_once=True)
    first, second = network.group(0), network.group(1)
    results = wait_all(
        [
            lambda: first.wait_exchange("a", b"", 0.5),
            lambda: second.wait_exchange("b", b"", 0.5),
        ]
    )
    assert all(isinstance(result, PeerError) for result in results)
    assert any("out of order" in str(result) for result in results)


class _Work:
    """A collective that ends between the time-out of one look and the question whether it has
    ended.
    """

    def __init__(self, error: Exception | None):
        self.error, self.looks = error, 0

    def wait(self, timeout=None):
        self.looks += 1
        if self.looks == 1:
            raise RuntimeError("Operation timed out!")
        if self.error:
            raise self.error

    def is_completed(self) -> bool:
        return True


def test_a_collective_that_ends_well_just_after_a_look_has_not_failed():
    work = _Work(error=None)
    GlooProcessGroup.wait_done(object.__new__(GlooProcessGroup), work)
    assert work.looks == 2


def test_a_collective_that_fails_just_after_a_look_gives_its_own_error():
    with pytest.raises(RuntimeError, match="reset by peer"):
        GlooProcessGroup.wait_done(
            object.__new__(GlooProcessGroup), _Work(RuntimeError("reset by peer"))
        )
