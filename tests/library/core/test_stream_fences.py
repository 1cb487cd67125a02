"""On a GPU, events alone keep the two threads' operations in order.

An adversary runs it, see tests/support/fake_gpu.py.

Every local step adds 1 to each parameter, and every mean lies one more STRIDE above its snapshot
than the last. So a value tells which steps and which corrections are in it, exactly.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any, ClassVar

import pytest
import torch
from torch import nn

import lasgd
from fake_gpu import NONSENSE, FakeGpu
from lasgd.library.communication.rendezvous.membership_policy import MembershipPolicy
from lasgd.library.core import replica as replica_module
from lasgd.library.core.algorithm_requests import AllReduceInput, AllReduceMean, AllReduceResult
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.replica import Replica
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.core.status_header import HEADER_COLUMNS, RankStatusField
from lasgd.library.core.stream_fences import StreamFences, _CudaFences, _OffloadFences
from lasgd.library.runtime.engine.averager import CompressingAverager
from scripted_network import ScriptedNetwork

STRIDE = 1024
SIZE = 5
SCHEDULES = int(os.environ.get("LASGD_SCHEDULES", "60"))
MAX_SCHEDULES = 300

NEEDED = {
    ("_copy", "after_training_access"),
    ("apply_final_average", "after_training_access"),
    ("correct", "after_communicator_access"),
    ("correct", "before_communicator_access"),
    ("correct", "wait_side_stream"),
    ("read_gradients", "after_training"),
    ("read_gradients", "before_communicator_access"),
    ("merge", "after_training_access"),
    ("merge", "before_training_access"),
    ("snapshot", "before_communicator_access"),
    ("snapshot_of_copy", "before_communicator_access"),
    ("step", "after_training"),
    ("to_host", "wait_side_stream"),
    ("wait_state", "before_saving"),
}
"""The fences without which some schedule goes wrong, each with the function that calls it."""

REDUNDANT = {
    ("__init__", "after_training"),
    ("_copy", "before_training_access"),
    ("_repartition", "after_communicator_access"),
    ("_repartition", "before_communicator_access"),
    ("adopt", "before_communicator_access"),
    ("adopt", "wait_side_stream"),
    ("apply_final_average", "before_training_access"),
    ("release", "after_training_access"),
    ("release", "before_saving"),
    ("snapshot", "after_communicator_access"),
    ("snapshot_of_copy", "after_communicator_access"),
}
"""The other fences. In these schedules, a nearby copy to the host or another fence orders the same
accesses."""

NEEDED_ON_HOST = {
    ("_copy", "after_training_access"),
    ("correct", "before_communicator_access"),
    ("merge", "after_training_access"),
    ("snapshot", "before_communicator_access"),
    ("snapshot_of_copy", "before_communicator_access"),
    ("step", "after_training"),
    ("wait_state", "before_saving"),
}
"""Those that are needed if the averages lie in the host's memory. The others do nothing there, or
too much."""


class Model(nn.Module):
    """With `mixed_precision`, some parameters have less precision than the vector, whose residual
    keeps the error.
    """

    def __init__(self, mixed_precision: bool = False) -> None:
        super().__init__()
        self.first = nn.Parameter(
            torch.zeros(2, dtype=torch.float64 if mixed_precision else torch.float32)
        )
        self.second = nn.Parameter(torch.zeros(SIZE - 2))


class Run:
    """One rank whose two threads and whose GPU take turns at random."""

    def __init__(self, gpu: FakeGpu, keeps_mean: bool = False, compresses: bool = False):
        self.gpu, self.model, self.counters = gpu, Model(gpu.random.random() < 0.5), RankCounters(1)
        self.replica = Replica(
            self.model,
            self.counters,
            fragments=3,
            keeps_mean=keeps_mean,
            sends_from_device=compresses,
        )
        self.replica.hand_over_all()
        self.corrections, self.arrived = gpu.host_zeros(SIZE), gpu.host_zeros(SIZE)
        self.above = 0  # how far the latest mean lies above its snapshot
        self.cuts, self.communicator_is = (1, 2, 3), "between"
        self.haste = dict.fromkeys(
            ("between", "reading", "correcting"), gpu.random.choice((0.0, 0.1, 0.5))
        )
        # what has arrived is applied just when it is read, or when the next mean arrives
        if gpu.random.random() < 0.3:
            self.cuts, busy = (1,), gpu.random.choice(("reading", "correcting"))
            self.haste = {place: 0.5 * (place == busy) for place in self.haste}
        gpu.meanwhile = self.train

    def train(self) -> None:
        """What the training thread may do at any moment: a local step, or a checkpoint."""
        if self.gpu.random.random() < self.haste[self.communicator_is]:
            self.step()
        elif (
            self.gpu.random.random() < 0.2
            and not self.replica.store.lock.locked()
            and not self.replica.is_frozen
        ):
            self.check_state()

    def step(self) -> None:
        """A local step and the boundary after it."""
        with torch.no_grad():
            for parameter in self.model.parameters():
                parameter.add_(1)
        self.replica.fences.after_training()
        self.counters.local_steps += 1
        self.replica.merge()
        self.replica.hand_over()

    def round(self) -> None:
        fragment = self.replica.next_fragment(self.gpu.random.choice(self.cuts))
        if len(self.cuts) > 1 and self.gpu.random.random() < 0.5:
            self.step()
        self.communicator_is = "reading"
        sent = self.replica.snapshot_of_copy(fragment)
        self.communicator_is = "between"
        steps = sent.values - self.corrections[fragment.begin : fragment.end]
        assert all(0 <= step <= self.counters.local_steps for step in steps.tolist())
        mean = self.mean_of(sent)
        self.communicator_is = "correcting"
        self.replica.correct(fragment, sent, mean)
        self.corrections[fragment.begin : fragment.end] += self.above
        self.communicator_is = "between"
        self.arrived.fill_(NONSENSE)  # the next round's bytes

    def mean_of(self, sent: AllReduceInput) -> AllReduceResult:
        self.above += STRIDE
        return AllReduceResult(
            torch.add(sent.values, self.above, out=self.arrived[: sent.values.numel()])
        )

    def check_state(self) -> None:
        """At a step boundary, x and what a checkpoint holds beside it are complete."""
        state = self.replica.wait_state(1.0)
        whole = self.replica.parameters() + state["residual"]
        corrections = whole - self.counters.local_steps - self.corrections
        self.gpu.synchronize()
        assert set(corrections.tolist()) <= (
            {0, self.above} if self.communicator_is == "correcting" else {0}
        )

    def end(self) -> None:
        """The final average replaces x."""
        self.gpu.meanwhile = lambda: None
        self.replica.release()
        means = []
        for _ in self.replica.fragments:
            fragment = self.replica.next_fragment(self.replica.cycle_position[0])
            sent = self.replica.snapshot(fragment)
            assert (
                (sent.values - self.corrections[fragment.begin : fragment.end])
                .eq(self.counters.local_steps)
                .all()
            )
            mean = self.mean_of(sent)
            means.append((fragment, mean.values.clone()))
            self.replica.adopt(fragment, mean)
            self.arrived.fill_(NONSENSE)
        self.replica.apply_final_average()
        self.gpu.settle()
        shown = torch.cat([p.detach().flatten().float() for p in self.model.parameters()])
        assert all(torch.equal(shown[f.begin : f.end], mean) for f, mean in means)


class WaitingRun:
    """One rank that waits for each mean: of gradients, or of what several local steps have made."""

    def __init__(self, gpu: FakeGpu):
        self.gpu, self.model, self.expected = gpu, Model(), 0
        self.replica = Replica(self.model, RankCounters(1))
        self.arrived = gpu.host_zeros(SIZE)
        for parameter in self.model.parameters():
            parameter.grad = torch.zeros_like(parameter)

    def round(self) -> None:
        self.gpu.random.choice((self.average_gradient, self.average_replica, self.correct_late))()

    def average_gradient(self) -> None:
        for parameter in self.model.parameters():
            parameter.grad.fill_(self.expected + 1)
        sent = self.replica.gradient()
        assert sent.values.tolist() == [self.expected + 1] * SIZE
        self.replica.set_gradient(self.mean_of(sent))
        self.step()
        self.expected += self.expected + 1 + STRIDE

    def average_replica(self) -> None:
        self.steps()
        fragment = self.replica.next_fragment(1)
        sent = self.replica.snapshot(fragment)
        assert sent.values.tolist() == [self.expected] * SIZE
        self.replica.adopt(fragment, self.mean_of(sent))
        self.replica.apply_final_average()
        self.expected += STRIDE

    def correct_late(self) -> None:
        """As algorithms do whose average is on its way during the next local steps."""
        fragment = self.replica.next_fragment(1)
        sent = self.replica.snapshot(fragment)
        assert sent.values.tolist() == [self.expected] * SIZE
        self.steps()
        self.replica.correct(fragment, sent, self.mean_of(sent))
        self.replica.merge()
        self.expected += STRIDE

    def steps(self) -> None:
        for _ in range(self.gpu.random.choice((1, 3))):
            self.step(1)

    def step(self, change: int | None = None) -> None:
        """Adds `change`, or the gradient."""
        with torch.no_grad():
            for parameter in self.model.parameters():
                parameter.add_(parameter.grad if change is None else change)
        self.replica.fences.after_training()
        self.expected += change or 0

    def mean_of(self, sent: AllReduceInput) -> AllReduceResult:
        return AllReduceResult(torch.add(sent.values, STRIDE, out=self.arrived))

    def end(self) -> None:
        self.gpu.settle()
        for parameter in self.model.parameters():
            assert parameter.unique().tolist() == [self.expected]


class TracedFences:
    """Notes from where each fence is called, and leaves out the calls of one place."""

    left_out: tuple[str, str] | None = None
    places: ClassVar[set[tuple[str, str]]] = set()

    def _is_in_place(self, fence: str) -> bool:
        place = sys._getframe(2).f_code.co_name, fence
        self.places.add(place)
        return place != self.left_out


def watched(kind: type[_CudaFences]) -> type[TracedFences]:
    """The fences `kind`, watched."""

    def carried_out(fence: str) -> Callable[[Any], None]:
        def call(self: Any) -> None:
            if self._is_in_place(fence):
                getattr(kind, fence)(self)

        return call

    @contextlib.contextmanager
    def side_stream(self: Any) -> Iterator[None]:
        with kind.side_stream(self):
            torch.cuda.current_stream().gpu.give_way()  # before the communicator takes the lock
            yield

    fences = (
        "after_communicator_access",
        "before_training_access",
        "after_training",
        "after_training_access",
        "before_saving",
        "before_communicator_access",
        "wait_side_stream",
    )
    made = {fence: carried_out(fence) for fence in fences}
    return type(kind.__name__, (TracedFences, kind), made | {"side_stream": side_stream})


OnDevice, OnHost = watched(_CudaFences), watched(_OffloadFences)


def run(seed: int, monkeypatch: pytest.MonkeyPatch, kind: type[TracedFences] = OnDevice) -> None:
    gpu = FakeGpu(seed)
    gpu.installed(monkeypatch)
    monkeypatch.setattr(
        replica_module, "create_fences", lambda device, averages_on_host: kind(device)
    )
    with gpu:
        one = (
            WaitingRun(gpu)
            if gpu.random.random() < 0.3
            else Run(gpu, keeps_mean=gpu.random.random() < 0.5)
        )
        for _ in range(gpu.random.choice((1, 2, 5))):
            one.round()
        one.end()


@pytest.mark.slow
def test_no_order_that_the_events_allow_changes_what_is_learnt(monkeypatch):
    monkeypatch.setattr(TracedFences, "places", set())
    for seed in range(SCHEDULES):
        run(seed, monkeypatch)
    assert TracedFences.places == NEEDED | REDUNDANT, "test each fence below"


def test_nor_does_any_if_the_averages_lie_in_the_hosts_memory(monkeypatch):
    for seed in range(SCHEDULES):
        run(seed, monkeypatch, OnHost)


class LoopbackGroup:
    """A group of one rank, whose pieces of a mean come back to it."""

    rank, members, world_size, bytes_sent = 0, (0,), 1, 0
    links = dict

    policy = MembershipPolicy.ABORT

    def wait_scatter_gather(self, header, segments, timeout_s):
        for outgoing, incoming, reduce, gathered in segments:
            incoming[0].copy_(outgoing[0])
            gathered[0].copy_(reduce())
        return 0.0

    wait_all_reduce = wait_broadcast = wait_exchange = leave = lambda self, *arguments: (0.0, 0.0)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [OnDevice, OnHost], ids=lambda kind: kind.__name__)
def test_averages_in_a_wire_format_lose_no_step_wherever_they_are_quantized(kind, monkeypatch):
    for seed in range(SCHEDULES // 2):
        gpu = FakeGpu(seed)
        gpu.installed(monkeypatch)
        monkeypatch.setattr(
            replica_module, "create_fences", lambda device, averages_on_host: kind(device)
        )
        header = gpu.host_zeros(HEADER_COLUMNS).view(1, -1)
        header[0, RankStatusField.WEIGHT] = 1.0
        run_state = SharedRunState(1, 100, wire=gpu.random.choice(("int8", "bf16", "sparse")))
        with gpu:
            one = Run(gpu, keeps_mean=True, compresses=True)
            averager = CompressingAverager(LoopbackGroup(), one.replica, run_state)
            for _ in range(6):
                fragment = one.replica.next_fragment(2)
                sent = one.replica.snapshot_of_copy(fragment)
                if gpu.random.random() < 0.2:
                    run_state.round_format.controller.wire = "fp32"
                with one.replica.fences.side_stream():
                    mean, _ = averager.wait_mean(AllReduceMean(sent), header, 1.0)
                one.replica.correct(fragment, sent, mean, momentum=0.0)
                one.step()
            gpu.meanwhile = lambda: None
            gpu.settle()
            values = torch.cat([p.detach().flatten() for p in one.model.parameters()])
            torch.testing.assert_close(
                values, torch.full((SIZE,), float(one.counters.local_steps)).to(values)
            )


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind, place",
    [
        *((OnDevice, place) for place in sorted(NEEDED)),
        *((OnHost, place) for place in sorted(NEEDED_ON_HOST)),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else value.__name__,
)
def test_without_any_one_of_the_fences_something_is_learnt_wrongly(kind, place, monkeypatch):
    monkeypatch.setattr(TracedFences, "left_out", place)
    with pytest.raises(AssertionError):
        for seed in range(MAX_SCHEDULES):
            run(seed, monkeypatch, kind)


def test_the_hooks_mark_each_local_step(monkeypatch):
    marks = []
    monkeypatch.setattr(StreamFences, "after_training", lambda self: marks.append(1))
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    averaging = lasgd.attach(
        model,
        optimizer,
        samples=100,
        batch_size=1,
        group=ScriptedNetwork(1, deliver_at_once=True).group(0),
    )
    before = len(marks)
    for _ in range(3):
        optimizer.step()
    assert len(marks) >= before + 3
    averaging.close()
