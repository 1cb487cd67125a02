"""A replica computes the same on every device and in either memory, and orders its two streams.

One thread plays both roles. The simulated device reports every access that no event orders.
"""

import gc
import itertools
import math
import random
import sys
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import simulated_device
from lasgd.averaging.compression.codecs import find_codec
from lasgd.averaging.compression.coded_update import CodedUpdate
from lasgd.averaging.interface.requests import AllReduceMean, AllReduceResult
from lasgd.averaging.interface.status import HEADER_COLUMNS, RankCounters, RankStatusField
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.model.write_detector import WriteDetector
from lasgd.averaging.reducer import CompressingReducer
from lasgd.averaging.tensors import stream_fences
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.averaging.tensors.host_fallback import HostFallback
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.errors import PeerError
from lasgd.system import devices
from simulated_devices import on_devices

CPU = torch.device("cpu")


def create_model(device: torch.device, dtype: torch.dtype = torch.float32) -> nn.Module:
    torch.manual_seed(0)
    layers = [nn.Conv2d(3, 40, 3), nn.BatchNorm2d(40), nn.Linear(33, 70), nn.Linear(20, 9)]
    model = nn.Sequential(*layers).to(memory_format=torch.channels_last)
    model[2].to(dtype)
    return model.to(device)


class LoopbackGroup:
    """A group of one rank, whose rows come back to it."""

    rank, members, world_size, bytes_sent = 0, (0,), 1, 0
    links = dict
    is_elastic = False
    rendezvous = SimpleNamespace(messenger=None)
    abort = staticmethod(lambda: None)

    def wait_scatter_gather(self, header, segments, timeout_s):
        for segment in segments:
            segment.reduce()
        return 0.0

    def wait_all_reduce(self, header, vector, timeout_s):
        return 0.0, 0.0


class Rank:
    """One rank whose steps and rounds take turns in a random order that depends on `seed` only."""

    def __init__(self, device, wire, seed=0, on_host=False, dtype=torch.float32):
        self.model = create_model(device, dtype)
        self.random = random.Random(seed)
        self.generator = torch.Generator().manual_seed(seed)
        self.replica = Replica(
            self.model,
            RankCounters(1),
            fragments=3,
            keeps_mean=True,
            averages_on_host=on_host,
            sends_from_device=True,
        )
        self.detector = self.replica.writes.detector = WriteDetector(self.replica.layout)
        self.replica.hand_over_all()
        run_state = SharedRunState(1, 100, wire=wire)
        self.averager = CompressingReducer(LoopbackGroup(), self.replica, run_state)

    @torch.no_grad()
    def step(self) -> None:
        self.detector.check()
        for slot in self.replica.layout.slots:
            change = torch.rand(slot.shape, generator=self.generator).div_(64).to(slot.dtype)
            slot.values().add_(change.pin_memory().to(slot.device, non_blocking=True))
        self.replica.counters.local_steps += 1
        self.replica.merge()
        self.replica.hand_over()
        self.detector.accept()

    def maybe_step(self) -> None:
        if self.random.random() < 0.6:
            self.step()

    def wait_mean(self, sent, exact=False) -> AllReduceResult:
        header = torch.zeros(1, HEADER_COLUMNS, dtype=torch.float64)
        header[0, RankStatusField.WEIGHT] = 1.0
        with self.replica.fences.side_stream():
            return self.averager.wait_mean(AllReduceMean(sent, exact=exact), header, 1.0)[0]

    def round(self) -> None:
        fragment = self.replica.next_fragment()
        self.maybe_step()
        sent = self.replica.snapshot_of_copy(fragment, 0.5)
        self.maybe_step()
        self.replica.correct(fragment, sent, self.wait_mean(sent), momentum=0.5)
        self.maybe_step()

    def finish(self) -> torch.Tensor:
        self.replica.final.release()
        for fragment in self.replica.fragments:
            self.replica.final.adopt(
                fragment, self.wait_mean(self.replica.snapshot(fragment), True)
            )
        self.replica.final.apply()
        return self.replica.parameters()


