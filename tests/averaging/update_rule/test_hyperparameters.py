"""The mean of the replicas follows the user's optimizer, in every regime of the update rule."""

import math
from functools import partial

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import optim

from lasgd.averaging.optimizer.override import HyperparameterOverride
from lasgd.averaging.update_rule import families
from lasgd.averaging.update_rule.hyperparameters import (
    Conditions,
    choose_round_steps,
    derive_update,
)
from observed_steps import observe_steps

EIGHT = Conditions(ranks=8, members=8)
REGIMES = {
    "two ranks": Conditions(2, 2, cycle_steps=12),
    "eight ranks": EIGHT,
    "short cycle": Conditions(32, 32, cycle_steps=2),
    "one member": Conditions(1, 1),
    "unequal ranks": Conditions(1.75, 4),
    "sparse, two ranks": Conditions(2, 2, is_sparse=True),
    "sparse, many ranks": Conditions(64, 64, is_sparse=True),
    "recurring writes": EIGHT._replace(outer_momentum=0.0),
    "given outer momentum": EIGHT._replace(outer_momentum=0.95),
    "16 bits": EIGHT._replace(is_low_precision=True),
    "clipping": EIGHT._replace(clipping=1.5),
}
OPTIMIZERS = {
    "SGD": optim.SGD,
    "momentum": partial(optim.SGD, momentum=0.9),
    "dampening": partial(optim.SGD, momentum=0.9, dampening=0.5),
    "Nesterov": partial(optim.SGD, momentum=0.95, nesterov=True),
    "RMSprop": partial(optim.RMSprop, momentum=0.9, alpha=0.5),
    "AdamW": optim.AdamW,
    "AdamW of a GAN": partial(optim.AdamW, betas=(0.5, 0.9)),
}


def steady_step(make, conditions, gradient, weight_decay):
    """Returns how far a step moves the mean in the long run, for a constant gradient.

    Without `conditions`, it is the step of the user's optimizer.
    """
    weight = torch.ones(1, dtype=torch.float64)
    optimizer = make([weight], lr=1e-3, weight_decay=weight_decay)
    [group] = optimizer.param_groups
    family = families.family_of(optimizer)
    gain = 1.0
    if conditions:
        update = derive_update(family, group, conditions)
        group |= update.local
        gain = update.gain
        if not family.is_normalized:
            gradient /= conditions.clipping
    for _ in range(200):  # the longest momentum has then converged within 1e-4
        weight.fill_(1.0)
        weight.grad = torch.full_like(weight, gradient)
        optimizer.step()
    return gain * (1 - weight.item())


@pytest.mark.parametrize("regime", REGIMES)
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_the_mean_has_the_effective_learning_rate_and_weight_decay_of_the_user(name, regime):
    make = OPTIMIZERS[name]
    conditions = REGIMES[regime]
    # A constant gradient has no noise, so the factor that makes up for noise shows in full.
    noise_factor = 1.0
    if name.startswith(("Adam", "RMS")):
        ranks = min(conditions.ranks, 4) if conditions.is_sparse else conditions.ranks
        noise_factor = ranks ** (3 / 8)
    users_rate = steady_step(make, None, gradient=1.0, weight_decay=0.0)
    assert steady_step(make, conditions, 1.0, 0.0) == pytest.approx(noise_factor * users_rate, 1e-3)

    if name != "RMSprop":  # which normalizes its decay like a gradient
        users_decay = steady_step(make, None, gradient=0.0, weight_decay=0.1)
        assert steady_step(make, conditions, 0.0, 0.1) == pytest.approx(users_decay, rel=1e-3)


@pytest.mark.parametrize("regime", REGIMES)
def test_sgd_with_decoupled_decay_keeps_its_decay_which_momentum_does_not_amplify(regime):
    group = {"lr": 0.1, "momentum": 0.9, "weight_decay": 0.01}
    update = derive_update(families.SGDW, group, REGIMES[regime])
    assert update.gain * update.local["lr"] * update.local["weight_decay"] == pytest.approx(0.001)


@given(st.floats(0, 0.999), st.integers(1, 1000), st.floats(1, 1000), st.booleans())
def test_sgds_local_learning_rate_is_at_most_twice_the_users(momentum, n, cycle_steps, is_sparse):
    group = {"lr": 1.0, "momentum": momentum}
    update = derive_update(families.SGD, group, Conditions(n, n, cycle_steps, is_sparse))
    assert 0 < update.local["lr"] <= 2 + 1e-9
    assert 0 <= update.local.get("momentum", momentum) <= momentum
    assert 0 <= update.outer_momentum < 1


@pytest.mark.parametrize("members", [2, 8, 64])
@pytest.mark.parametrize("family", [families.ADAM, families.SGD])
def test_local_steps_of_16_bit_parameters_are_not_shortened(family, members):
    group = {"momentum": 0.9} if family is families.SGD else {"betas": (0.9, 0.99)}
    conditions = Conditions(members, members, is_low_precision=True)
    local = group | derive_update(family, group | {"lr": 1.0}, conditions).local
    assert local["lr"] > 0.999
    assert local.get("momentum") == group.get("momentum")


@pytest.mark.parametrize(("clipping", "factor"), [(1.0, 1.0), (1.2, 1.2), (100.0, 8 ** (3 / 8))])
def test_clipping_is_undone_only_as_far_as_noise_explains_it(clipping, factor):
    update = derive_update(families.SGD, {"lr": 1.0}, EIGHT._replace(clipping=clipping))
    assert update.gain * update.local["lr"] == pytest.approx(factor)


@pytest.mark.parametrize(("beta", "lr"), [(0.0, 1.25), (0.5, 1.25), (0.75, 1.0)])
def test_a_slow_rank_steps_at_most_a_quarter_further_than_the_users_optimizer(beta, lr):
    conditions = EIGHT._replace(lr_scale=4.0, outer_momentum=beta)
    assert derive_update(families.SGD, {"lr": 1.0}, conditions).local["lr"] == lr


def test_only_weighting_by_shard_changes_an_optimizer_that_is_left_unchanged():
    group = {"lr": 0.1, "betas": (0.9, 0.99)}
    by_speed = EIGHT._replace(lr_scale=2.0)
    assert derive_update(families.UNCHANGED, group, by_speed) == ({}, 0)
    by_shard = by_speed._replace(is_by_shard=True)
    assert derive_update(families.UNCHANGED, group, by_shard) == ({"lr": 0.2}, 0)


def test_the_override_steps_with_what_the_rule_returns():
    weight = torch.nn.Parameter(torch.ones(2))
    optimizer = optim.AdamW([weight])
    expected = derive_update(families.ADAMW, optimizer.param_groups[0], EIGHT)
    override = HyperparameterOverride([optimizer], lambda: EIGHT)
    used = {}
    observe_steps(optimizer, lambda: used.update(optimizer.param_groups[0]))
    optimizer.step()
    assert expected.local.items() <= used.items()
    assert override.outer_momentum_of(weight) == expected.outer_momentum


def test_rounds_are_more_frequent_if_they_are_cheap_or_if_ranks_are_many():
    pace = partial(choose_round_steps, local_steps=math.inf)
    assert [pace(2, 0.05), pace(8, 0.05), pace(8, 0.0125)] == pytest.approx([2, 1, 0.5])
    assert [pace(2, 1e-9), pace(2, 10.0)] == [0.5, 3]
    assert choose_round_steps(2, 10.0, local_steps=0) == 1
