"""What the agreement and the replica do where ranks come and go."""

import json

import pytest
import torch
from test_run_state import agree, counters
from torch import nn

from lasgd.averaging.agreement.run_state import EndReason
from lasgd.averaging.interface.requests import AllReduceResult
from lasgd.averaging.interface.status import Health, RankCounters, full_row, own_header
from lasgd.averaging.model.replica import Replica
from lasgd.elastic.progress.members import HealthIncident, MembershipChange
from lasgd.elastic.progress.shared_state import SharedRunState

# The agreement


def set_members(
    run_states: list[SharedRunState], members: tuple[int, ...], some_lack_mean: bool = False
) -> None:
    for run_state in run_states:
        run_state.set_members(members, some_lack_mean)


def round_of(
    run_states: list[SharedRunState],
    members: tuple[int, ...],
    samples: tuple[int, ...],
    unhealthy=(),
) -> None:
    headers = [
        own_header(
            run_state.members,
            rank,
            full_row(
                counters(done, step_s=0.1), 1.0, unhealthy.get(rank, 0) if unhealthy else 0, 0.05, 4
            ),
        )
        for run_state, rank, done in zip(run_states, members, samples, strict=True)
    ]
    total = torch.stack(headers).sum(0)
    for run_state in run_states:
        run_state.agree(AllReduceResult(None, total.clone()))


def test_what_lost_ranks_had_counted_stays_counted():
    run_states = [SharedRunState(3, samples=100) for _ in range(3)]
    agree(run_states, [counters(10), counters(20), counters(30)])
    set_members(run_states[:2], (0, 1))
    assert run_states[0].samples == 60
    round_of(run_states[:2], (0, 1), (15, 25))
    assert run_states[0].samples == 15 + 25 + 30


def test_one_that_comes_back_is_counted_once():
    run_states = [SharedRunState(2, samples=100) for _ in range(2)]
    agree(run_states, [counters(10), counters(20)])
    set_members(run_states[:1], (0,))
    round_of(run_states[:1], (0,), (15,))
    run_states[1].load_state_dict(run_states[0].state_dict())
    set_members(run_states, (0, 1), some_lack_mean=True)
    round_of(run_states, (0, 1), (16, 29))
    assert [run_state.samples for run_state in run_states] == [45, 45]


def test_a_joining_rank_draws_the_same_conclusions_as_the_others():
    def new() -> SharedRunState:
        return SharedRunState(
            2,
            samples=1000,
            fragments=4,
            wire="auto",
        )

    members, newcomer = [new(), new()], new()
    for done in range(10, 200, 10):
        round_of(members, (0, 1), (done, done))
    newcomer.load_state_dict(json.loads(json.dumps(members[0].state_dict())))
    everybody = [*members, newcomer]
    set_members(everybody, (0, 1, 7), some_lack_mean=True)
    assert newcomer.membership.changes == [MembershipChange(19, joined=(7,), lost=())]
    for done in range(200, 400, 10):
        round_of(everybody, (0, 1, 7), (done, done, done - 200))
        clocks = [run_state.state_dict() for run_state in everybody]
        assert clocks[0] == clocks[1] == clocks[2]
    round_of(everybody, (0, 1, 7), (500, 500, 300))
    assert {run_state.end for run_state in everybody} == {EndReason.SAMPLES}


def test_averages_are_sent_in_fp32_while_a_joining_rank_recovers():
    run_states = [SharedRunState(2, samples=1000, wire="int8") for _ in range(2)]
    set_members(run_states, (0, 1), some_lack_mean=True)
    assert run_states[0].wire == "fp32"
    round_of(run_states, (0, 1), (1, 1), unhealthy={1: Health.JOINING})
    assert run_states[0].wire == "fp32"
    round_of(run_states, (0, 1), (2, 2))
    assert run_states[0].wire == "int8"