@pytest.fixture(autouse=True)
def lazy_device(monkeypatch):
    """Work is complete only once somebody has waited for it, and the script never does."""
    simulated_device.settings.latency_s = math.inf
    if simulated_device.settings.kind in (None, "mps"):
        monkeypatch.setattr(torch.Tensor, "pin_memory", lambda self: self)
        to = torch.Tensor.to
        monkeypatch.setattr(torch.Tensor, "to", lambda *a, non_blocking=False, **k: to(*a, **k))


@pytest.fixture(autouse=True)
def one_schedule_of_copies(monkeypatch):
    """Offloaded averages are copied less often, which would change the weights."""
    monkeypatch.setattr(Replica, "_copies_once", False)


def train(rank: Rank) -> torch.Tensor:
    """Returns the final weights."""
    for _ in range(18):
        rank.round()
    return rank.finish()


def assert_same(results: torch.Tensor, expected: torch.Tensor) -> None:
    assert expected.isfinite().all()
    torch.testing.assert_close(results, expected, rtol=0, atol=0, equal_nan=True)


@on_devices("cuda", "mps", is_simulated=True)  # a real GPU may round its own share differently
@pytest.mark.parametrize(
    ("wire", "dtype"),
    [("fp32", torch.float32), ("int8", torch.bfloat16), ("sparse", torch.float32)],
)
def test_weights_are_those_of_a_cpu_wherever_the_averages_are(device, wire, dtype):
    expected = train(Rank(CPU, wire, dtype=dtype))
    assert_same(train(Rank(device, wire, on_host=True, dtype=dtype)), expected)
    if device.type != "mps":
        assert_same(train(Rank(device, wire, dtype=dtype)), expected)


@on_devices("cuda", is_simulated=True)
@pytest.mark.parametrize(
    ("wire", "dtype"),
    [("fp32", torch.float32), ("int8", torch.bfloat16), ("sparse", torch.float32)],
)
def test_moving_the_averages_between_any_two_rounds_changes_no_weight(device, wire, dtype):
    rank = Rank(device, wire, on_host=True, dtype=dtype)
    for _ in range(18):
        rank.round()
        with rank.replica.fences.side_stream():
            rank.replica.store.move(to_host=not rank.replica.fences.is_on_host)
            rank.averager.follow_replica()
    assert_same(rank.finish(), train(Rank(CPU, wire, dtype=dtype)))


@on_devices("cuda", is_simulated=True)
@pytest.mark.parametrize("wire", ["fp32", "int8", "sparse"])
def test_a_round_has_the_same_result_whichever_allocation_fails_first(device, monkeypatch, wire):
    allocate = simulated_device.memory.allocate
    remaining = math.inf

    def allocate_or_fail(tensor: torch.Tensor, site: str) -> torch.Tensor:
        nonlocal remaining
        remaining -= 1
        if remaining < 0:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return allocate(tensor, site)

    def train_for_a_round(where: torch.device, allocations: float) -> torch.Tensor:
        nonlocal remaining
        rank = Rank(where, wire)
        rank.replica.fences.set_fallback(HostFallback())
        for _ in range(3):
            rank.round()
        rank.step()
        rank.maybe_step = lambda: None
        remaining = allocations
        rank.round()
        has_failed.append(remaining < 0)
        remaining = math.inf
        return rank.finish()

    monkeypatch.setattr(simulated_device.memory, "allocate", allocate_or_fail)
    has_failed = []
    expected = train_for_a_round(CPU, math.inf)
    for allocations in itertools.count():
        assert_same(train_for_a_round(device, allocations), expected)
        if not has_failed[-1]:
            break
    assert sum(has_failed) >= 5


