"""Simulated ranks that are killed, hang, are partitioned and join."""

from __future__ import annotations

import math
from itertools import repeat

import pytest
import torch

from lasgd.emulation.cluster.compute_models import ConstantStepTime
from lasgd.emulation.cluster.faults import draw_fault_plan, parse_faults
from lasgd.emulation.cluster.network_model import NetworkModel
from lasgd.lab.simulator.cluster import CommunicationModel
from lasgd.lab.simulator.elastic import ElasticCluster
from lasgd.lab.simulator.rank_state import SimulatedRank
from lasgd.lab.simulator.simulation import SimulationConfig, simulate
from lasgd.lab.simulator.size_only_replica import ModelSize
from lasgd.library.algorithms import registry
from lasgd.library.common.errors import LasgdError
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.replica import Replica
from lasgd.library.core.run_state import EndReason, SharedRunState
from scripted_driver import Point

pytestmark = pytest.mark.slow


class Pull:
    """Plain descent on 0.5 |x - target|^2, without an optimizer's overhead.

    The `Work` of a virtual rank.
    """

    def __init__(self, model, target, lr):
        self.model, self.target, self.lr = model, target, lr
        self.updates = 0
        self.first_point = None

    def begin(self):
        pass

    def gradient(self):
        if self.first_point is None:
            self.first_point = self.model.x[0].item()

    def update(self, progress):
        self.updates += 1
        self.model.x.data.lerp_(self.target, self.lr)


class Run:
    """Initial and joining ranks, each with its own target, that have trained for `seconds` in steps
    of 0.1 s.
    """

    def __init__(
        self, faults, initial_ranks=4, seconds=30.0, fragments=1, momentum=0.0, lr=0.05, step_s=0.1
    ):
        self.faults = parse_faults(faults) if isinstance(faults, str) else faults
        n = initial_ranks + sum(fault.kind == "join" for fault in self.faults.planned)
        text = registry.find("lasgd", {"outer_momentum": momentum})
        models = [Point([0.0] * 4) for _ in range(n)]
        self.replicas = [
            Replica(model, RankCounters(1, rank), fragments, keeps_mean=True)
            for rank, model in enumerate(models)
        ]
        self.works = [
            Pull(model, torch.full((4,), float(rank % 4), dtype=model.x.dtype), lr)
            for rank, model in enumerate(models)
        ]
        self.run_state = SharedRunState(initial_ranks, None, seconds=seconds, fragments=fragments)
        self.cluster = ElasticCluster(
            text,
            [
                SimulatedRank(replica, repeat(step_s), work)
                for replica, work in zip(self.replicas, self.works, strict=True)
            ],
            [self.run_state],
            CommunicationModel(
                lambda n_bytes, fraction: 0.05 * fraction,
                models[0].x.nbytes,
                NetworkModel(n, math.inf),
            ),
            faults=self.faults,
        )
        self.cluster.run()

    @property
    def steps(self):
        return [work.updates for work in self.works]

    @property
    def missed_faults(self):
        return [record for record in self.cluster.fault_records if record.happened_s is None]

    def check(self):
        """What must hold whatever has happened."""
        assert self.run_state.end is EndReason.SAMPLES
        assert len(self.cluster.fault_records) == len(self.faults.planned)
        assert self.missed_faults == []
        present = [rank.counters.rank for rank in self.cluster.present]
        assert len({tuple(self.works[rank].model.x.tolist()) for rank in present}) == 1
        counted = self.run_state.membership.samples_by_rank
        assert sum(counted.values()) == self.run_state.samples
        for rank, samples in counted.items():
            assert samples <= self.steps[rank]
        return self


def test_without_faults_nothing_changes():
    run = Run("none").check()
    assert run.steps == [300 + 1] * 4 or len(set(run.steps)) == 1
    assert len(run.cluster.present) == 4


def test_a_dead_rank_costs_its_steps_since_the_last_round_and_nothing_else():
    run = Run("kill=2@10s").check()
    assert [rank.counters.rank for rank in run.cluster.present] == [0, 1, 3]
    assert 0 <= run.steps[2] - run.run_state.membership.samples_by_rank[2] <= 2
    assert run.steps[2] in (99, 100)
    assert min(run.steps[rank] for rank in (0, 1, 3)) >= 300  # no rank has waited


def test_rounds_continue_after_the_time_in_which_a_dead_rank_is_noticed():
    alone, run = Run("none"), Run("kill=2@10s")
    lost = alone.run_state.round - run.run_state.round
    assert 8 <= lost <= 16  # 1.2 s of rounds that follow each other every 0.1 s


def test_a_rank_that_hangs_loses_its_time_and_is_in_again():
    run = Run("hang=1@10s:5s").check()
    assert len(run.cluster.present) == 4
    assert run.steps[1] == pytest.approx(250, abs=2)
    assert run.steps[0] == run.steps[2] >= 300
    assert run.run_state.membership.samples_by_rank[1] == pytest.approx(250, abs=3)


def test_a_short_hang_only_makes_a_round_late():
    run = Run("hang=1@10s:500ms").check()
    assert run.steps[1] == pytest.approx(295, abs=2)
    assert run.steps[0] >= 300
    assert run.run_state.membership.health_incidents == []


@pytest.mark.timeout(30)  # where it fails, the run never ends
@pytest.mark.parametrize("faults", ["hang=0@10s:4s+hang=1@10s:4s", "kill=0@5s+hang=1@10s:4s"])
def test_ranks_that_were_all_away_at_once_continue_together(faults):
    run = Run(faults, initial_ranks=2).check()
    assert run.steps[1] == pytest.approx(260, abs=3)
    assert run.run_state.membership.samples_by_rank[1] == pytest.approx(260, abs=3)


