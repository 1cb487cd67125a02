"""The algorithms' coroutines in virtual time: the timing of events and the computed values."""

import gc
import weakref
from itertools import pairwise, repeat

import pytest
import torch

from idle_ranks import Idle, idle_replica
from lasgd.algorithms import registry
from lasgd.algorithms.registry import Algorithm
from lasgd.averaging.agreement.run_state import EndReason
from lasgd.averaging.interface.requests import AllReduceMean
from lasgd.averaging.interface.status import RankCounters
from lasgd.averaging.model.replica import Replica
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.errors import InternalError
from lasgd.lab.emulation.cluster.network_model import NetworkModel
from lasgd.lab.simulator.driver import CommunicationModel, SimulatedCluster
from lasgd.lab.simulator.rank_state import SimulatedRank
from scripted_driver import Point


class Descent:
    """Plain SGD on 0.5 |x - target|^2."""

    def __init__(self, model: Point, target, lr: float):
        self.model, self.target = model, torch.as_tensor(target, dtype=model.x.dtype)
        self.optimizer = torch.optim.SGD(model.parameters(), lr=lr)

    def begin(self) -> None:
        pass

    def gradient(self) -> None:
        self.optimizer.zero_grad()
        self.model(self.target).backward()

    def update(self, progress: float) -> None:
        self.optimizer.step()


class Run:
    """A cluster, its agreement and its trace, in the order in which things happened."""

    def __init__(
        self,
        algorithm,
        replicas,
        step_s,
        round_s,
        works=None,
        samples=100,
        vector_bytes=40,
        settings=None,
        **pace_options,
    ):
        text = registry.find(algorithm, settings)
        n = len(replicas)
        self.run_state = SharedRunState(n, samples, **pace_options)
        self.trace: list[tuple] = []
        self.ranks = [
            SimulatedRank(
                replica,
                repeat(step_s[i] if isinstance(step_s, list) else step_s),
                works[i] if works else Idle(),
            )
            for i, replica in enumerate(replicas)
        ]
        seconds = (
            round_s if callable(round_s) else lambda n_bytes, _: round_s * (n_bytes / vector_bytes)
        )
        self.cluster = SimulatedCluster(
            text,
            self.ranks,
            self.run_state,
            CommunicationModel(
                seconds,
                NetworkModel(n, 4 / 3 * vector_bytes / round_s) if text.uses_p2p else None,
            ),
            lambda *e: self.trace.append(e),
        )
        self.cluster.run()

    def of(self, rank: int, kind: str) -> list[tuple[float, float]]:
        return [(round(b, 9), round(e, 9)) for r, k, b, e in self.trace if (r, k) == (rank, kind)]


def timed(n: int, elements: int = 10, fragments: int = 1) -> list[Replica]:
    return [idle_replica(rank, elements, fragments) for rank in range(n)]


def points(values, fragments: int = 1, dtype=torch.float64, **options) -> list[Replica]:
    return [
        Replica(Point(value, dtype), RankCounters(1, rank), fragments, **options)
        for rank, value in enumerate(values)
    ]


# Time


def test_local_steps_follow_each_other_without_a_gap_however_slow_the_network():
    run = Run("lasgd", timed(3), 1.0, 7.0, samples=30)
    for rank in range(3):
        steps = run.of(rank, "compute")
        assert steps[:10] == [(float(k), float(k + 1)) for k in range(10)]
    assert all(rank.counters.waited_s == 0 for rank in run.ranks)


def test_rounds_are_back_to_back_on_a_slow_network_and_once_a_step_on_a_fast_one():
    slow = Run("lasgd", timed(2), 1.0, 2.5, samples=40)
    assert slow.of(0, "round")[:4] == [(1.0, 3.5), (4.5, 7.0), (7.0, 9.5), (9.5, 12.0)], (
        "how long a round takes is known to all only after the second"
    )
    fast = Run("lasgd", timed(2), 1.0, 0.25, samples=40)
    begins = [begin for begin, _ in fast.of(0, "round")]
    assert [b - a for a, b in pairwise(begins[2:10])] == pytest.approx([1.0] * 7)


def test_a_straggler_changes_neither_the_others_steps_nor_the_rounds():
    alone = Run("lasgd", timed(4), 1.0, 0.5, samples=200)
    held = Run("lasgd", timed(4), [1.0, 1.0, 1.0, 4.0], 0.5, samples=163)
    assert held.of(0, "compute")[:40] == alone.of(0, "compute")[:40]
    assert held.of(0, "round")[3:40] == [
        (b + 3.0, e + 3.0) for b, e in alone.of(0, "round")[3:40]
    ], "the first round waits for the straggler's first gradient, three seconds later"


def test_synchronous_sgd_waits_for_the_slowest_rank_and_the_network_in_every_step():
    run = Run("sync_sgd", timed(3), [1.0, 1.0, 2.0], 0.5, samples=15)
    assert run.of(0, "round")[:3] == [(1.0, 2.5), (3.5, 5.0), (6.0, 7.5)]
    assert run.ranks[0].counters.waited_s == pytest.approx(1.5 * run.cluster.rounds)
    assert run.ranks[2].counters.waited_s == pytest.approx(0.5 * run.cluster.rounds)