def test_ranks_keep_their_numbers_in_health_incidents():
    run_states = [SharedRunState(2, samples=1000) for _ in range(2)]
    set_members(run_states, (3, 8))
    round_of(run_states, (3, 8), (1, 1), unhealthy={8: Health.JOINING})
    assert run_states[0].membership.health_incidents == [HealthIncident(8, 1, Health.JOINING)]


# The replica


@pytest.fixture
def replica() -> Replica:
    model = nn.Linear(3, 1, bias=False)
    with torch.no_grad():
        model.weight.zero_()
    return Replica(model, RankCounters(1), keeps_mean=True)


def average(replica: Replica, mean: float) -> torch.Tensor:
    """One round whose mean is `mean` everywhere; returns what the rank has sent."""
    fragment = replica.next_fragment()
    sent = replica.snapshot(fragment)
    was = sent.values.clone() * sent.weight
    replica.correct(fragment, sent, AllReduceResult(torch.full((3,), mean)))
    replica.merge()
    return was


def learn(replica: Replica, by: float) -> None:
    with torch.no_grad():
        replica.layout.slots[0].tensor().add_(by)


def values(replica: Replica) -> list[float]:
    return replica.parameters().tolist()


def test_a_returning_rank_has_the_others_mean_and_what_it_has_learnt_alone(replica):
    average(replica, 1.0)
    learn(replica, 0.5)
    replica.cycle.rejoin(replica.cycle.position, Health.RETURNING)
    assert average(replica, 10.0).tolist() == [0.0] * 3, "it contributes nothing to the first mean"
    assert values(replica) == [10.5] * 3
    assert average(replica, 10.1).tolist() == [10.5] * 3, "and then what it has learnt"


def test_what_it_learns_while_it_comes_back_is_kept_too(replica):
    average(replica, 1.0)
    replica.cycle.rejoin(replica.cycle.position, Health.RETURNING)
    fragment = replica.next_fragment()
    sent = replica.snapshot(fragment)
    learn(replica, 0.25)
    replica.correct(fragment, sent, AllReduceResult(torch.full((3,), 2.0)))
    learn(replica, 0.25)
    replica.merge()
    assert values(replica) == [2.5] * 3


def test_a_joining_rank_has_the_mean_and_a_clean_optimizer(replica):
    recovered = []
    replica.recovery.on_reset = lambda: recovered.append(True)
    learn(replica, 7.0)
    replica.cycle.rejoin(replica.cycle.position, Health.JOINING)
    assert replica.health is Health.JOINING
    average(replica, 3.0)
    assert values(replica) == [3.0] * 3
    assert recovered
    assert replica.health is Health.HEALTHY


@pytest.mark.parametrize("health", [Health.RETURNING, Health.JOINING])
def test_the_jump_of_the_mean_is_no_momentum(health, replica):
    average(replica, 0.0)
    replica.cycle.rejoin(replica.cycle.position, health)
    fragment = replica.next_fragment()
    sent = replica.snapshot(fragment)
    replica.correct(fragment, sent, AllReduceResult(torch.full((3,), 100.0)), momentum=0.9)
    replica.merge()
    assert values(replica) == [100.0] * 3


def test_what_a_rank_has_learnt_alone_counts_once_although_the_mean_has_momentum(replica):
    average(replica, 1.0)
    learn(replica, 8.0)
    replica.cycle.rejoin(replica.cycle.position, Health.RETURNING)
    fragment = replica.next_fragment()
    sent = replica.snapshot(fragment)
    learn(replica, 8.0)
    replica.hand_over_all()
    replica.correct(fragment, sent, AllReduceResult(torch.full((3,), 10.0)), momentum=0.75)
    replica.merge()
    assert values(replica) == [10.0 + 0.25 * 16.0] * 3


def test_members_that_missed_the_end_get_the_mean_that_others_have_adopted(replica):
    [fragment] = replica.fragments
    replica.final.freeze()
    replica.snapshot(fragment)
    replica.final.adopt(fragment, AllReduceResult(torch.tensor([1.0, 2.0, 3.0])))
    learn(replica, 5.0)
    assert replica.final.adopted_mean(fragment).values.tolist() == [1.0, 2.0, 3.0]
