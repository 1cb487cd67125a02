"""An optimizer is adapted by the rule of its class, and one without a rule is left unchanged."""

from __future__ import annotations

import pytest
import torch

from lasgd.common.errors import ConfigurationError
from lasgd.core.status.weighting import LocalScaling
from lasgd.core.update_rule.outer_momentum import (
    RULES,
    Rule,
    check_momentum,
    class_name,
    default_outer_settings,
    groups_with_rules,
    rule_of,
)
from lasgd.runtime.optimizer.hyperparameters import HyperparameterOverride
from shared.reporting import read_results

VALUES = {"lr": 0.1, "betas": (0.9, 0.999), "momentum": 0.9, "dampening": 0, "weight_decay": 0.1}


class Unknown(torch.optim.Optimizer):
    """Has the keys of both Adam and SGD, and records the values with which it steps."""

    def __init__(self, parameters):
        super().__init__(parameters, VALUES)
        self.used = {}

    def step(self, closure=None):
        self.used = {name: self.param_groups[0][name] for name in VALUES}


def weights():
    return [torch.nn.Parameter(torch.ones(2, 2))]


@pytest.mark.parametrize("name", [name for name in RULES if name.startswith("torch.")])
def test_the_table_names_classes_that_torch_has(name):
    if name == "torch.Muon" and torch.__version__ < "2.9":
        pytest.skip("before 2.9, PyTorch has no Muon")
    kind = getattr(torch.optim, name.removeprefix("torch."))
    assert rule_of(kind(weights())) is RULES[name]


def test_the_table_agrees_with_the_stored_measurements():
    for figures in read_results()["optimizer_classes"]["figures"].values():
        assert RULES.get(figures["class"], Rule.UNCHANGED).name == figures["rule"]


def test_a_class_of_another_package_does_not_get_the_rule_of_its_namesake():
    assert rule_of(type("AdamW", (Unknown,), {})(weights())) is Rule.UNCHANGED


def test_a_subclass_has_the_rule_of_its_base_unless_it_overrides_step():
    class Configured(torch.optim.AdamW):
        pass

    class Overriding(torch.optim.AdamW):
        def step(self, closure=None):
            return super().step(closure)

    class InheritsOverride(Overriding):
        pass

    assert rule_of(Configured(weights())) is Rule.ADAM
    assert rule_of(InheritsOverride(weights())) is Rule.UNCHANGED
    assert rule_of(Overriding(weights())) is Rule.UNCHANGED


def test_the_wrapper_that_torch_puts_around_an_inherited_step_is_no_override(monkeypatch):
    # As in bitsandbytes, many classes inherit one `step`, and not all of them have a rule.
    class Base(torch.optim.Optimizer):
        def step(self, closure=None):
            pass

    class Measured(Base):
        pass

    class Derived(Measured):
        pass

    class Sibling(Base):
        pass

    monkeypatch.setitem(RULES, class_name(Measured), Rule.ADAM)
    rules = [rule_of(kind(weights(), {})) for kind in (Derived, Measured, Sibling, Derived)]
    assert Derived.step is not Measured.step
    assert rules == [Rule.ADAM, Rule.ADAM, Rule.UNCHANGED, Rule.ADAM]


@pytest.mark.parametrize("limits_momentum", [False, True])
def test_an_unknown_class_steps_with_the_users_values_beside_an_adapted_one(limits_momentum):
    parameters = weights()
    unknown = Unknown(parameters)
    override = HyperparameterOverride(
        [unknown, torch.optim.AdamW(weights())],
        lambda: LocalScaling(4, lr_scale=1.25, is_sparse=True),
        outer_momentum=0.65,
        limits_momentum=limits_momentum,
    )
    unknown.step()
    assert unknown.used == VALUES
    assert override.outer_momentum_of(parameters[0]) == 0
    assert "Unknown with your hyperparameters and no outer" in override.describe(unknown, 0)


def test_weighting_by_shard_scales_the_learning_rate_of_an_unknown_class():
    unknown = Unknown(weights())
    scaling = LocalScaling(4, lr_scale=2.0, is_by_shard=True)
    HyperparameterOverride([unknown], lambda: scaling, outer_momentum=0.0)
    unknown.step()
    assert unknown.used == VALUES | {"lr": 0.2}


def test_an_unknown_class_gets_no_outer_momentum_and_refuses_a_given_one():
    groups = groups_with_rules([Unknown(weights())])
    assert default_outer_settings(groups, 16, "auto") == {"outer_momentum": 0.0, "boost": 0.0}
    check_momentum(groups, 0.0)
    with pytest.raises(ConfigurationError, match="no rule for this optimizer's class"):
        check_momentum(groups, 0.5)
