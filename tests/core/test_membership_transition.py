"""The pure function that decides how ranks resynchronize after a membership change."""

from __future__ import annotations

import pytest

from lasgd.core.membership_transition import MAX_STEPS_ALONE, MembershipTransition, MemberSyncState, plan_transition
from lasgd.core.replica_health import Health


def test_ranks_with_equal_state_continue_unchanged():
    assert plan_transition([MemberSyncState(rank, "a", 7) for rank in (1, 4)]) == MembershipTransition(1, {}, {})


def test_the_majority_wins_over_a_rank_that_is_ahead():
    members = [MemberSyncState(0, "a", 8), MemberSyncState(1, "a", 7), MemberSyncState(2, "a", 7)]
    assert plan_transition(members) == MembershipTransition(1, {0: Health.RETURNING}, {0: Health.RETURNING})


def test_a_rank_that_knows_of_the_end_wins_over_the_majority():
    members = [MemberSyncState(0, "a", 7), MemberSyncState(1, "a", 7), MemberSyncState(2, "a", 8, has_ended=True)]
    assert plan_transition(members).source == 2


def test_a_healthy_rank_is_preferred_as_the_source():
    assert plan_transition([MemberSyncState(0, "a", 7, Health.NOT_FINITE), MemberSyncState(1, "a", 7)]).source == 1


def test_a_rank_that_is_catching_up_is_the_source_only_if_no_other_is_left_and_then_contributes():
    returning, behind = MemberSyncState(0, "a", 8, Health.RETURNING), MemberSyncState(1, "a", 7)
    assert plan_transition([returning, behind]).health == {0: Health.RETURNING}
    assert plan_transition([returning, MemberSyncState(1, "", 0)]).health == {0: Health.HEALTHY, 1: Health.JOINING}


@pytest.mark.parametrize("finite", [MemberSyncState(1, "a", 7), MemberSyncState(1, "a", 8, Health.RETURNING)])
def test_a_rank_with_nan_copies_the_model_of_a_rank_that_is_behind(finite):
    transition = plan_transition([MemberSyncState(0, "a", 8, Health.NOT_FINITE), finite])
    assert transition.source == 1 and transition.health[0] is Health.JOINING


@pytest.mark.parametrize(
    ("steps", "health"), [(MAX_STEPS_ALONE, Health.RETURNING), (MAX_STEPS_ALONE + 1, Health.JOINING)]
)
def test_a_rank_keeps_its_progress_only_after_a_short_absence(steps, health):
    assert plan_transition([MemberSyncState(0, "a", 3, steps_alone=steps), MemberSyncState(1, "b", 9)]).rejoining == {
        0: health
    }


def test_new_ranks_are_never_the_source():
    new = [MemberSyncState(rank, "", 0) for rank in (1, 2)]
    assert plan_transition(new) is None
    assert plan_transition([MemberSyncState(0, "a", 5), *new]).rejoining == {1: Health.JOINING, 2: Health.JOINING}