@pytest.mark.parametrize(
    "faults",
    ["kill=0@5s+kill=1@6s", "kill=0@10ms+kill=1@20ms", "hang=0@5s:4s+kill=1@6s+kill=0@10s"],
)
def test_a_run_that_loses_every_rank_is_an_error_that_says_so(faults):
    with pytest.raises(LasgdError, match="no rank is left"):
        Run(faults, initial_ranks=2)


def test_a_joining_rank_cannot_continue_a_run_whose_model_was_lost():
    with pytest.raises(LasgdError, match="no rank is left that has the model"):
        Run("kill=0@5s+kill=1@6s+join=@10s", initial_ranks=2)


def test_a_joining_rank_waits_for_a_disconnected_rank_that_has_the_model():
    run = Run("kill=0@5s+hang=1@8s:6s+join=@10s", initial_ranks=2).check()
    assert run.works[2].first_point > 0.5  # the untrained model is at 0


def test_a_rank_that_dies_in_its_first_step_is_not_waited_for():
    assert Run("kill=0@10ms", initial_ranks=2).check().steps[0] == 0


def test_ranks_that_are_cut_off_train_on_alone_and_all_of_it_counts():
    run = Run("cut=0,1|2,3@10s:5s").check()
    assert min(run.steps) >= 300
    assert sum(run.run_state.membership.samples_by_rank.values()) >= 4 * 299


def test_what_a_rank_has_learned_alone_is_merged():
    # Rank 3 has gone towards its own target while it was away: 3; the others' mean has not heard of
    # it meanwhile.
    run = Run("cut=0,1,2|3@10s:5s", seconds=17.0, lr=0.01).check()
    without = Run("kill=3@10s", seconds=17.0, lr=0.01).check()
    assert run.works[0].model.x[0].item() > without.works[0].model.x[0].item() + 0.05


def test_a_joining_rank_takes_the_mean_recovers_for_a_cycle_and_counts():
    run = Run("join=@10s", fragments=2).check()
    assert [rank.counters.rank for rank in run.cluster.present] == [0, 1, 2, 3, 4]
    assert 190 <= run.steps[4] <= 200
    assert run.run_state.membership.samples_by_rank[4] >= run.steps[4] - 2
    assert run.works[4].first_point > 1.0  # it begins where the others are, not at 0
    assert min(run.steps[:4]) >= 300


def test_a_rank_that_becomes_nan_takes_the_others_mean():
    run = Run("nan=3@round50").check()
    assert [
        (event.rank, event.health.name) for event in run.run_state.membership.health_incidents
    ] == [(3, "NOT_FINITE")]
    assert torch.isfinite(run.works[3].model.x).all()


def test_a_returning_rank_restores_the_model_if_the_only_other_rank_becomes_nan():
    run = Run("cut=0|1@10s:5s+nan=0@15.3s", initial_ranks=2, fragments=4).check()
    assert torch.isfinite(run.works[0].model.x).all()


def test_without_values_ranks_come_and_go_in_the_same_way():
    faults = parse_faults("kill=1@10s+join=@15s+hang=2@20s:5s")
    run = simulate(
        SimulationConfig(
            registry.find("lasgd"),
            ranks=4,
            compute=ConstantStepTime(0.1),
            network=NetworkModel(4, 2.5e6),
            vector=ModelSize(10_000),
            samples=None,
            seconds=30.0,
            faults=faults,
        )
    )
    steps = [rank.counters.local_steps for rank in run.ranks]
    assert steps[1] in (99, 100)
    assert steps[0] == steps[3] >= 300
    assert steps[2] == pytest.approx(250, abs=2)
    assert 130 <= steps[4] <= 150


def test_faults_by_round_happen_after_that_round():
    run = Run("kill=2@round50+join=@round60").check()
    assert [record.round for record in run.cluster.fault_records] == [50, 60]


def test_a_fault_on_a_dead_rank_is_not_injected():
    run = Run("kill=2@5s+hang=2@10s:3s")
    assert [record.why_not for record in run.cluster.fault_records] == [
        None,
        "rank 2 was not a member",
    ]


def test_all_faults_at_once_leave_equal_replicas():
    run = Run(
        "kill=0@10s+hang=1@10s:3s+cut=2|3@10s:4s+join=@10s+join=@12s+nan=2@13s", fragments=3
    ).check()
    assert len(run.cluster.present) == 5


def test_a_thousand_faults_lose_no_sample_and_leave_equal_replicas():
    kinds = ("kill", "hang", "cut", "join", "nan")
    faults = draw_fault_plan(1, 10, 1000, 3600.0, kinds=kinds, duration_s=(0.5, 8.0), settle_s=4.0)
    run = Run(
        faults, initial_ranks=10, seconds=3600.0, fragments=2, momentum=0.5, step_s=2.0
    ).check()
    assert len(run.cluster.present) > 5
    assert {fault.kind for fault in faults.planned} == set(kinds)


def test_a_plan_that_keeps_ranks_puts_a_death_off_until_another_rank_has_joined():
    run = Run("kill=0@5s+join=@6s+kill=1@6s+keep=3").check()
    first, join, second = (record.happened_s for record in run.cluster.fault_records)
    assert (first, join) == (5.0, 6.0) and 6.0 < second < 8.0
    assert [
        record.fault for record in Run("kill=0@5s+kill=1@6s+join=@7s+keep=3").cluster.fault_records
    ] == ["kill=0@5s"]
