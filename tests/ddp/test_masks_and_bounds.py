"""The own of one rank's tensor gives another rank's tensor its zeros and its range."""

import math

import pytest
import torch
from torch import nn

from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.ddp.pauses.masks_and_bounds import MasksAndBounds, read_bounds
from lasgd.errors import PeerError


def layer(seed, inputs=13):
    torch.manual_seed(seed)
    return nn.Linear(inputs, 11)


def apply(content, model, fragments=1, skipped=()):
    layout = FlatLayout(model)
    bounds = MasksAndBounds(layout, content, skipped)
    for fragment in layout.cut(fragments):
        bounds.apply(fragment)


@pytest.mark.parametrize("fragments", [1, 2, 7])
def test_only_the_named_tensor_takes_the_zeros_and_the_range(fragments):
    constrained, mean = layer(0), layer(1)
    mask = torch.rand(11, 13) < 0.5
    constrained.weight.data.clamp_(-0.1, 0.2).mul_(mask)
    apply(read_bounds(FlatLayout(constrained), {"weight"}), mean, fragments)
    assert torch.equal(mean.weight, layer(1).weight.clamp(-0.1, 0.2) * mask)
    assert torch.equal(mean.bias, layer(1).bias)


def test_a_tensor_with_a_pending_write_is_left_as_it_is():
    constrained, mean = layer(0), layer(1)
    constrained.weight.data.zero_()
    apply(read_bounds(FlatLayout(constrained), {"weight"}), mean, skipped=(0, 1))
    assert torch.equal(mean.weight, layer(1).weight)


def test_a_tensor_that_has_diverged_has_no_bounds():
    diverged = layer(0)
    diverged.weight.data[0, 0] = math.nan
    assert read_bounds(FlatLayout(diverged), {"weight"}) == b""


def test_bounds_that_are_cut_off_or_of_another_tensor_are_refused():
    larger = layer(0, inputs=20)
    larger.weight.data[0] = 0
    content = read_bounds(FlatLayout(larger), {"weight"})
    for wrong in (content, content[:-1]):
        with pytest.raises(PeerError, match="its masks and bounds"):
            apply(wrong, layer(1))
