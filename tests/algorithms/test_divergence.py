"""A rank whose local steps diverge, finite as yet, recovers before it takes the others along."""

import pytest
import torch

from lasgd.averaging.interface.status import Health
from lasgd.averaging.model.recovery import MAX_DRIFT_GROWTH
from lasgd.elastic.progress.members import HealthIncident
from scripted_driver import Point, Ranks, vector

BETA = 0.5


def ranks_of(n: int = 4, fragments: int = 4, **options) -> Ranks:
    """All at 0, with outer momentum."""
    return Ranks(
        [Point(torch.zeros(8)) for _ in range(n)],
        fragments=fragments,
        settings={"outer_momentum": BETA},
        **options,
    )


def move(ranks: Ranks, rank: int, by: float) -> None:
    """One local step that adds `by` to every element."""
    ranks.step(rank, lambda parameters: [torch.full_like(p, -by / ranks.lr) for p in parameters])


def cycle(ranks: Ranks, steps: list[float]) -> None:
    """One round of every fragment, and before each a local step of every rank, of this size."""
    for _ in range(len(ranks.replicas[0].fragments)):
        for rank, by in enumerate(steps):
            move(ranks, rank, by)
        ranks.round()


def started(**options) -> Ranks:
    """After some cycles in which all ranks have taken steps of about 1."""
    ranks = ranks_of(**options)
    for _ in range(6):
        cycle(ranks, [1 + 0.1 * rank for rank in range(ranks.n)])
    assert ranks.run_states[0].membership.health_incidents == []
    return ranks


def test_a_rank_that_diverges_contributes_nothing_from_the_round_on_in_which_it_is_found():
    ranks = started()
    before = [ranks.z(rank) for rank in (0, 2, 3)]
    recovered = []
    ranks.replicas[1].recovery.on_reset = lambda: recovered.append(True)
    move(ranks, 1, 1000 * MAX_DRIFT_GROWTH)
    ranks.cycle()
    assert ranks.run_states[0].membership.health_incidents == [
        HealthIncident(1, ranks.run_states[0].round - 3, Health.DIVERGED)
    ]
    assert all(ranks.replicas[rank].health is Health.HEALTHY for rank in (0, 2, 3))
    after = [ranks.z(rank) for rank in (0, 2, 3)]
    assert max((a - b).abs().max() for a, b in zip(after, before, strict=True)) < 100
    ranks.boundary()
    assert recovered == [True]
    assert vector(ranks.models[1]).abs().max() < 100
    assert not ranks.replicas[1].is_recovering


def test_it_is_judged_again_after_that_and_the_others_continue_together():
    ranks = started()
    for _ in range(2):
        move(ranks, 1, 1000 * MAX_DRIFT_GROWTH)
        for _ in range(6):
            cycle(ranks, [1.0] * 4)
    assert [incident.rank for incident in ranks.run_states[2].membership.health_incidents] == [1, 1]
    ranks.cycle()
    ranks.boundary()
    assert max((vector(a) - vector(b)).abs().max() for a in ranks.models for b in ranks.models) < 20


def test_a_jump_of_weights_that_the_script_keeps_writing_to_is_no_divergence():
    ranks = started()
    for name in ranks.replicas[1].layout.slot_names:
        ranks.replicas[1].counters.record_written(name)
    move(ranks, 1, 1000 * MAX_DRIFT_GROWTH)
    ranks.cycle()
    assert ranks.run_states[0].membership.health_incidents == []


def test_a_step_that_is_merely_large_takes_part():
    ranks = started()
    move(ranks, 1, 0.5 * MAX_DRIFT_GROWTH)
    sum_before = ranks.sum_of_z()
    ranks.round()
    assert ranks.run_states[0].membership.health_incidents == []
    fragment = ranks.replicas[0].fragments[0]
    others = [element for element in range(8) if not fragment.begin <= element < fragment.end]
    assert torch.allclose(ranks.sum_of_z()[others], sum_before[others])


