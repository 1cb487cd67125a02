"""A load is told from the constraints that a program applies after each step."""

import math

import pytest
import torch
from torch import nn
from torch.nn.functional import normalize

from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.ddp.pauses.constraints import Constraints

CONSTRAINTS = {
    "clamp": lambda weight: weight.clamp(-0.01, 0.01),
    "mask": lambda weight: weight.triu(len(weight) - 2),
    "normalize": normalize,
}


def stepped(width, constrain, lr=1e-3):
    """Returns a weight that has met the constraint before its step, and what watches it."""
    torch.manual_seed(0)
    layer = nn.Linear(width, width)
    weight = layer.weight.data
    weight.copy_(constrain(weight))
    constraints = Constraints(FlatLayout(layer))
    constraints.before_step(("weight",))
    weight.add_(torch.randn_like(weight), alpha=lr)
    constraints.add_update()
    return weight, constraints


@pytest.mark.parametrize("width", [8, 200])
@pytest.mark.parametrize("name", CONSTRAINTS)
def test_a_constraint_replaces_nothing_and_a_load_does(name, width):
    weight, constraints = stepped(width, CONSTRAINTS[name])
    weight.copy_(CONSTRAINTS[name](weight))
    assert constraints.find_replaced() == []
    weight.add_(torch.randn_like(weight), alpha=0.01)
    assert [slot.name for slot in constraints.find_replaced()] == ["weight"]


def test_a_write_that_is_longer_than_the_step_replaces_nothing_if_it_is_the_usual_one():
    weight, constraints = stepped(8, normalize, lr=0)
    weight.mul_(0.99)
    assert constraints.find_replaced() != []
    constraints.before_step(("weight",))
    constraints.add_update()
    weight.mul_(0.99)
    assert constraints.find_replaced() == []
    weight.mul_(0.9)
    assert constraints.find_replaced() != []


def test_a_rollback_from_nan_is_kept_and_nan_itself_is_not():
    weight, constraints = stepped(8, normalize, lr=math.nan)
    assert constraints.find_replaced() == []
    weight.fill_(0.1)
    assert [slot.name for slot in constraints.find_replaced()] == ["weight"]
