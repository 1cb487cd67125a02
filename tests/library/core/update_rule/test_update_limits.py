"""Which updates of the mean the main program of `lasgd run` accepts."""

from __future__ import annotations

import math

import pytest
import torch

from lasgd.library.core.update_rule.update_limits import PeakLimit, SustainedLimit

WEIGHTS = torch.ones(100)


@pytest.mark.parametrize(
    ("update", "ratio"), [(2.9, 0), (50.0, 50), (math.inf, math.inf), (math.nan, math.inf)]
)
def test_a_single_update_may_be_three_times_the_largest_recent_one(update, ratio):
    limit = PeakLimit()
    assert not limit.excessive_ratio(1.0, 0.7, WEIGHTS)
    for _ in range(500):  # the main program is evaluating
        assert not limit.excessive_ratio(0.0, 0.0, WEIGHTS)
    assert limit.excessive_ratio(0.0, update, WEIGHTS) == ratio


def test_before_the_main_program_has_an_update_the_weights_set_the_limit():
    assert not PeakLimit().excessive_ratio(0.0, 0.9, WEIGHTS)
    assert PeakLimit().excessive_ratio(0.0, 1.1, WEIGHTS)


@pytest.mark.parametrize("momentum", [0.0, 0.8])
@pytest.mark.parametrize(("factor", "is_found"), [(1, False), (2, False), (8, True)])
def test_a_helper_with_steps_that_are_too_long_is_found_behind_outer_momentum(
    momentum, factor, is_found
):
    limit = SustainedLimit(has_momentum=bool(momentum))
    gradient = 0.7 * torch.randn(1000)
    update = torch.zeros(1000)
    ratios = []
    for round_ in range(60):
        steps = gradient + torch.randn(3, 1000)
        steps[2] *= factor if round_ >= 50 else 1
        own = momentum * update + steps[0]
        update = momentum * update + steps.mean(0)
        ratios.append(limit.excessive_ratio(0, own, update, has_stepped=True))
    assert not any(ratios[:50]) and any(ratios[50:]) == is_found
