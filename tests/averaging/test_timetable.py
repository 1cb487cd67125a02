"""A round begins at the last step boundary before it is due, without changing the pace."""

import time

from lasgd.averaging.timetable import Timetable

HOUR_S = 3600.0


def test_the_last_boundary_before_a_round_is_due_begins_it():
    timetable = Timetable()
    due_s = timetable.schedule(time.perf_counter() + HOUR_S, HOUR_S)
    timetable.add_boundary(step_s=HOUR_S)
    assert timetable._alarm.is_set()  # or the next line would take an hour
    assert timetable.wait_due() < due_s - HOUR_S / 2


def test_an_earlier_boundary_and_an_earlier_call_of_wake_begin_no_round():
    timetable = Timetable()
    timetable.wake()
    timetable.schedule(time.perf_counter() + HOUR_S, HOUR_S)
    timetable.add_boundary(step_s=HOUR_S / 10)
    assert not timetable._alarm.is_set()


def test_a_round_that_has_begun_early_does_not_bring_the_next_forward():
    timetable = Timetable()
    timetable.schedule(10.0, interval_s=3.0)
    assert timetable.schedule(12.0, interval_s=3.0) == 13.0
    assert timetable.schedule(17.0, interval_s=3.0) == 17.0  # after a long round
    assert timetable.schedule(16.5, interval_s=0.0) == 16.5
