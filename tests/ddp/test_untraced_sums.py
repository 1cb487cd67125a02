"""A place that sums over all ranks is judged by what two machines have read from their shards."""

import torch

from lasgd.ddp.checks.untraced_sums import UntracedSums


class Machines:
    def __init__(self):
        self.both = UntracedSums(), UntracedSums()

    def iterate(self, readings, values, is_exact=False, place=0):
        """Returns whether the sum of each machine's `values` is stopped."""
        messages = []
        for machine, reading, own in zip(self.both, readings, values, strict=True):
            machine.begin_iteration()
            if reading is not None:
                machine.add_reading(reading)
            messages.append(machine.select(place, torch.tensor(own), is_exact))
        pairs = zip(self.both, messages, reversed(messages), strict=True)
        return any([machine.judge(place, own, other) for machine, own, other in pairs if own])

    @property
    def has_doubt(self):
        return any(each.has_doubt for each in self.both)


NOTHING = None, None
EQUAL = 0.25, 0.25
UNEQUAL = 0.25, 0.26
LOSSES = [0.7, 48.0], [0.8, 48.0]


def test_equal_fractions_after_equal_readings_are_stopped_but_equal_counts_are_not():
    assert Machines().iterate(EQUAL, ([0.5], [0.5]))
    assert not Machines().iterate(EQUAL, LOSSES)
    assert not Machines().iterate(NOTHING, ([0.5], [0.5]))


def test_a_doubt_lasts_until_an_exact_step():
    machines = Machines()
    machines.iterate(UNEQUAL, LOSSES)
    machines.iterate(NOTHING, LOSSES)
    assert machines.has_doubt
    assert not machines.iterate(NOTHING, LOSSES, is_exact=True)
    assert not machines.has_doubt


def test_a_place_is_cleared_if_nothing_was_read_or_only_on_one_machine():
    for readings in (NOTHING, (0.25, None), EQUAL):
        machines = Machines()
        machines.iterate(readings, LOSSES)
        machines.iterate(UNEQUAL, LOSSES)
        assert not machines.has_doubt


def test_an_element_that_has_been_zero_so_far_is_not_cleared():
    machines = Machines()
    machines.iterate(NOTHING, ([0.7, 0.0], [0.8, 0.0]))
    assert machines.iterate(EQUAL, ([0.7, 0.5], [0.8, 0.5]))


def test_what_was_read_before_the_exact_steps_keeps_a_place_in_doubt():
    machines = Machines()
    machines.iterate(UNEQUAL, LOSSES)
    for machine, reading in zip(machines.both, UNEQUAL, strict=True):
        machine.add_reading(reading)
    machines.iterate(EQUAL, LOSSES, is_exact=True)
    assert machines.has_doubt
    machines.iterate(UNEQUAL, LOSSES, is_exact=True)
    assert not machines.has_doubt


def test_a_recognized_sum_explains_only_the_readings_of_its_own_iteration():
    machines = Machines()
    machines.iterate(UNEQUAL, LOSSES)
    first, second = machines.both
    first.explain_readings()
    second.begin_iteration()
    second.explain_readings()
    assert [each.has_unexplained_doubt for each in machines.both] == [False, True]
