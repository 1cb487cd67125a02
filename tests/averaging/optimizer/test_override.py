"""Optimizers step with a rank's hyperparameters, and their users see only their own."""

import copy

import pytest
import torch

from lasgd.averaging.optimizer.override import HyperparameterOverride
from lasgd.averaging.update_rule.hyperparameters import NOISE_EXPONENT, Conditions
from lasgd.errors import ConfigurationError
from observed_steps import observe_steps

CONDITIONS = Conditions(ranks=2 ** (1 / NOISE_EXPONENT), members=8)
"""So many ranks that Adam's steps are twice as long."""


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
        (torch.optim.SGD, {"lr": 0.1}, {"lr": 0.02}),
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
    HyperparameterOverride([optimizer], lambda: CONDITIONS, outer_momentum=0.8)
    reference = stepped(*made(kind, **ranks_own))
    assert torch.allclose(stepped(weight, optimizer), reference, rtol=1e-6)
    assert {name: optimizer.param_groups[0][name] for name in users} == before


def test_schedulers_change_the_users_hyperparameters_and_steps_follow():
    weight, optimizer = made(torch.optim.AdamW, lr=0.8, weight_decay=0.0)
    # 2 * 0.5: the learning rate stays
    HyperparameterOverride([optimizer], lambda: CONDITIONS, outer_momentum=0.5)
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
    HyperparameterOverride([optimizer], lambda: CONDITIONS, outer_momentum=0.8)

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
        HyperparameterOverride([each], lambda: CONDITIONS, outer_momentum=0.8)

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
    HyperparameterOverride([optimizer], lambda: CONDITIONS, outer_momentum=0.8)
    stepped(weight, optimizer)
    assert optimizer.param_groups[0]["lr"] is rate
    assert rate == 0.1


def test_closed_it_leaves_the_optimizer_alone():
    weight, optimizer = made(torch.optim.SGD, lr=0.1, momentum=0.9)
    steps = HyperparameterOverride([optimizer], lambda: CONDITIONS, outer_momentum=0.8)
    steps.close()
    steps.close()
    assert torch.equal(
        stepped(weight, optimizer), stepped(*made(torch.optim.SGD, lr=0.1, momentum=0.9))
    )


class Foreign(torch.optim.Optimizer):
    """Records the groups with which it steps."""

    lasgd_family = "adamw"

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 1.0, "betas": (0.9, 0.99)})

    def step(self, closure=None):
        self.used = [(group["lr"], len(group["params"])) for group in self.param_groups]


class Subclass(torch.optim.AdamW):
    def __init__(self, parameters):
        super().__init__(parameters, lr=1.0)

    def _init_group(self, group, *_):
        self.used = [(each["lr"], len(each["params"])) for each in self.param_groups]


class SubclassWithStep(Subclass):
    step = Foreign.step


@pytest.mark.parametrize(
    ("kind", "used", "momentum"),
    [
        (Subclass, [(0.5, 2), (2.0, 1)], 0.75),
        (SubclassWithStep, [(2.0, 3)], 0),
        (Foreign, [(2.0, 3)], 0),
    ],
)
def test_a_written_parameter_takes_full_steps_alone_or_else_with_its_group(kind, used, momentum):
    named = {name: torch.nn.Parameter(torch.ones(2)) for name in "abc"}
    optimizer = kind(named.values())
    conditions = CONDITIONS._replace(written=["b"])
    override = HyperparameterOverride([optimizer], lambda: conditions, parameters=named)
    for parameter in named.values():
        parameter.grad = torch.ones(2)
    optimizer.step()
    optimizer.step()
    assert optimizer.used == [pytest.approx(group) for group in used]
    assert override.outer_momentum_of(named["a"]) == momentum
    assert optimizer.param_groups[0]["params"] == list(named.values())


def test_a_group_has_no_outer_momentum_while_its_rate_is_zero():
    weight, optimizer = made(torch.optim.AdamW, lr=0.1)
    override = HyperparameterOverride([optimizer], lambda: CONDITIONS)
    momenta = []
    for rate in (0.1, 0, 0.1):
        optimizer.param_groups[0]["lr"] = rate
        stepped(weight, optimizer)
        momenta.append(override.outer_momentum_of(weight))
    assert momenta == [0.75, 0, 0.75]


@pytest.mark.parametrize(
    ("factor", "is_sparse", "limited"),
    [(0.01, False, 0.01), (0.9, False, 0.75), (0.01, True, 0.75)],
)
@pytest.mark.parametrize("kind", [float, torch.tensor])
def test_the_outer_momentum_falls_as_fast_as_the_rate_for_a_cycle(kind, factor, is_sparse, limited):
    weight, optimizer = made(torch.optim.AdamW, lr=kind(0.1))
    conditions = CONDITIONS._replace(cycle_steps=4, is_sparse=is_sparse)
    override = HyperparameterOverride([optimizer], lambda: conditions)
    stepped(weight, optimizer)
    optimizer.param_groups[0]["lr"] *= factor
    momenta = []
    for _ in range(7):
        stepped(weight, optimizer, steps=1)
        momenta.append(override.outer_momentum_of(weight))
    assert momenta == pytest.approx([limited] * 5 + [0.75] * 2)


