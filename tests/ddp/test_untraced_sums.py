"""A sum of unmarked values is judged by what two machines have read from their shards."""

import random

import pytest
import torch

from lasgd.ddp.marking.untraced_sums import UntracedSums

NOTHING = None, None
EQUAL = 0.25, 0.25
UNEQUAL = 0.25, 0.26
LOSSES = [0.7, 48.0], [0.8, 48.0]
SAME = [0.5, 48.0], [0.5, 48.0]


class Machines:
    def __init__(self):
        self.both = UntracedSums(), UntracedSums()

    def iterate(self, readings, *sums, keeps_mark=False):
        """Returns whether any of the `sums`, which one line forms in turn, is stopped."""
        for machine, reading in zip(self.both, readings, strict=True):
            machine.begin_forward()
            if reading is not None:
                machine.add_reading(reading, reading**2, difference=reading)
                machine.has_lost_mark = not keeps_mark
        verdicts = []
        for values in sums:
            tensors = list(map(torch.tensor, values))
            first, second = self.both
            (place,) = {machine.find_site(0, tensors[0]) for machine in self.both}
            must_stop, sent = first.select(place, tensors[0])
            other_must_stop, received = second.select(place, tensors[1])
            verdicts += [must_stop, other_must_stop]
            verdicts.append(bool(sent) and first.judge(place, sent, received or None))
            verdicts.append(bool(received) and second.judge(place, received, sent or None))
        return any(verdicts)


@pytest.mark.parametrize(
    ("readings", "values", "is_stopped"),
    [
        (NOTHING, SAME, False),
        (NOTHING, LOSSES, False),
        (EQUAL, LOSSES, False),
        (UNEQUAL, SAME, False),
        ((0.25, None), LOSSES, False),
        (EQUAL, SAME, True),
        (UNEQUAL, LOSSES, True),
    ],
)
def test_a_sum_that_may_come_from_a_lost_mark_stops_at_once(readings, values, is_stopped):
    assert Machines().iterate(readings, values) == is_stopped


@pytest.mark.parametrize("readings", [EQUAL, UNEQUAL])
@pytest.mark.parametrize("values", [LOSSES, SAME])
def test_a_reading_that_keeps_its_mark_stops_no_other_sum(readings, values):
    assert not Machines().iterate(readings, values, keeps_mark=True)


@pytest.mark.parametrize("first", [(NOTHING, LOSSES), (EQUAL, LOSSES), (UNEQUAL, SAME)])
def test_a_place_that_has_been_cleared_stays_so(first):
    machines = Machines()
    machines.iterate(*first)
    assert not machines.iterate(UNEQUAL, LOSSES)


def test_an_element_that_has_been_zero_so_far_is_not_cleared():
    machines = Machines()
    machines.iterate(NOTHING, ([0.7, 0.0], [0.8, 0.0]))
    assert machines.iterate(EQUAL, ([0.7, 0.5], [0.8, 0.5]))


def test_the_loss_does_not_clear_the_next_metric_of_its_line():
    assert Machines().iterate(EQUAL, LOSSES, SAME)


@pytest.mark.parametrize("keeps_mark", [False, True])
@pytest.mark.parametrize("power", [1, 2])
def test_a_total_of_several_iterations_is_stopped_even_after_a_validation(keeps_mark, power):
    machines = Machines()
    for _ in range(3):
        machines.iterate(UNEQUAL, keeps_mark=keeps_mark)
    assert machines.iterate(NOTHING, [[3 * each**power] for each in UNEQUAL])


def test_an_earlier_reading_does_not_stop_a_loss_or_a_learning_rate():
    machines = Machines()
    machines.iterate(UNEQUAL)
    assert not machines.iterate(NOTHING, SAME, LOSSES)


@pytest.mark.parametrize("unit", [1, 1 / 64], ids=["counts", "fractions"])
def test_a_value_that_has_differed_from_the_readings_is_not_stopped_by_a_coincidence(unit):
    choices = random.Random(0)
    pairs = [(1, 2)] + [(choices.randint(1, 5), choices.randint(1, 5)) for _ in range(200)]
    machine = UntracedSums()
    for read, summed in pairs:
        machine.begin_forward()
        machine.add_reading(read * unit, 0.0, difference=0)
        machine.add_lost(read)
        tensor = torch.tensor([summed * unit])
        assert machine.select(machine.find_site(0, tensor), tensor) == (False, [])
    assert sum(read == summed for read, summed in pairs) > 20


def test_a_count_that_has_been_zero_so_far_is_stopped_once_it_equals_a_reading():
    machine = UntracedSums()
    verdicts = []
    for overflows in (0, 0, 3):
        machine.begin_forward()
        machine.add_lost(overflows)
        tensor = torch.tensor([overflows, 48])
        verdicts.append(machine.select(machine.find_site(0, tensor), tensor)[0])
    assert verdicts == [False, False, True]
