"""A rank with a fixed share waits at the end of an epoch, unless one machine would be faster."""

from __future__ import annotations

import pytest

from lasgd.launcher.instrumentation.epoch_times import EpochTimes
from lasgd.library.core.sample_schedule import SampleSchedule


def epoch_times(shares: list[float], step_times_s: list[float]) -> EpochTimes:
    """Returns the times for an epoch of 100 batches."""
    speeds = {rank: (4, step_s) for rank, step_s in enumerate(step_times_s)}
    return EpochTimes(dict(enumerate(shares)), SampleSchedule((400, 0), (400, 1), None, speeds))


def test_a_rank_with_too_small_a_share_waits_for_the_fastest_one():
    times = epoch_times([0.8, 0.2], [1.0, 2.0])
    assert times.is_awaited(0)
    assert times.remaining_wait_s(1, {0: 0.5, 1: 1.0}, waited_s=0) == pytest.approx(40)
    assert times.remaining_wait_s(1, {0: 1.0, 1: 1.0}, waited_s=40) == 0


def test_no_rank_waits_for_one_that_would_make_the_run_slower_than_a_single_machine():
    times = epoch_times([0.5, 0.5], [1.0, 3.0])
    assert not times.is_awaited(1)
    for epochs in (1, 2, 50):
        assert times.remaining_wait_s(0, {0: epochs, 1: epochs / 3}, waited_s=0) == 0


def test_the_wait_for_a_rank_that_has_stopped_ends_when_the_gain_is_used_up():
    times = epoch_times([0.5, 0.5], [1.0, 1.0])
    assert times.remaining_wait_s(0, {0: 1.0, 1: 0.8}, waited_s=39) == pytest.approx(10)
    assert times.remaining_wait_s(0, {0: 1.0, 1: 0.8}, waited_s=41) == 0


def test_after_a_covered_epoch_only_a_rank_with_a_larger_share_is_awaited():
    times = epoch_times([0.6, 0.4], [1.0, 1.0])
    assert times.may_lead(0) and not times.may_lead(1)
    assert times.remaining_wait_s(0, {0: 1.0, 1: 0.8}, 0, is_covered=True) == 0
    assert times.remaining_wait_s(1, {0: 0.8, 1: 1.0}, 0, is_covered=True) == pytest.approx(12)


def test_lost_ranks_and_those_that_have_joined_later_are_not_awaited():
    times = epoch_times([0.5, 0.5], [1.0, 1.0, 1.0])
    assert times.remaining_wait_s(0, {0: 1.0, 2: 0.9}, waited_s=0) == 0
