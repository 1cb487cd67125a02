"""A place that sums over all ranks is judged by what two machines have read from their shards."""

import pytest
import torch

from lasgd.ddp.checks.untraced_sums import UntracedSums

NOTHING = None, None
EQUAL = 0.25, 0.25
UNEQUAL = 0.25, 0.26
LOSSES = [0.7, 48.0], [0.8, 48.0]
SAME = [0.5, 48.0], [0.5, 48.0]


class Machines:
    def __init__(self):
        self.both = UntracedSums(), UntracedSums()

    def iterate(self, readings, *sums, is_exact=False):
        """Returns whether any of the `sums`, which one line forms in turn, is stopped."""
        for machine, reading in zip(self.both, readings, strict=True):
            machine.begin_forward()
            if reading is not None:
                machine.add_reading(reading, is_exact)
        verdicts = []
        for values in sums:
            tensors = list(map(torch.tensor, values))
            (place,) = {machine.find_place(0, tensors[0]) for machine in self.both}
            first, second = self.both
            sent = first.select(place, tensors[0])
            answer = second.select(place, tensors[1])
            verdicts.append(sent and first.judge(place, sent, answer))
            verdicts.append(answer and second.judge(place, answer, sent))
        return any(verdicts)

    @property
    def has_doubt(self):
        return any(each.has_doubt for each in self.both)


def test_an_equal_fraction_is_stopped_only_after_equal_readings():
    assert Machines().iterate(EQUAL, SAME)
    assert not Machines().iterate(UNEQUAL, SAME)
    assert not Machines().iterate(NOTHING, SAME)
    assert not Machines().iterate(EQUAL, LOSSES)


@pytest.mark.parametrize(("values", "is_stopped"), [(LOSSES, False), (SAME, True)])
def test_an_unknown_sum_that_recurs_is_in_doubt_until_an_exact_step(values, is_stopped):
    machines = Machines()
    machines.iterate(UNEQUAL, LOSSES)
    assert not machines.has_doubt
    machines.iterate(UNEQUAL, LOSSES)
    assert machines.has_doubt
    assert machines.iterate(UNEQUAL, values, is_exact=True) == is_stopped
    assert machines.has_doubt == is_stopped


@pytest.mark.parametrize(
    "first", [(NOTHING, LOSSES), ((0.25, None), LOSSES), (EQUAL, LOSSES), (UNEQUAL, SAME)]
)
def test_a_place_that_has_been_cleared_stays_so(first):
    machines = Machines()
    machines.iterate(*first)
    for _ in range(2):
        machines.iterate(UNEQUAL, LOSSES)
    assert not machines.has_doubt
    assert not machines.iterate(EQUAL, SAME)


def test_an_element_that_has_been_zero_so_far_is_not_cleared():
    machines = Machines()
    machines.iterate(NOTHING, ([0.7, 0.0], [0.8, 0.0]))
    assert machines.iterate(EQUAL, ([0.7, 0.5], [0.8, 0.5]))


def test_the_loss_does_not_clear_the_next_metric_of_its_line():
    machines = Machines()
    machines.iterate(NOTHING, LOSSES)
    assert machines.iterate(EQUAL, LOSSES, SAME)


def test_an_unknown_sum_after_the_first_reading_is_suspect_unless_that_is_accounted_for():
    machines = Machines()
    machines.iterate(UNEQUAL, LOSSES)
    first, second = machines.both
    first.account()
    assert (first.is_suspect, second.is_suspect) == (False, True)


def test_a_sum_is_not_suspect_if_the_program_also_reads_without_one():
    machines = Machines()
    machines.iterate(UNEQUAL)
    machines.iterate(UNEQUAL, LOSSES)
    assert not any(each.is_suspect for each in machines.both)


@pytest.mark.parametrize("last", [UNEQUAL, NOTHING], ids=["at once", "after a validation"])
@pytest.mark.parametrize(("values", "is_stopped"), [(LOSSES, False), (SAME, True)])
def test_a_sum_of_several_iterations_is_judged_once_all_were_exact(last, values, is_stopped):
    machines = Machines()
    for is_exact in (False, False, True):
        machines.iterate(UNEQUAL)
        machines.iterate(UNEQUAL, is_exact=is_exact)
        assert not machines.iterate(last, LOSSES, is_exact=is_exact)
    assert machines.has_doubt
    machines.iterate(UNEQUAL, is_exact=True)
    assert machines.iterate(last, values, is_exact=True) == is_stopped
    assert machines.has_doubt == is_stopped


def test_values_that_are_accounted_for_do_not_concern_a_later_sum():
    machines = Machines()
    for _ in range(2):
        machines.iterate(UNEQUAL)
        for machine in machines.both:
            machine.account()
        machines.iterate(NOTHING, LOSSES)
    assert not machines.has_doubt


def test_a_reading_at_the_start_does_not_stop_a_later_sum_of_the_learning_rate():
    machines = Machines()
    machines.iterate(EQUAL, is_exact=True)
    assert not machines.iterate(NOTHING, SAME)
