"""Optimizers step with a rank's hyperparameters, and their users see only their own."""

from __future__ import annotations

import copy

import pytest
import torch

from helpers import needs_muon
from lasgd.core.status.weighting import LocalScaling
from lasgd.core.update_rule.outer_momentum import ADAM_LR_EXPONENT
from lasgd.runtime.optimizer.hyperparameters import HyperparameterOverride

RANKS = 2 ** (1 / ADAM_LR_EXPONENT)
"""So many that Adam's steps are twice as long."""


def made(kind, **options):
    weight = torch.nn.Parameter(torch.tensor([1.0, -2.0]))
    return weight, kind([weight], **options)


def stepped(weight, optimizer, steps=4):
    for step in range(steps):
        weight.grad = torch.tensor([0.3 + step, -0.1])
        optimizer.step()
    return weight.detach().clone()


@pytest.mark.parametrize(
    ("kind", "users", "ranks_own"),
    [
        (torch.optim.SGD, {"lr": 0.1, "momentum": 0.9}, {"lr": 0.1, "momentum": 0.5}),
        (torch.optim.SGD, {"lr": 0.1}, {"lr": 0.1}),
        (
            torch.optim.AdamW,
            {"lr": 0.1, "betas": (0.9, 0.99), "weight_decay": 0.2},
            {"lr": 0.1 * 0.4, "betas": (0.5, 0.99), "weight_decay": 0.1},
        ),
        (
            torch.optim.Adam,
            {"lr": 0.1, "betas": (0.9, 0.99), "weight_decay": 0.2},
            {"lr": 0.1 * 0.4, "betas": (0.5, 0.99), "weight_decay": 0.2},
        ),
    ],
)
def test_an_optimizer_steps_as_one_that_was_made_with_a_ranks_hyperparameters(
    kind, users, ranks_own
):
    weight, optimizer = made(kind, **users)
    before = copy.deepcopy({name: optimizer.param_groups[0][name] for name in users})
    HyperparameterOverride([optimizer], lambda: LocalScaling(RANKS), outer_momentum=0.8)
    reference = stepped(*made(kind, **ranks_own))
    assert torch.allclose(stepped(weight, optimizer), reference, rtol=1e-6)
    assert {name: optimizer.param_groups[0][name] for name in users} == before


@pytest.mark.parametrize(
    ("scaling", "momentum"),
    [
        (LocalScaling(2), 0.6),
        (LocalScaling(2, is_boost_delayed=True), 0.8),
        (LocalScaling(2, is_sparse=True), 0.8),
        (LocalScaling(8, is_sparse=True), 0.6),
    ],
)
def test_few_ranks_give_up_local_momentum_only_while_they_have_the_boost(scaling, momentum):
    weight, optimizer = made(torch.optim.SGD, lr=0.1, momentum=0.9)
    HyperparameterOverride([optimizer], lambda: scaling, outer_momentum=0.5, boost=3.0)
    reference = stepped(*made(torch.optim.SGD, lr=0.1, momentum=momentum))
    assert torch.equal(stepped(weight, optimizer), reference)


def test_schedulers_change_the_users_hyperparameters_and_steps_follow():
    weight, optimizer = made(torch.optim.AdamW, lr=0.8, weight_decay=0.0)
    # 2 * 0.5: the learning rate stays
    HyperparameterOverride([optimizer], lambda: LocalScaling(RANKS), outer_momentum=0.5)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    lengths = []
    for _ in range(3):
        before = weight.detach().clone()
        stepped(weight, optimizer, steps=1)
        schedule.step()
        lengths.append((weight - before).abs().max().item())
    assert optimizer.param_groups[0]["lr"] == schedule.get_last_lr()[0] == 0.1
    assert lengths[0] == pytest.approx(0.8, rel=1e-3)
    assert lengths[2] < 0.5 * lengths[0]