def test_a_parameter_has_no_outer_momentum_once_it_is_frozen():
    frozen, trained = (torch.nn.Parameter(torch.ones(2)) for _ in range(2))
    optimizer = torch.optim.AdamW([frozen, trained])
    override = HyperparameterOverride([optimizer], lambda: CONDITIONS)
    frozen.requires_grad_(False)
    stepped(trained, optimizer)
    assert [override.outer_momentum_of(each) for each in (frozen, trained)] == [0, 0.75]


def test_an_alias_of_a_parameter_with_new_memory_has_its_outer_momentum_after_a_step():
    weight, optimizer = made(torch.optim.AdamW, lr=0.1)
    override = HyperparameterOverride([optimizer], lambda: CONDITIONS)
    weight.data = weight.data.clone()
    override.outer_momentum_of(weight.detach())
    stepped(weight, optimizer)
    assert override.outer_momentum_of(weight.detach()) == 0.75


def test_moments_are_fitted_once_although_the_groups_have_changed():
    weights = [torch.nn.Parameter(torch.ones(2)) for _ in range(2)]
    optimizer = torch.optim.AdamW([{"params": [each]} for each in weights])
    override = HyperparameterOverride([optimizer], lambda: CONDITIONS)
    for weight in weights:
        weight.grad = torch.ones(2)
    optimizer.step()
    del optimizer.param_groups[0]
    override.fit_moments()
    optimizer.step()
    moment = optimizer.state[weights[1]]["exp_avg"]
    assert moment.tolist() == [0.75, 0.75]
    override.fit_moments()
    assert moment.tolist() == [0.75 / 4, 0.75 / 4]


def test_an_optimizer_that_sets_its_own_learning_rate_keeps_it_and_gets_no_outer_momentum():
    class Scheduled(torch.optim.SGD):
        def step(self, closure=None):
            self.param_groups[0]["lr"] = 0.25
            return super().step(closure)

    reference = stepped(*made(torch.optim.SGD, lr=0.25))
    weight, optimizer = made(Scheduled, lr=1.0)
    override = HyperparameterOverride([optimizer], lambda: CONDITIONS)
    assert torch.equal(stepped(weight, optimizer), reference)
    assert override.outer_momentum_of(weight) == 0


class Halving(torch.optim.SGD):
    first_step = 0

    def step(self, closure=None):
        self.first_step -= 1
        if self.first_step < 0:
            self.param_groups[0]["lr"] *= 0.5
        return super().step(closure)


@pytest.mark.parametrize("make_rate", [float, torch.tensor])
def test_a_schedule_within_the_step_begins_with_the_users_learning_rate(make_rate):
    weight, optimizer = made(Halving, lr=make_rate(1.0))
    override = HyperparameterOverride([optimizer], lambda: CONDITIONS)
    stepped(weight, optimizer)
    assert optimizer.param_groups[0]["lr"] == 1 / 16
    assert override.outer_momentum_of(weight) == 0


def test_a_step_that_changes_an_adapted_learning_rate_stops_with_the_remedy():
    weight, optimizer = made(Halving, lr=1.0)
    optimizer.first_step = 2
    HyperparameterOverride([optimizer], lambda: CONDITIONS)
    with pytest.raises(ConfigurationError, match="LASGD_OPTIMIZER_FAMILY=Halving=unchanged"):
        stepped(weight, optimizer)


def test_an_unknown_class_is_left_unchanged_and_the_description_says_how_to_name_it():
    weights = [torch.nn.Parameter(torch.ones(2)) for _ in range(2)]
    optimizers = [torch.optim.Rprop(weights[:1]), torch.optim.AdamW(weights[1:])]
    override = HyperparameterOverride(optimizers, lambda: CONDITIONS)
    assert list(map(override.outer_momentum_of, weights)) == [0, 0.75]
    description = override.describe(CONDITIONS)
    assert "LASGD_OPTIMIZER_FAMILY=Rprop=FAMILY" in description
    assert "AdamW with lr x 0.5, betas (0.9, 0.999) -> (0.5, 0.999)" in description


def test_the_description_has_the_users_values_even_within_a_step():
    weight, optimizer = made(torch.optim.AdamW)
    descriptions = []
    observe_steps(optimizer, lambda: descriptions.append(override.describe(CONDITIONS)))
    override = HyperparameterOverride([optimizer], lambda: CONDITIONS)
    stepped(weight, optimizer, steps=1)
    assert descriptions == [override.describe(CONDITIONS)]


def test_a_step_that_may_be_compiled_sees_few_distinct_constants_while_speeds_vary():
    weight, optimizer = made(torch.optim.AdamW, lr=torch.tensor(0.1), foreach=False)
    conditions = Conditions(ranks=2, members=2)
    HyperparameterOverride([optimizer], lambda: conditions)
    decays = set()
    observe_steps(optimizer, lambda: decays.add(optimizer.param_groups[0]["weight_decay"]))
    for speed in range(1, 21):
        conditions = conditions._replace(ranks=1 + speed / 20)
        stepped(weight, optimizer, steps=1)
    expected = [0.01 / ranks**NOISE_EXPONENT for ranks in (2, 2**0.5, 1)]
    assert sorted(decays) == pytest.approx(expected)
