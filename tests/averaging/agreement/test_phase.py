"""The phase table: every sequence of events."""

import itertools

import pytest

from lasgd.averaging.agreement import lifecycle as phase
from lasgd.averaging.agreement.lifecycle import MOVES, LifecyclePhase, RunLifecycle
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.errors import InternalError, PeerError

EVENTS = ("start", "agree_end", "average", "fail", "close")


def test_every_sequence_of_up_to_six_events_follows_the_table_and_an_illegal_move_changes_nothing():
    for length in range(7):
        for events in itertools.product(EVENTS, repeat=length):
            lifecycle = RunLifecycle(0, SharedRunState(1, samples=1))
            expected = LifecyclePhase.READY
            for event in events:
                if (expected, event) in MOVES:
                    expected = MOVES[expected, event]
                    assert lifecycle.move(event) is expected
                else:
                    with pytest.raises(InternalError):
                        lifecycle.move(event)
                assert lifecycle.phase is expected


def test_an_illegal_move_names_rank_round_event_and_phase():
    run_state = SharedRunState(8, samples=1)
    run_state.round = 16
    with pytest.raises(
        InternalError, match=r"rank 3 of 8: round 17: 'average' cannot happen when ready"
    ):
        RunLifecycle(3, run_state).move("average")


def test_closing_is_possible_in_every_phase_and_final():
    assert {before for before, event in MOVES if event == "close"} == set(LifecyclePhase)
    assert {after for (before, _), after in MOVES.items() if before is LifecyclePhase.CLOSED} == {
        LifecyclePhase.CLOSED
    }
    assert (LifecyclePhase.CLOSED, "start") not in MOVES


def test_the_communicators_late_events_find_a_closed_table_and_change_nothing():
    for event in ("agree_end", "average", "fail"):
        assert MOVES[LifecyclePhase.CLOSED, event] is LifecyclePhase.CLOSED


def test_every_phase_is_reachable_and_drawn():
    assert set(MOVES.values()) | {LifecyclePhase.READY} == set(LifecyclePhase)
    assert all(each.value in phase.__doc__ for each in LifecyclePhase)


def test_the_first_failure_counts_and_keeps_its_cause():
    lifecycle = running()
    lifecycle.fail(ZeroDivisionError("first"), "the p2p-worker")
    lifecycle.fail_by_peer(PeerError("second"))
    assert lifecycle.phase is LifecyclePhase.FAILED
    with pytest.raises(
        InternalError, match="round 1: the p2p-worker stopped: ZeroDivisionError: first"
    ) as met:
        lifecycle.raise_failure()
    assert isinstance(met.value.__cause__, ZeroDivisionError)


def test_what_a_group_says_of_a_peer_is_said_with_rank_and_round():
    lifecycle = running()
    lifecycle.fail_by_peer(PeerError("silent: 1"))
    with pytest.raises(PeerError, match=r"^rank 0 of 2: round 1: silent: 1$"):
        lifecycle.raise_failure()


def running() -> RunLifecycle:
    lifecycle = RunLifecycle(0, SharedRunState(2, samples=1))
    lifecycle.move("start")
    return lifecycle