def test_where_all_ranks_steps_grow_at_once_nobody_ends_and_nobody_loses_a_step():
    """As when the learning rate is raised.

    Not one has a weight, so there is no mean in that round, and that is all.
    """
    ranks = started()
    for rank in range(4):
        move(ranks, rank, 1000 * MAX_DRIFT_GROWTH + rank)
    before = [ranks.z(rank) for rank in range(4)]
    ranks.round()
    assert ranks.run_states[0].end is None
    assert [incident.rank for incident in ranks.run_states[0].membership.health_incidents] == [
        0,
        1,
        2,
        3,
    ]
    assert all(replica.health is Health.HEALTHY for replica in ranks.replicas)
    assert all(torch.equal(ranks.z(rank), before[rank]) for rank in range(4))
    ranks.boundary()
    ranks.cycle()
    ranks.boundary()
    assert min(vector(model).min() for model in ranks.models) > 900 * MAX_DRIFT_GROWTH


def test_a_rank_in_the_middle_of_its_cycle_continues_too_where_the_others_then_diverge():
    ranks = started()
    move(ranks, 1, 1000 * MAX_DRIFT_GROWTH)
    ranks.round()
    ranks.round()
    for rank in (0, 2, 3):
        move(ranks, rank, 1000 * MAX_DRIFT_GROWTH)
    ranks.round()
    assert ranks.run_states[0].end is None
    assert not any(replica.is_recovering for replica in ranks.replicas)
    ranks.boundary()
    assert vector(ranks.models[1])[:2].abs().max() < 100, "what it had adopted is shown"
    for _ in range(6):
        cycle(ranks, [1.0] * 4)
    ranks.boundary()
    assert (
        max((vector(a) - vector(b)).abs().max() for a in ranks.models for b in ranks.models)
        < 20 * MAX_DRIFT_GROWTH
    )


def test_nan_on_all_ranks_after_that_is_still_the_end():
    ranks = started()
    with torch.no_grad():
        for model in ranks.models:
            model.x.fill_(float("nan"))
    ranks.boundary()
    ranks.round()
    assert ranks.run_states[0].end is not None
    assert {incident.health for incident in ranks.run_states[0].membership.health_incidents} == {
        Health.NOT_FINITE
    }


def test_what_overflows_when_squared_is_found_at_once():
    ranks = started()
    move(ranks, 2, 1e30)
    ranks.round()
    assert ranks.replicas[2].health is Health.DIVERGED


def test_the_final_average_takes_all_ranks_that_are_finite():
    """Of the end of the run there is no way back: had all ranks diverged alike, no average would be
    left.
    """
    ranks = started(samples=100)
    while ranks.run_states[0].end is None:
        ranks.boundary()
        ranks.begin_round()
        for rank in range(4):
            move(ranks, rank, 1000 * MAX_DRIFT_GROWTH + rank)
        ranks.deliver()
    ranks.end()
    assert all(torch.equal(vector(model), vector(ranks.models[0])) for model in ranks.models)


@pytest.mark.parametrize("n", [1, 2])
def test_one_rank_alone_never_stops_and_one_of_two_takes_the_other_s(n):
    ranks = started(n=n)
    move(ranks, 0, 1000 * MAX_DRIFT_GROWTH)
    ranks.cycle()
    ranks.boundary()
    assert (vector(ranks.models[0]).max() > 900 * MAX_DRIFT_GROWTH) == (n == 1)
    assert ranks.run_states[0].end is None


def test_without_outer_momentum_there_is_no_mean_to_measure_by():
    ranks = Ranks([Point(torch.zeros(8)) for _ in range(4)], fragments=4)
    for _ in range(6):
        cycle(ranks, [1.0] * 4)
    move(ranks, 1, 1000 * MAX_DRIFT_GROWTH)
    ranks.cycle()
    assert ranks.run_states[0].membership.health_incidents == []


def test_a_large_fragment_is_measured_chunk_by_chunk(monkeypatch):
    monkeypatch.setattr("lasgd.averaging.update_rule.latest_mean.tile_size", lambda _: 3)
    ranks = started(fragments=2)
    move(ranks, 1, 1000 * MAX_DRIFT_GROWTH)
    ranks.round()
    assert ranks.replicas[1].health is Health.DIVERGED


def test_a_rank_whose_steps_are_larger_from_now_on_recovers_once():
    ranks = started()
    for _ in range(8):
        cycle(ranks, [1.0, 30 * MAX_DRIFT_GROWTH, 1.0, 1.0])
    assert [
        incident.rank
        for incident in ranks.run_states[0].membership.health_incidents
        if incident.rank == 1
    ] == [1]
