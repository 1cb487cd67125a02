"""Allocations, kernel launches and stream waits of a replica on a GPU, observed with
tests/support/fake_gpu.py.
"""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from fake_gpu import FakeGpu
from lasgd.library.core import replica as replica_module
from lasgd.library.core.algorithm_requests import AllReduceResult
from lasgd.library.core.boost_preconditioner import BoostPreconditioner
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.replica import Replica
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.core.stream_fences import _CudaFences, _OffloadFences
from lasgd.library.runtime.engine.averager import CompressingAverager


@pytest.fixture
def gpu(monkeypatch) -> FakeGpu:
    """A fake GPU that runs an operation only when the host waits for it."""
    gpu = FakeGpu(0)
    gpu.haste = 0.0
    gpu.installed(monkeypatch)
    fences = {False: _CudaFences, True: _OffloadFences}
    monkeypatch.setattr(
        replica_module, "create_fences", lambda device, offload: fences[offload](device)
    )
    return gpu


@pytest.fixture
def allocations(monkeypatch) -> list[int]:
    """The sizes of the flat tensors that `torch.empty` and `torch.empty_like` have returned."""
    sizes = []
    for name in ("empty", "empty_like"):
        original = getattr(torch, name)

        def allocate(*args, original=original, **kwargs):
            tensor = original(*args, **kwargs)
            if tensor.dim() == 1:
                sizes.append(tensor.numel())
            return tensor

        monkeypatch.setattr(torch, name, allocate)
    return sizes


def run_round(replica: Replica, fragments: int = 1, **options: float) -> None:
    fragment = replica.next_fragment(fragments)
    sent = replica.snapshot(fragment)
    replica.correct(fragment, sent, AllReduceResult(sent.values), **options)


def test_a_replica_that_quantizes_on_the_device_allocates_no_staging_buffers(gpu, allocations):
    model = nn.Linear(10, 10, bias=False)
    with gpu:
        replica = Replica(model, RankCounters(1), fragments=2, sends_from_device=True)
        run_round(replica, 2)
    assert allocations == [100, 50], "the residual and the send buffer"


@pytest.mark.parametrize("offload", [False, True])
def test_repartitioning_pins_no_memory_under_the_lock(gpu, monkeypatch, offload):
    model, replicas, was_locked = nn.Linear(10, 10), [], []

    def host_buffer(self, size, dtype):
        was_locked.extend(replica.store.lock.locked() for replica in replicas)
        return gpu.host_zeros(size)

    monkeypatch.setattr(_CudaFences, "host_buffer", host_buffer)
    with gpu:
        replicas.append(Replica(model, RankCounters(1), averages_on_host=offload))
        run_round(replicas[0], fragments=2)
    assert was_locked == [False]


def test_outer_momentum_and_quantization_allocate_one_latest_mean(allocations):
    replica = Replica(
        nn.Linear(10, 10, bias=False),
        RankCounters(1),
        fragments=2,
        keeps_mean=True,
        sends_from_device=True,
    )
    group = SimpleNamespace(rank=0, members=(0,), links=dict)
    CompressingAverager(group, replica, SharedRunState(1, 100))
    assert allocations.count(100) == 2, "the residual and the latest mean"


def foreach_operands(model: nn.Module, monkeypatch) -> list[list[torch.Tensor]]:
    """Returns every tensor list that a snapshot, a merge and a final average pass to a foreach
    operation.
    """
    operands = []
    for name in ("_foreach_copy_", "_foreach_add_"):
        original = getattr(torch, name)

        def call(*lists, original=original):
            operands.extend(lists)
            original(*lists)

        monkeypatch.setattr(torch, name, call)
    replica = Replica(model, RankCounters(1))
    run_round(replica)
    replica.merge()
    replica.adopt(replica.fragments[0], AllReduceResult(replica.parameters()))
    replica.apply_final_average()
    return operands


def test_no_foreach_operand_mixes_dtypes(monkeypatch):
    model = nn.Sequential(nn.BatchNorm1d(2), nn.BatchNorm1d(2).bfloat16(), nn.BatchNorm1d(2).half())
    assert {
        len({tensor.dtype for tensor in tensors})
        for tensors in foreach_operands(model, monkeypatch)
    } == {1}


def test_channels_last_weights_do_not_take_other_tensors_off_the_foreach_fast_path(monkeypatch):
    model = nn.Sequential(nn.Conv2d(2, 2, 3), nn.BatchNorm2d(2)).to(
        memory_format=torch.channels_last
    )
    operands = foreach_operands(model, monkeypatch)
    assert {len({tensor.is_contiguous() for tensor in tensors}) for tensors in operands} == {1}


def test_a_snapshot_of_a_million_elements_launches_no_more_kernels_than_a_small_one(gpu):
    def count_launches(model: nn.Module) -> int:
        with gpu:
            replica = Replica(model, RankCounters(1), keeps_mean=True)
            run_round(replica)
            before = len(gpu.streams[-1].queue)
            replica.snapshot(replica.fragments[0])
        return len(gpu.streams[-1].queue) - before

    assert count_launches(nn.Linear(1000, 1000)) == count_launches(nn.Linear(10, 10))


def test_a_correction_becomes_pending_only_after_its_boost_has_run(gpu, monkeypatch):
    """A merge waits for an event on the side stream, and thus for every kernel that is queued
    before that event.
    """
    model, was_pending = nn.Linear(16, 4), []

    def boost_kernel():
        was_pending.append(replica.store.states[0].is_pending)

    monkeypatch.setattr(
        BoostPreconditioner, "add", lambda *args, **kwargs: gpu.current.queue.append(boost_kernel)
    )
    with gpu:
        replica = Replica(model, RankCounters(1), keeps_mean=True)
        for _ in range(2):
            run_round(replica, momentum=0.8, boost=3.0)
            replica.merge()
    assert was_pending == [False]
