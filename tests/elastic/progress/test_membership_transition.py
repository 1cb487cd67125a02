"""The pure function that decides how ranks resynchronize after a membership change."""

import pytest

from lasgd.averaging.interface.status import Health
from lasgd.elastic.progress.members import (
    MAX_STEPS_ALONE,
    MembershipTransition,
    MemberSyncState,
    plan_transition,
)


def test_ranks_with_equal_state_continue_unchanged():
    assert plan_transition(
        [MemberSyncState(rank, "a", 7) for rank in (1, 4)]
    ) == MembershipTransition(1, {}, {})


def test_a_returning_majority_adopts_the_model_of_the_ranks_that_have_trained_on():
    stayed = [MemberSyncState(rank, "b", 500, samples=1400) for rank in (3, 4)]
    slept = [MemberSyncState(rank, "a", 100, samples=500) for rank in (0, 1, 2)]
    transition = plan_transition([*slept, *stayed])
    assert transition.source == 3
    assert transition.rejoining == dict.fromkeys((0, 1, 2), Health.RETURNING)


def test_samples_count_and_not_rounds_which_are_quicker_for_a_rank_alone():
    alone = MemberSyncState(0, "b", 900, samples=1000)
    together = [MemberSyncState(rank, "c", 300, samples=2000) for rank in (1, 2)]
    assert plan_transition([alone, *together]).source == 1


def test_a_round_that_only_one_rank_has_completed_is_kept():
    members = [MemberSyncState(0, "a", 7), MemberSyncState(1, "a", 7), MemberSyncState(2, "a", 8)]
    assert plan_transition(members).source == 2


def test_with_equal_training_the_larger_set_wins():
    members = [
        MemberSyncState(rank, generation, 7, samples=70) for rank, generation in enumerate("abb")
    ]
    assert plan_transition(members).source == 1


@pytest.mark.parametrize(("steps", "source"), [(MAX_STEPS_ALONE, 0), (MAX_STEPS_ALONE + 1, 1)])
def test_local_steps_are_never_discarded_for_a_model_with_less_training(steps, source):
    woken = MemberSyncState(0, "b", 12, samples=110)
    cut_off = MemberSyncState(1, "a", 10, steps_alone=steps, samples=100, samples_alone=steps)
    transition = plan_transition([woken, cut_off])
    assert transition.source == source
    assert list(transition.health.values()) == [Health.RETURNING]


def test_a_rank_that_is_catching_up_by_a_round_wins_over_one_with_an_old_model():
    old = MemberSyncState(0, "a", 10, samples=100)
    catching_up = MemberSyncState(1, "c", 90, Health.RETURNING, samples=880)
    assert plan_transition([old, catching_up]).health == {0: Health.RETURNING, 1: Health.HEALTHY}


def test_a_source_that_was_catching_up_gives_its_mean_also_to_ranks_with_the_same_rounds():
    catching_up = MemberSyncState(1, "c", 90, Health.RETURNING, samples=880)
    other = MemberSyncState(0, "c", 90, samples=870)
    assert plan_transition([other, catching_up]).health == {0: Health.RETURNING, 1: Health.HEALTHY}


def test_a_rank_that_knows_of_the_end_wins_over_the_majority():
    members = [
        MemberSyncState(0, "a", 7),
        MemberSyncState(1, "a", 7),
        MemberSyncState(2, "a", 8, has_ended=True),
    ]
    assert plan_transition(members).source == 2


def test_a_healthy_rank_is_preferred_as_the_source():
    assert (
        plan_transition(
            [MemberSyncState(0, "a", 7, Health.NOT_FINITE), MemberSyncState(1, "a", 7)]
        ).source
        == 1
    )


def test_a_rank_that_is_catching_up_is_the_source_only_if_no_other_is_as_far_and_then_contributes():
    returning, behind = MemberSyncState(0, "a", 8, Health.RETURNING), MemberSyncState(1, "a", 7)
    assert plan_transition([returning, behind]).health == {0: Health.RETURNING}
    assert plan_transition([returning, MemberSyncState(1, "", 0)]).health == {
        0: Health.HEALTHY,
        1: Health.JOINING,
    }


@pytest.mark.parametrize(
    "finite", [MemberSyncState(1, "a", 7), MemberSyncState(1, "a", 8, Health.RETURNING)]
)
def test_a_rank_with_nan_copies_the_model_of_a_rank_that_is_behind(finite):
    transition = plan_transition([MemberSyncState(0, "a", 8, Health.NOT_FINITE), finite])
    assert transition.source == 1 and transition.health[0] is Health.JOINING


@pytest.mark.parametrize(
    ("steps", "health"),
    [(MAX_STEPS_ALONE, Health.RETURNING), (MAX_STEPS_ALONE + 1, Health.JOINING)],
)
def test_a_rank_keeps_its_progress_only_after_a_short_absence(steps, health):
    assert plan_transition(
        [MemberSyncState(0, "a", 3, steps_alone=steps), MemberSyncState(1, "b", 9)]
    ).rejoining == {0: health}


def test_new_ranks_are_never_the_source():
    new = [MemberSyncState(rank, "", 0) for rank in (1, 2)]
    assert plan_transition(new) is None
    assert plan_transition([MemberSyncState(0, "a", 5), *new]).rejoining == {
        1: Health.JOINING,
        2: Health.JOINING,
    }