@on_devices("cuda", is_simulated=True)
@pytest.mark.parametrize(
    ("caller", "fence", "on_host"),
    [
        ("correct", "after_communicator_access", False),
        ("correct", "before_communicator_access", False),
        ("correct", "before_communicator_access", True),
        ("snapshot_of_copy", "before_communicator_access", False),
        ("snapshot_of_copy", "before_communicator_access", True),
        ("merge", "before_training_access", False),
        ("_copy", "after_training_access", False),
        ("_copy", "after_training_access", True),
        ("release", "before_direct_access", False),
        ("reduce", "wait_side_stream", False),
    ],
)
def test_without_any_one_of_these_fences_an_access_is_unordered_or_the_result_is_wrong(
    device, monkeypatch, caller, fence, on_host
):
    original = getattr(stream_fences._EventFences, fence)

    def unless_called_there(fences) -> None:
        if sys._getframe(1).f_code.co_name != caller:
            original(fences)

    monkeypatch.setattr(stream_fences._EventFences, fence, unless_called_there)
    with pytest.raises((AssertionError, PeerError)):
        for seed in range(4):
            results = train(Rank(device, "sparse", seed, on_host))
            assert not simulated_device.hazards
            assert_same(results, train(Rank(CPU, "sparse", seed)))
    gc.collect()
    torch.accelerator.synchronize()
    simulated_device.reset()


@on_devices("cuda")
def test_the_latest_mean_does_not_depend_on_the_rounding_of_a_device(device):
    simulated_device.settings.rounding = "other"
    layout = FlatLayout(nn.Sequential(nn.Linear(2100, 70), nn.Linear(50, 40)))
    initial = torch.randn(layout.size)
    initial[:9000] = 1e-40  # dead weights after long weight decay
    updates = [torch.randn(layout.size).add_(1) for _ in range(6)]

    def compute_mean(where: torch.device) -> torch.Tensor:
        mean = initial.to(where, copy=True)
        for update, name in zip(updates, ["sparse", "int8"] * 3, strict=True):
            codec = find_codec(name)
            codes = torch.zeros(-(-layout.size // codec.block), codec.block_bytes).byte()
            codec.encode(update * (initial != 1e-40), codes)
            CodedUpdate(codec, codes[None].to(where), [(10_000, 20_000, 2.0**-7)])(mean)
            CodedUpdate(codec, codes[None].to(where))(mean)
        return mean.cpu().view(torch.int32)

    assert torch.equal(compute_mean(device), compute_mean(CPU))


@on_devices("cuda")
@pytest.mark.parametrize("name", ["int8", "sparse"])
def test_the_rows_of_several_ranks_are_summed_as_on_a_cpu(device, name):
    codec = find_codec(name)
    codes = torch.zeros(3, -(-1000 // codec.block), codec.block_bytes, dtype=torch.uint8)
    for row in codes:
        codec.encode(torch.randn(1000), row)
    totals = [torch.ones(1000, device=where) for where in (CPU, device)]
    for total in totals:
        codec.add_decoded(codes.to(total.device), total, [1.0, -0.5, 2.0])
    torch.testing.assert_close(totals[1].cpu(), totals[0])


@on_devices("cuda", is_simulated=True)
def test_a_device_that_flushes_denormal_numbers_is_not_used_for_averaging(device):
    assert devices.can_average_on(device)
    simulated_device.settings.rounding = "flushing"
    assert not devices.can_average_on(device)


def test_no_foreach_operand_mixes_dtypes_or_memory_formats(monkeypatch):
    """Either would make a GPU launch one kernel for each tensor."""
    operands = []
    for name in ("_foreach_copy_", "_foreach_add_"):
        original = getattr(torch, name)

        def call(*lists, original=original):
            operands.extend(lists)
            original(*lists)

        monkeypatch.setattr(torch, name, call)
    rank = Rank(CPU, "fp32", dtype=torch.bfloat16)
    for _ in range(3):
        rank.round()
    rank.finish()
    kinds = [{(each.dtype, each.is_contiguous()) for each in tensors} for tensors in operands]
    assert set(map(len, kinds)) == {1}
