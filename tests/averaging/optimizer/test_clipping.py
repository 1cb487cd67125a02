"""The factor of active clipping is measured, and nothing else is taken for clipping."""

import pytest
import torch
from torch.nn.utils import clip_grad_norm_

from lasgd.averaging.optimizer.override import HyperparameterOverride
from lasgd.averaging.update_rule.hyperparameters import Conditions


class ClippingSgd(torch.optim.SGD):
    def step(self, closure=None):
        clip_grad_norm_(self.param_groups[0]["params"], 0.5)
        return super().step(closure)


def measured_factor(treat, kind=torch.optim.SGD, has_closure=False, **options) -> float:
    """Trains with gradients whose norm is between 1 and 1.1, after `treat(weights, step)`."""
    weights = [torch.nn.Parameter(torch.zeros(8)) for _ in range(2)]
    optimizer = kind(weights, lr=0.1, **options)
    factors = []
    HyperparameterOverride([optimizer], lambda: Conditions(8, 8), on_clipping=factors.append)
    for step in range(20):

        def closure(step=step):
            optimizer.zero_grad()
            ((1 + step / 200) / 4 * torch.cat(weights).sum()).backward()
            treat(weights, step)

        if has_closure:
            optimizer.step(closure)
        else:
            closure()
            optimizer.step()
    return factors[-1]


def clip_at(limit):
    return lambda weights, step: clip_grad_norm_(weights, limit)


@pytest.mark.parametrize(
    "options",
    [{}, {"has_closure": True}, {"momentum": 0.9, "nesterov": True, "foreach": True}],
    ids=["loop", "closure", "step that overwrites gradients"],
)
def test_active_clipping_is_measured(options):
    assert 2 < measured_factor(clip_at(0.5), **options) < 2.2


def test_clipping_within_the_step_is_measured():
    assert 2 < measured_factor(lambda *_: None, ClippingSgd) < 2.2


def divide(weights, step):
    for weight in weights:
        weight.grad /= 1024 + step


def clip_at_first(weights, step):
    clip_grad_norm_(weights, 0.5 if step < 14 else 10)


@pytest.mark.parametrize("treat", [clip_at(10), divide, clip_at_first])
def test_inactive_clipping_and_other_divisions_do_not_count(treat):
    assert measured_factor(treat) == 1


def test_a_division_by_the_number_of_batches_does_not_add_to_the_factor():
    def average_and_clip(weights, step):
        for weight in weights:
            weight.grad /= 4
        clip_grad_norm_(weights, 0.26)  # which is active from step 9 on

    assert 1 < measured_factor(average_and_clip) < 1.1 / 4 / 0.26


def test_the_scale_of_a_grad_scaler_is_not_taken_for_clipping():
    weight = torch.nn.Parameter(torch.zeros(1))
    optimizer = torch.optim.SGD([weight], lr=0.1)
    factors = []
    HyperparameterOverride([optimizer], lambda: Conditions(8, 8), on_clipping=factors.append)
    scaler = torch.GradScaler("cpu")
    for _ in range(20):
        optimizer.zero_grad()
        scaler.scale(1.1 * weight.sum()).backward()
        scaler.unscale_(optimizer)
        clip_grad_norm_(weight, 1.0)
        scaler.step(optimizer)
        scaler.update()
    assert factors[-1] == pytest.approx(1.1, rel=1e-3)


def test_the_clipping_of_one_optimizer_does_not_lengthen_the_steps_of_another():
    weights = [torch.nn.Parameter(torch.zeros(1)) for _ in range(2)]
    optimizers = [torch.optim.SGD([weight], lr=1.0) for weight in weights]
    HyperparameterOverride(optimizers, lambda: Conditions(8, 8, clipping=2.0))
    for weight, optimizer in zip(weights, optimizers, strict=True):
        weight.grad = torch.ones(1)
        optimizer.step()
    assert [weight.item() for weight in weights] == [-0.5, -0.25]
