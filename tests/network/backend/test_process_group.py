"""The process group of `lasgd run`, with threads as ranks."""

import functools
import importlib
from collections.abc import Callable
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from helpers import LIMIT_S, raise_any, wait_all
from lasgd.errors import PeerError
from lasgd.network.backend import collectives
from lasgd.network.backend.collectives import END_CHANNEL, Members
from lasgd.network.backend.process_group import EncryptedProcessGroup
from lasgd.network.backend.rank_environment import Launch
from lasgd.system.torch_distributed import group_timeout_s
from messengers import messengers

HOSTS = ["first", "first", "second"]
CPU = torch.device("cpu")
INSTANT = timedelta(milliseconds=1)


@pytest.fixture
def groups(monkeypatch):
    monkeypatch.setattr(collectives, "POLL_INTERVAL_S", 0.01)
    importlib.import_module("torch._dynamo")  # or else all threads would at their first call
    with messengers(len(HOSTS)) as created:
        names = [messenger.contact.name for messenger in created]
        groups = []
        for rank, messenger in enumerate(created):
            for other in created:
                messenger.add(other.contact)
            launch = Launch("run", 0, rank, HOSTS, "", "", "", None)
            members = Members(launch, messenger, names, [0, 1, 2], "0", LIMIT_S, set())
            groups.append(EncryptedProcessGroup(members, "0"))
        yield groups


def on_all(groups: list, call: Callable) -> list:
    return raise_any(wait_all([functools.partial(call, group) for group in groups]))


def reducing(op) -> dist.AllreduceOptions:
    options = dist.AllreduceOptions()
    options.reduceOp = op
    return options


def reduce_both_ways(group, value: torch.Tensor, op) -> list[float]:
    """Returns the results of an all-reduce and of a reduce-scatter of `value`."""
    total, shard, inputs = value.clone(), value.clone(), value.repeat(3)
    group.allreduce([total], reducing(op)).wait()
    group.reduce_scatter_single(shard, inputs, reducing(op)).wait()
    assert torch.equal(inputs, value.repeat(3))
    return [total.item(), shard.item()]


def test_an_average_of_halves_does_not_overflow(groups):
    value = torch.tensor([3 * 2.0**14]).half()
    results = on_all(groups, lambda group: reduce_both_ways(group, value, dist.ReduceOp.AVG))
    assert results == [[value.item()] * 2] * 3


@pytest.mark.parametrize("as_factor", [float, lambda factor: torch.tensor([factor])])
def test_premul_sum_applies_the_factor_of_each_rank(groups, as_factor):
    def call(group) -> list[float]:
        op = dist._make_nccl_premul_sum(as_factor(0.5 ** group.rank()))
        return reduce_both_ways(group, torch.tensor([4.0]), op)

    assert on_all(groups, call) == [[7.0, 7.0]] * 3


def test_a_sparse_sum_can_be_modified_and_a_rank_may_have_no_elements(groups):
    tables = torch.tensor([[[1.0, 2], [0, 0]], [[0, 0], [0, 0]], [[3, 0], [4, 5]]])

    def call(group) -> torch.Tensor:
        tensor = tables[group.rank()].to_sparse(1)
        group.allreduce([tensor]).wait()
        tensor.values().mul_(2)
        return tensor.to_dense()

    assert all(torch.equal(total, 2 * tables.sum(0)) for total in on_all(groups, call))
    with pytest.raises(NotImplementedError, match="sparse tensors, except"):
        groups[0].allreduce([tables.to_sparse()], reducing(dist.ReduceOp.MAX))


def test_the_root_gathers_into_one_tensor(groups):
    def call(group) -> list[float]:
        output = torch.zeros(3 if group.rank() == 2 else 0)
        value = torch.tensor([1.0 + group.rank()])
        group.gather_single(output, value, SimpleNamespace(rootRank=2)).wait()
        return output.tolist()

    assert on_all(groups, call) == [[], [], [1, 2, 3]]


def test_a_recv_without_a_source_leaves_a_message_to_an_earlier_recv(groups):
    specific, anonymous = torch.zeros(2, 1)
    first = groups[0].recv([specific], 1, 0)
    second = groups[0].recv_anysource([anonymous], 0)
    groups[1].send([torch.ones(1)], 0, 0).wait()
    first.wait()
    groups[2].send([torch.full((1,), 2.0)], 0, 0).wait()
    second.wait()
    assert (specific.item(), anonymous.item(), second._source_rank()) == (1, 2, 2)


def test_a_recv_without_a_source_fails_after_the_timeout_or_when_all_have_ended(groups):
    groups[1].set_timeout(INSTANT)
    with pytest.raises(PeerError, match="no rank has called send"):
        groups[1].recv_anysource([torch.zeros(1)], 0).wait()
    for group in groups[1:]:
        group._members.messenger.send(group._members.names[0], END_CHANNEL, "", b"")
    with pytest.raises(PeerError, match="all other ranks have ended"):
        groups[0].recv_anysource([torch.zeros(1)], 0).wait()


def test_the_handle_of_coalesced_calls_waits_for_all_of_them(groups):
    received = torch.zeros(2, 1)
    groups[0]._start_coalescing(CPU)
    for peer in (1, 2):
        groups[0].recv([received[peer - 1]], peer, 0)
    work = groups[0]._end_coalescing(CPU)
    groups[2].send([torch.ones(1)], 0, 0).wait()
    assert not work.is_completed()
    groups[1].send([torch.ones(1)], 0, 0).wait()
    assert work.wait() and received.all()


def test_a_new_timeout_applies_to_later_collectives_and_is_passed_on(groups):
    group, published = groups[0], []
    group.on_timeout_change = published.append
    group.set_timeout(INSTANT)
    assert published == [INSTANT] and group._get_backend(CPU).options._timeout == INSTANT
    assert group_timeout_s(group) == 0.001
    with pytest.raises(PeerError, match=r"timeout of 0\.001 s"):
        group.barrier().wait()


def test_a_monitored_barrier_names_the_missing_rank_and_not_its_leader(groups):
    nothing = torch.empty(0)
    arrival = collectives.Operation(groups[0]._members, "collective 0 (monitored_barrier)")
    arrival.send(nothing, [2])
    messenger = groups[2]._members.messenger
    assert messenger.wait_source("0", "", LIMIT_S, bool)
    with pytest.raises(RuntimeError, match="rank 1 has not called it"):
        groups[2].monitored_barrier(INSTANT)
