"""Wherever a script runs within or between steps, its writes are found, and no others."""

import pytest
import torch
from torch import nn

from lasgd.averaging.model.write_detector import Fingerprinter, WriteDetector
from lasgd.averaging.optimizer.local_steps import LocalSteps
from lasgd.averaging.tensors.flat_layout import FlatLayout


class Perturbing(torch.optim.SGD):
    """Evaluates its closure at other weights, as SAM does."""

    def step(self, closure):
        parameters = [each.data for each in self.param_groups[0]["params"]]
        torch._foreach_add_(parameters, 0.5)
        closure()
        torch._foreach_add_(parameters, -0.75)


def plain(optimizers, script):
    script("before")
    for optimizer in optimizers:
        optimizer.step()
        script("after an optimizer")


def with_closures(optimizers, script):
    script("before")
    for optimizer in optimizers:
        optimizer.step(lambda: script("in a closure"))
        script("after an optimizer")


def train(loop, kind, count, written_at=None):
    """Returns the tensors that were reported, with the step whose boundary has learned of them."""
    model = nn.ParameterList(torch.ones(size) for size in (5, 20_000))
    for parameter in model:
        parameter.grad = torch.ones_like(parameter)
    optimizers = [kind(list(model)[first::count], lr=0.1) for first in range(count)]
    detector = WriteDetector(FlatLayout(model))
    reported = []
    places = []

    def at_boundary(_):
        reported.append([slot.name for write in detector.pop_writes() for slot in write.slots])
        model[0].data.add_(0.25)  # as a merge does
        detector.accept()

    def script(place):
        places.append(place)
        if written_at and written_at[0] == len(places):
            model[written_at[1]].data[3] += 1.0

    LocalSteps(optimizers, detector.check, at_boundary, detector)
    for _ in range(3):
        loop(optimizers, script)
    return reported, len(places) // 3


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize(
    ("loop", "kind"),
    [(plain, torch.optim.SGD), (with_closures, torch.optim.SGD), (with_closures, Perturbing)],
)
def test_a_write_at_any_place_is_found_before_the_next_merge(loop, kind, count):
    reported, places = train(loop, kind, count)
    assert reported == [[], [], []]
    for place in range(1, places + 1):
        for tensor in (0, 1):
            reported, _ = train(loop, kind, count, written_at=(places + place, tensor))
            # The last place of a step follows its boundary.
            expected = [[], [], [str(tensor)]] if place == places else [[], [str(tensor)], []]
            assert reported == expected, (place, tensor)


@pytest.mark.parametrize("count", [1, 2])
def test_a_closure_of_pytorchs_optimizers_costs_no_further_read(count, monkeypatch):
    reads = []
    take = Fingerprinter.take
    monkeypatch.setattr(Fingerprinter, "take", lambda self: reads.append(self) or take(self))
    train(plain, torch.optim.SGD, count)
    without = len(reads)
    train(with_closures, torch.optim.SGD, count)
    assert len(reads) == 2 * without