def test_users_get_their_hyperparameters_back_after_a_step_that_failed():
    weight, optimizer = made(torch.optim.SGD, lr=0.1, momentum=0.9)
    HyperparameterOverride([optimizer], lambda: LocalScaling(RANKS), outer_momentum=0.8)

    def closure():
        raise RuntimeError("the loss is gone")

    with pytest.raises(RuntimeError):
        optimizer.step(closure)
    assert optimizer.state_dict()["param_groups"][0]["momentum"] == 0.9
    stepped(weight, optimizer)
    assert optimizer.param_groups[0]["momentum"] == 0.9


@pytest.mark.parametrize("by_name", [False, True])
def test_a_closure_sees_and_sets_the_users_learning_rate_and_the_step_adapts_it(by_name):
    (weight, optimizer), (plain_weight, plain) = (
        made(torch.optim.Adam, lr=0.1),
        made(torch.optim.Adam, lr=0.2),
    )
    for each in (optimizer, plain):
        HyperparameterOverride([each], lambda: LocalScaling(RANKS), outer_momentum=0.8)

    def closure():
        assert optimizer.param_groups[0]["lr"] == 0.1
        optimizer.param_groups[0]["lr"], weight.grad = 0.2, plain_weight.grad

    plain_weight.grad = torch.ones_like(weight)
    plain.step()
    _ = optimizer.step(closure=closure) if by_name else optimizer.step(closure)
    assert torch.equal(weight, plain_weight)
    assert optimizer.param_groups[0]["lr"] == 0.2


def test_a_learning_rate_in_a_tensor_is_the_users_again_after_the_step():
    rate = torch.tensor(0.1)
    weight, optimizer = made(torch.optim.AdamW, lr=rate, foreach=False, capturable=False)
    HyperparameterOverride([optimizer], lambda: LocalScaling(RANKS), outer_momentum=0.8)
    stepped(weight, optimizer)
    assert optimizer.param_groups[0]["lr"] is rate
    assert rate == 0.1


def test_closed_it_leaves_the_optimizer_alone():
    weight, optimizer = made(torch.optim.SGD, lr=0.1, momentum=0.9)
    steps = HyperparameterOverride([optimizer], lambda: LocalScaling(RANKS), outer_momentum=0.8)
    steps.close()
    steps.close()
    assert torch.equal(
        stepped(weight, optimizer), stepped(*made(torch.optim.SGD, lr=0.1, momentum=0.9))
    )


@pytest.mark.parametrize(
    ("kind", "options", "dtype", "gain"),
    [
        (torch.optim.AdamW, {}, torch.float32, 1.75),
        (torch.optim.AdamW, {}, torch.bfloat16, 1.0),
        pytest.param(getattr(torch.optim, "Muon", None), {}, torch.float32, 1.0, marks=needs_muon),
        (torch.optim.SGD, {"momentum": 0.9}, torch.float32, 1.0),
    ],
)
def test_sparse_rounds_shorten_only_adams_steps_and_by_their_extra_gain(kind, options, dtype, gain):
    def local_lr(is_sparse: bool, ranks: int = 4) -> tuple[float, float]:
        weight = torch.nn.Parameter(torch.ones(2, 2, dtype=dtype))
        weight.grad = torch.ones_like(weight)
        optimizer, lrs = kind([weight], lr=0.1, **options), []
        scaling = LocalScaling(ranks, is_sparse=is_sparse)
        override = HyperparameterOverride([optimizer], lambda: scaling, outer_momentum=0.65)
        optimizer.register_step_pre_hook(lambda *_: lrs.append(optimizer.param_groups[0]["lr"]))
        optimizer.step()
        return lrs[0], override.extra_gain()

    dense_lr, dense_gain = local_lr(is_sparse=False)
    assert dense_gain == 1.0
    assert local_lr(is_sparse=True) == pytest.approx((dense_lr / gain, gain))
    if gain > 1:  # more ranks do not lengthen the steps again
        assert local_lr(is_sparse=True, ranks=16) == pytest.approx((dense_lr / gain, gain))
