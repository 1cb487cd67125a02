"""The order in which the simulator's clock runs events."""

import math
from itertools import groupby

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lasgd.errors import ConfigurationError
from lasgd.lab.simulator.virtual_clock import EventClock


class Note:
    """Writes down that it has acted, and when; then does something else."""

    def __init__(self, clock: EventClock, written: list, name, then=lambda: None):
        self.clock, self.written, self.name, self.then = clock, written, name, then

    def __call__(self) -> None:
        self.written.append((self.clock.now_s, self.name))
        self.then()


def test_simultaneous_events_run_in_scheduling_order():
    clock, written = EventClock(), []
    for name in "abcd":
        clock.at(1.0, Note(clock, written, name))
    clock.run()
    assert written == [(1.0, name) for name in "abcd"]


@given(st.lists(st.sampled_from([0.0, 0.5, 1.0, 1.0000000000000002, 3.0]), max_size=12))
def test_events_run_in_time_order_regardless_of_scheduling_order(moments):
    clock, written = EventClock(), []
    for name, moment in enumerate(moments):
        clock.at(moment, Note(clock, written, name))
    clock.run()
    assert written == sorted((moment, name) for name, moment in enumerate(moments))


def test_an_event_scheduled_for_now_runs_after_those_already_scheduled():
    clock, written = EventClock(), []
    first = Note(
        clock, written, "first", lambda: clock.at(clock.now_s, Note(clock, written, "added"))
    )
    clock.at(2.0, first)
    clock.at(2.0, Note(clock, written, "second"))
    clock.at(3.0, Note(clock, written, "later"))
    clock.run()
    assert written == [(2.0, "first"), (2.0, "second"), (2.0, "added"), (3.0, "later")]


def test_an_event_can_repeat_without_advancing_time():
    clock, written, left = EventClock(), [], [5]

    def again() -> None:
        left[0] -= 1
        if left[0]:
            clock.at(clock.now_s, note)

    note = Note(clock, written, "again", again)
    clock.at(1.0, note)
    clock.run()
    assert written == [(1.0, "again")] * 5


def test_a_clock_without_events_does_not_advance():
    clock = EventClock()
    clock.run()
    assert clock.now_s == 0.0


@pytest.mark.parametrize("moment", [math.inf, math.nan, 0.5, -1.0])
def test_an_infinite_or_past_time_is_refused(moment):
    clock, written = EventClock(), []
    clock.at(
        1.0, Note(clock, written, "one", lambda: clock.at(moment, Note(clock, written, "never")))
    )
    with pytest.raises(
        ConfigurationError, match=r"time 1 s: an event cannot be scheduled for (inf|nan|0\.5|-1) s"
    ):
        clock.run()


def test_ranks_that_are_equal_act_in_the_order_of_ranks_for_ever():
    clock, written = EventClock(), []

    def ticking(rank: int) -> Note:
        note = Note(
            clock, written, rank, lambda: clock.now_s < 5 and clock.at(clock.now_s + 0.1, note)
        )
        return note

    for rank in range(3):
        clock.at(0.1, ticking(rank))
    clock.run()
    for _, acting in groupby(written, lambda event: event[0]):
        assert [rank for _, rank in acting] == [0, 1, 2]
