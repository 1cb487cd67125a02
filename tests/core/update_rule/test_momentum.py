"""With which hyperparameters ranks and their mean do together what a user asks of one optimizer."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from lasgd.core.update_rule.outer_momentum import (
    MAX_LOCAL_MOMENTUM,
    Rule,
    default_outer_momentum,
    local_hyperparameters,
    max_outer_momentum,
    split_sgd_momentum,
)
from lasgd.lab.simulator.recipe_run import make_algorithm
from lasgd.recipe.settings import TrainSettings


@given(st.floats(0.0, 0.99))
def test_both_momenta_carry_a_gradient_as_far_as_the_users_alone(momentum):
    asked = {"momentum": momentum}
    mean = default_outer_momentum([(asked, Rule.SGD)], ranks=4, fragments="auto")
    ranks = (asked | local_hyperparameters(asked, Rule.SGD, 4, mean, is_decoupled=False))[
        "momentum"
    ]
    assert 0 <= ranks <= MAX_LOCAL_MOMENTUM + 1e-6
    assert 0 <= mean < 1
    assert (1 - ranks) * (1 - mean) == pytest.approx(1 - momentum, rel=1e-6)


def test_a_schedule_of_momentum_changes_the_ranks_share_alone():
    asked = {"lr": 0.1, "momentum": 0.95}
    assert local_hyperparameters(asked, Rule.SGD, 4, 0.8, is_decoupled=False) == {"momentum": 0.75}


@pytest.mark.parametrize("momentum", [0.01, 0.5, 0.79])
def test_a_gradient_goes_no_further_where_a_schedule_lowers_momentum_below_the_means(momentum):
    asked = {"lr": 0.1, "momentum": momentum}
    found = local_hyperparameters(asked, Rule.SGD, 4, 0.8, is_decoupled=False)
    assert found["momentum"] == 0
    assert found["lr"] / (1 - 0.8) == pytest.approx(0.1 / (1 - momentum))


@pytest.mark.parametrize("ranks", [2, 4, 16])
def test_adams_steps_grow_with_the_ranks_and_its_decay_stays(ranks):
    asked = {"lr": 0.01, "betas": (0.9, 0.95), "weight_decay": 0.1}
    mean = default_outer_momentum([(asked, Rule.ADAM)], ranks, fragments="auto")
    found = local_hyperparameters(asked, Rule.ADAM, ranks, mean, is_decoupled=True)
    assert found["betas"] == (0.5, 0.95)
    assert found["lr"] / (1 - mean) == pytest.approx(0.01 * ranks ** (3 / 8))
    assert found["lr"] * found["weight_decay"] / (1 - mean) == pytest.approx(0.01 * 0.1)
    assert "weight_decay" not in local_hyperparameters(
        asked, Rule.ADAM, ranks, mean, is_decoupled=False
    )


def test_a_group_that_has_no_momentum_to_give_does_not_take_that_of_the_others():
    other = {"lr": 0.1, "momentum": 0.9}
    groups = [({"momentum": 0.9}, Rule.SGD), (other, Rule.UNCHANGED)]
    assert default_outer_momentum(groups, 4, "auto") == 0.8
    assert max_outer_momentum(other, Rule.UNCHANGED, 4) == 0
    assert local_hyperparameters(other, Rule.UNCHANGED, 4, 0, is_decoupled=False) == {}


def test_muon_is_scaled_like_adam_and_keeps_more_of_its_momentum():
    muon = {"lr": 0.02, "momentum": 0.95, "ns_steps": 5}
    assert default_outer_momentum([(muon, Rule.MUON)], 4, "auto") == 0.65
    assert local_hyperparameters(muon, Rule.MUON, 4, 0.65, is_decoupled=True) == {
        "lr": pytest.approx(0.02 * 4**0.375 * 0.35),
        "momentum": 0.85,
    }
    assert "momentum" not in local_hyperparameters(muon, Rule.MUON, 4, 0.0, is_decoupled=True)


@pytest.mark.parametrize("ranks", [2, 8, 64])
@pytest.mark.parametrize(
    ("group", "rule"), [({"betas": (0.9, 0.999)}, Rule.ADAM), ({"momentum": 0.9}, Rule.SGD)]
)
def test_local_steps_of_bfloat16_parameters_are_not_shortened(group, rule, ranks):
    group = group | {"lr": 1.0, "params": [torch.ones(3, dtype=torch.bfloat16, requires_grad=True)]}
    local = group | local_hyperparameters(
        group, rule, ranks, default_outer_momentum([(group, rule)], ranks, "auto"), True
    )
    assert local["lr"] > 0.999
    assert local.get("momentum") == group.get("momentum")


def outer_momentum(settings: TrainSettings) -> float:
    return getattr(make_algorithm(settings).settings, "outer_momentum", 0.0)


@pytest.mark.parametrize(
    ("given_", "ranks", "mean"),
    [
        ({}, 0.5, 0.8),
        ({"momentum": 0.95}, 0.5, 0.9),
        ({"momentum": 0.3}, 0.3, 0.0),
        ({"fragments": 4}, 0.5, 0.8),
        ({"fragments": 3}, 0.9, 0.0),
        ({"fragments": 1}, 0.9, 0.0),
        ({"outer_momentum": 0}, 0.9, 0.0),
        ({"ranks": 1}, 0.9, 0.0),
        ({"ranks": 2}, 0.5, 0.8),
        ({"outer_momentum": 0.9, "momentum": 0}, 0.0, 0.9),
        ({"algorithm": "sync_sgd"}, 0.9, 0.0),
        ({"algorithm": "diloco"}, 0.9, 0.9),
    ],
)
def test_settings_split_momentum_for_lasgd_alone_and_only_where_it_is_cut(given_, ranks, mean):
    settings = TrainSettings.model_validate(given_)
    if settings.supports_outer_momentum:
        local, _ = split_sgd_momentum(settings.momentum, settings.replicas, settings.fragments, {})
        assert local == pytest.approx(ranks)
    assert outer_momentum(settings) == pytest.approx(mean)


def test_auto_does_not_go_below_the_least_number_of_fragments_with_it():
    assert make_algorithm(TrainSettings()).fragments("auto", 100) == 4
    assert make_algorithm(TrainSettings(outer_momentum=0)).fragments("auto", 100) == 1
    assert make_algorithm(TrainSettings(outer_momentum=0)).fragments("auto", 10**6) == 4
