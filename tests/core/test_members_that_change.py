"""What the agreement and the replica do where ranks come and go."""

from __future__ import annotations

import json

import pytest
import torch
from test_pace import agree, tally
from torch import nn

from lasgd.core.counters import Tally
from lasgd.core.health import Health
from lasgd.core.replica import Replica
from lasgd.core.requests import Mean
from lasgd.core.run_state import Change, End, Pace, Sickness

# The agreement


def enter(paces: list[Pace], members: tuple[int, ...], has_newcomers: bool = False) -> None:
    for pace in paces:
        pace.enter(members, has_newcomers)


def round_of(paces: list[Pace], members: tuple[int, ...], samples: tuple[int, ...], sick=()) -> None:
    headers = [
        pace.header(rank, tally(done, step_s=0.1), 1.0, sick.get(rank, 0) if sick else 0, 0.05, 4).clone()
        for pace, rank, done in zip(paces, members, samples, strict=True)
    ]
    total = torch.stack(headers).sum(0)
    for pace in paces:
        pace.agree(Mean(None, total.clone()))


def test_what_the_dead_had_counted_stays_counted():
    paces = [Pace(3, samples=100) for _ in range(3)]
    agree(paces, [tally(10), tally(20), tally(30)])
    enter(paces[:2], (0, 1))
    assert paces[0].samples == 60
    round_of(paces[:2], (0, 1), (15, 25))
    assert paces[0].samples == 15 + 25 + 30


def test_one_that_comes_back_is_counted_once():
    paces = [Pace(2, samples=100) for _ in range(2)]
    agree(paces, [tally(10), tally(20)])
    enter(paces[:1], (0,))
    round_of(paces[:1], (0,), (15,))
    paces[1].set_clock(paces[0].clock())
    enter(paces, (0, 1), has_newcomers=True)
    round_of(paces, (0, 1), (16, 29))
    assert [pace.samples for pace in paces] == [45, 45]


def test_a_newcomer_draws_the_same_conclusions_as_the_others():
    def new() -> Pace:
        return Pace(2, samples=1000, fragments="auto", least_fragments=4, wire="auto", checkpoints=10, evaluations=5)

    members, newcomer = [new(), new()], new()
    for done in range(10, 200, 10):
        round_of(members, (0, 1), (done, done))
    newcomer.set_clock(json.loads(json.dumps(members[0].clock())))
    everybody = [*members, newcomer]
    enter(everybody, (0, 1, 7), has_newcomers=True)
    assert newcomer.changes == [Change(19, joined=(7,), lost=())]
    for done in range(200, 400, 10):
        round_of(everybody, (0, 1, 7), (done, done, done - 200))
        clocks = [pace.clock() for pace in everybody]
        assert clocks[0] == clocks[1] == clocks[2]
    round_of(everybody, (0, 1, 7), (500, 500, 300))
    assert {pace.end for pace in everybody} == {End.SAMPLES}


def test_averages_travel_in_fp32_while_a_newcomer_sits_out():
    paces = [Pace(2, samples=1000, wire="int8") for _ in range(2)]
    enter(paces, (0, 1), has_newcomers=True)
    assert paces[0].wire == "fp32"
    round_of(paces, (0, 1), (1, 1), sick={1: Health.JOINING})
    assert paces[0].wire == "fp32"
    round_of(paces, (0, 1), (2, 2))
    assert paces[0].wire == "int8"


def test_ranks_keep_their_numbers_in_what_is_told_of_them():
    paces = [Pace(2, samples=1000) for _ in range(2)]
    enter(paces, (3, 8))
    round_of(paces, (3, 8), (1, 1), sick={8: Health.JOINING})
    assert paces[0].sicknesses == [Sickness(8, 1, Health.JOINING)]


# The replica


@pytest.fixture
def replica() -> Replica:
    model = nn.Linear(3, 1, bias=False)
    with torch.no_grad():
        model.weight.zero_()
    return Replica(model, Tally(1), keeps_mean=True)


def average(replica: Replica, mean: float) -> torch.Tensor:
    """One round whose mean is `mean` everywhere; returns what the rank has sent."""
    fragment = replica.next_fragment(1)
    sent = replica.snapshot(fragment)
    was = sent.values.clone() * sent.weight
    replica.correct(fragment, sent, Mean(torch.full((3,), mean)))
    replica.merge()
    return was


def learn(replica: Replica, by: float) -> None:
    with torch.no_grad():
        replica.layout.places[0].tensor().add_(by)


def values(replica: Replica) -> list[float]:
    return replica.parameters().tolist()


def test_a_returning_rank_has_the_others_mean_and_what_it_has_learnt_alone(replica):
    average(replica, 1.0)
    learn(replica, 0.5)
    replica.take_part_anew(replica.turn, Health.RETURNING)
    assert average(replica, 10.0).tolist() == [0.0] * 3, "it contributes nothing to the first mean"
    assert values(replica) == [10.5] * 3
    assert average(replica, 10.1).tolist() == [10.5] * 3, "and then what it has learnt"


def test_what_it_learns_while_it_comes_back_is_kept_too(replica):
    average(replica, 1.0)
    replica.take_part_anew(replica.turn, Health.RETURNING)
    fragment = replica.next_fragment(1)
    sent = replica.snapshot(fragment)
    learn(replica, 0.25)
    replica.correct(fragment, sent, Mean(torch.full((3,), 2.0)))
    learn(replica, 0.25)
    replica.merge()
    assert values(replica) == [2.5] * 3


def test_a_joining_rank_has_the_mean_and_a_clean_optimizer(replica):
    recovered = []
    replica.on_recovery = lambda: recovered.append(True)
    learn(replica, 7.0)
    replica.take_part_anew(replica.turn, Health.JOINING)
    assert replica.health is Health.JOINING
    average(replica, 3.0)
    assert values(replica) == [3.0] * 3
    assert recovered
    assert replica.health is Health.WELL


@pytest.mark.parametrize("health", [Health.RETURNING, Health.JOINING])
def test_the_jump_of_the_mean_is_no_momentum(health, replica):
    average(replica, 0.0)
    replica.take_part_anew(replica.turn, health)
    fragment = replica.next_fragment(1)
    sent = replica.snapshot(fragment)
    replica.correct(fragment, sent, Mean(torch.full((3,), 100.0)), momentum=0.9)
    replica.merge()
    assert values(replica) == [100.0] * 3


def test_what_a_rank_has_learnt_alone_counts_once_although_the_mean_has_momentum(replica):
    average(replica, 1.0)
    learn(replica, 8.0)
    replica.take_part_anew(replica.turn, Health.RETURNING)
    fragment = replica.next_fragment(1)
    sent = replica.snapshot(fragment)
    learn(replica, 8.0)
    replica.correct(fragment, sent, Mean(torch.full((3,), 10.0)), momentum=0.75)
    replica.merge()
    assert values(replica) == [10.0 + 0.25 * 16.0] * 3


def test_members_that_missed_the_end_get_the_mean_that_others_have_adopted(replica):
    [fragment] = replica.fragments
    replica.freeze()
    replica.snapshot(fragment)
    replica.adopt(fragment, Mean(torch.tensor([1.0, 2.0, 3.0])))
    learn(replica, 5.0)
    assert replica.adopted(fragment).values.tolist() == [1.0, 2.0, 3.0]
