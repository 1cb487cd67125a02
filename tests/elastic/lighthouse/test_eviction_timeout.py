"""The eviction timeout follows the measured round trips."""

import pytest

from lasgd.elastic.lighthouse.lease import MAX_EVICTION_S, EvictionTimeout


def measured(*round_trips_s: float) -> EvictionTimeout:
    timeout = EvictionTimeout()
    for number, round_trip_s in enumerate(round_trips_s):
        timeout.record(round_trip_s, now_s=number)
    return timeout


@pytest.mark.parametrize(
    "round_trips_s, expected_s",
    [
        ((), 7),
        ((0.0003, 0.02), 1.21),
        ((0.02,), 2),
        ((0.2, 1.5), 7),
        ((0.2, 4.0), 12.6),
        ((20,) * 3, MAX_EVICTION_S),
    ],
)
def test_the_timeout_grows_with_the_shortest_and_the_longest_round_trip(round_trips_s, expected_s):
    assert measured(*round_trips_s).timeout_s() == pytest.approx(expected_s, abs=0.01)


def test_one_outage_raises_the_timeout_a_little_and_for_a_while():
    assert 4 < measured(0.0003, 25.0).timeout_s() < 5
    assert measured(0.0003, 25.0, *[0.0003] * 70).timeout_s() < 1.3


def test_a_heartbeat_that_is_still_stuck_after_an_outage_raises_the_timeout():
    assert measured(0.0003).timeout_s(unanswered_s=5.0) > 10


def test_a_rank_that_sends_fewer_heartbeats_may_be_silent_for_two_of_them():
    timeout = measured(0.0003)
    timeout.set_pause(2.5)
    assert 2 * 2.7 < timeout.timeout_s() <= 7
