"""What an optimizer gets after `attach` is averaged, or the run ends with an error that names it."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from helpers import alone, small_model, train_step
from lasgd.core.rank_counters import RankCounters
from lasgd.core.replica import Replica
from lasgd.core.run_state import SharedRunState
from lasgd.errors import ConfigurationError
from lasgd.runtime.lifecycle.phase import RunLifecycle
from lasgd.runtime.monitoring.usage_checks import AddedParameterCheck


@pytest.fixture
def attached():
    """(model, optimizer, and what looks for late parameters)"""
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return (
        model,
        optimizer,
        AddedParameterCheck(
            model, [optimizer], Replica(model, RankCounters(1, 0)), RunLifecycle(0, SharedRunState(1, 1))
        ),
    )


def test_a_new_layer_ends_the_run_with_its_name():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def train():
        with alone(model, optimizer, samples=20) as averaging:
            train_step(model, optimizer, 0)
            model.append(nn.Linear(2, 2))
            optimizer.add_param_group({"params": model[3].parameters()})
            while not averaging.finished:
                train_step(model, optimizer, 0)

    with pytest.raises(ConfigurationError, match=r"rank 0 of 1: round \d+: the parameter '3\.weight' has been given"):
        train()


def test_so_does_a_parameter_that_only_the_optimizer_has(attached):
    _, optimizer, late = attached
    late.check()
    optimizer.add_param_group({"params": nn.Parameter(torch.zeros(3))})
    with pytest.raises(ConfigurationError, match=r"parameter of shape \(3,\) has been given"):
        late.check()


def test_frozen_parameters_and_those_in_the_place_of_old_ones_are_welcome(attached):
    model, optimizer, late = attached
    optimizer.add_param_group({"params": nn.Parameter(torch.zeros(3), requires_grad=False)})
    model[0].weight = nn.Parameter(torch.ones(6, 4))
    optimizer.add_param_group({"params": model[0].weight})
    late.check()