@pytest.mark.usefixtures("with_local_sgd")
def test_local_sgd_waits_once_in_h_steps():
    run = Run("local_sgd", timed(2), 1.0, 2.0, samples=24, steps_per_round=3)
    assert run.of(0, "round") == [(3.0, 5.0), (8.0, 10.0), (13.0, 15.0), (18.0, 20.0)]
    assert [rank.counters.local_steps for rank in run.ranks] == [12, 12]
    assert run.run_state.end is EndReason.SAMPLES


def test_fragments_shorten_a_round_by_their_share():
    run = Run("lasgd", timed(2, fragments=5), 1.0, 5.0, samples=60, fragments=5)
    assert {round(end - begin, 9) for begin, end in run.of(0, "round")} == {1.0}


def test_ranks_that_wait_for_each_other_for_ever_are_reported_not_waited_for():
    def quits(replica, run_state):
        if replica is replicas[1]:
            return
        yield from registry.find("lasgd").communicate(replica, run_state)

    replicas = [idle_replica(rank, keeps_mean=True) for rank in range(3)]
    run_state = SharedRunState(3, 10**9)
    ranks = [SimulatedRank(r, iter([1.0] * 5), Idle()) for r in replicas]
    cluster = SimulatedCluster(
        Algorithm("quits", _five_steps, quits),
        ranks,
        run_state,
        CommunicationModel(lambda *_: 1.0),
    )
    with pytest.raises(InternalError, match=r"ranks 0, 2 in round 1 wait for rank 1\."):
        cluster.run()


@pytest.mark.parametrize("algorithm", registry.names())
def test_a_cluster_that_has_run_is_gone_when_it_is_unreferenced(algorithm):
    text = registry.find(algorithm)
    ranks = [SimulatedRank(replica, repeat(1.0), Idle()) for replica in timed(3)]
    run_state = SharedRunState(3, 30)
    cluster = SimulatedCluster(
        text,
        ranks,
        run_state,
        CommunicationModel(lambda *_: 0.5, NetworkModel(3, 100.0)),
    )
    cluster.run()
    still_there = weakref.ref(cluster)
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        del cluster
        assert still_there() is None, "a sweep over many clusters would keep them all"
    finally:
        if was_enabled:
            gc.enable()


def _five_steps(replica, run_state):
    from lasgd.averaging.interface.requests import ComputeGradient, StepOptimizer

    for _ in range(5):
        yield ComputeGradient()
        yield StepOptimizer()
        replica.merge()


@pytest.mark.parametrize("name", registry.names())
def test_what_the_registry_says_of_gradients_is_what_the_coroutine_requests(name, monkeypatch):
    asked: list[AllReduceMean] = []
    join = SimulatedCluster._join
    monkeypatch.setattr(
        SimulatedCluster, "_join", lambda self, *given: asked.append(given[1]) or join(self, *given)
    )
    run = Run(name, timed(2), 1.0, 0.1, samples=20)
    rounds = [request.sent for request in asked if not request.exact]
    assert bool(rounds) == (run.run_state.round > 0)
    assert registry.find(name).averages_gradients == (
        bool(rounds) and all(sent.is_gradient for sent in rounds)
    )


# Values


@pytest.mark.parametrize("algorithm", ["lasgd", "local_sgd", "sync_sgd"])
@pytest.mark.usefixtures("with_local_sgd")
def test_one_rank_is_plain_sgd_bit_for_bit(algorithm):
    target = torch.tensor([3.0, -1.0, 0.5])
    model = Point(torch.tensor([0.1, 0.2, 0.3]), torch.float32)
    run = Run(
        algorithm,
        [Replica(model, RankCounters(1))],
        1.0,
        0.3,
        [Descent(model, target, 0.07)],
        samples=20,
    )
    reference = Point(torch.tensor([0.1, 0.2, 0.3]), torch.float32)
    plain = Descent(reference, target, 0.07)
    iterates = []
    for _ in range(run.ranks[0].counters.local_steps):
        plain.gradient()
        plain.update(0.0)
        iterates.append(reference.x.detach().clone())
    # steps that end after the end of the run are discarded: at 1 s a step and 0.3 s a round, two
    assert any(torch.equal(model.x, iterate) for iterate in iterates[-3:])


def test_synchronous_sgd_is_sgd_on_the_mean_gradient():
    targets, lr, steps = [-2.0, 0.5, 4.5], 0.05, 12
    replicas = points([[0.3]] * 3)
    models = [replica.layout.slots[0].owner for replica in replicas]
    works = [Descent(model, [target], lr) for model, target in zip(models, targets, strict=True)]
    run = Run("sync_sgd", replicas, 1.0, 0.4, works, samples=3 * (steps - 1))
    assert run.ranks[0].counters.local_steps == steps
    expected = 1.0 + (0.3 - 1.0) * (1 - lr) ** steps
    assert models[1].x.item() == pytest.approx(expected, abs=1e-12)


def test_the_same_input_gives_the_same_trace_and_bits():
    def once():
        replicas = points([[0.1, 0.2]] * 3, fragments=2)
        models = [replica.layout.slots[0].owner for replica in replicas]
        works = [Descent(model, [float(i), 2.0], 0.03) for i, model in enumerate(models)]
        run = Run("lasgd", replicas, [1.0, 1.1, 3.0], 0.7, works, samples=200, fragments=2)
        return run.trace, [model.x.detach().clone() for model in models]

    (first, xs), (second, ys) = once(), once()
    assert first == second
    assert all(torch.equal(x, y) for x, y in zip(xs, ys, strict=True))
