"""What an optimizer does to the weights besides adding its update is not amplified."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import _get_current_dispatch_mode

import lasgd
from faults.scripts import Machine, run_script
from lasgd.library.core.optimizer_rules import RULES, Rule, class_name
from lasgd.library.runtime.optimizer.projection_probe import PROBE_INTERVAL_STEPS, ProjectionProbe

MASK = torch.arange(32) % 4 == 0


class Constrained(torch.optim.Optimizer):
    """SGD with momentum, which calls `constrain` with its first parameter after every update."""

    def __init__(self, parameters, constrain: Callable[[Tensor], object]):
        super().__init__(parameters, {"lr": 1e-3, "momentum": 0.9, "dampening": 0})
        self.constrain = constrain

    @torch.no_grad()
    def step(self, closure=None):
        if closure is not None:
            closure()
        (group,) = self.param_groups
        for parameter in group["params"]:
            velocity = self.state[parameter].setdefault("velocity", torch.zeros_like(parameter))
            velocity.mul_(group["momentum"]).add_(parameter.grad)
            parameter.sub_(velocity, alpha=group["lr"])
        self.constrain(group["params"][0])


def create_model() -> nn.ParameterList:
    model = nn.ParameterList(torch.ones(32, 32) for _ in range(2))
    for parameter in model:
        parameter.grad = -torch.ones_like(parameter)
    return model


def probed(constrain: Callable[[Tensor], object], is_sparse: bool = False):
    """Returns an optimizer with a probe, and the indices of the parameters in each report."""
    model = create_model()
    optimizer = Constrained(model.parameters(), constrain)
    indices = {parameter: index for index, parameter in enumerate(model)}
    reports = []
    ProjectionProbe(
        optimizer,
        report=lambda parameters: reports.append([indices[p] for p in parameters]),
        is_sparse=lambda: is_sparse,
    )
    return optimizer, reports


CONSTRAINTS = {
    "mask": lambda p: p.data.mul_(MASK),
    "foreach mask": lambda p: torch._foreach_mul_([p], [MASK]),
    "clamp": lambda p: p.clamp_(-1, 1),
    "out": lambda p: torch.clamp(p, -1, 1, out=p),
    "unit norm": lambda p: p.div_(p.norm(dim=1, keepdim=True)),
    "proximal": lambda p: p.copy_(nn.functional.softshrink(p, 0.01)),
    "rows": lambda p: p[:4].zero_(),
    "index": lambda p: p.__setitem__(MASK, 0.0),
    "assignment": lambda p: setattr(p, "data", p.clamp(-1, 1)),
}

UPDATES = {
    "weight decay": lambda p: p.mul_(0.99),
    "foreach weight decay": lambda p: torch._foreach_mul_([p], 0.99),
    "adam": lambda p: p.addcdiv_(p.grad, p.grad.abs(), value=-0.1),
    "copy of itself": lambda p: p.data.copy_(p.data.float()),
    "gradient clipping": lambda p: p.grad.clamp_(-1, 1),
    "sparse gradient": lambda p: p.add_(p.grad.to_sparse().div_(2)),
}


@pytest.mark.parametrize("name", [*CONSTRAINTS, *UPDATES])
def test_constraints_are_reported_and_updates_are_not(name):
    optimizer, reports = probed((CONSTRAINTS | UPDATES)[name])
    optimizer.step()
    optimizer.step()
    assert reports == [[0] if name in CONSTRAINTS else []]


@pytest.mark.parametrize(("is_sparse", "probes"), [(False, 1), (True, 3)])
def test_only_sparse_rounds_make_the_probe_observe_more_than_one_step(is_sparse, probes):
    modes = []
    optimizer, _ = probed(lambda _: modes.append(_get_current_dispatch_mode()), is_sparse)
    for _ in range(3 * PROBE_INTERVAL_STEPS):
        optimizer.step()
    assert len(modes) - modes.count(None) == probes


def test_a_closure_is_not_observed():
    modes = []
    optimizer, reports = probed(CONSTRAINTS["clamp"])
    for _ in range(2):
        optimizer.step(lambda: modes.append(_get_current_dispatch_mode()))
    assert modes == [None, None] and reports == [[0]]


def test_a_step_that_has_raised_is_observed_again():
    optimizer, reports = probed(id)
    optimizer.step()
    optimizer.constrain = lambda _: 1 / 0
    with pytest.raises(ZeroDivisionError):
        optimizer.step()
    optimizer.constrain = CONSTRAINTS["clamp"]
    optimizer.step()
    assert reports == [[0]] and _get_current_dispatch_mode() is None


@pytest.mark.slow
@pytest.mark.parametrize("first_masked_step", [0, 20])
def test_an_optimizer_that_masks_in_its_step_trains_in_sparse_rounds(
    first_masked_step, monkeypatch
):
    monkeypatch.setitem(RULES, class_name(Constrained), Rule.SGD)  # for outer momentum

    def script(machine: Machine) -> nn.ParameterList:
        model = create_model()
        optimizer = Constrained(model.parameters(), id)
        config = lasgd.AveragingConfig(wire="sparse")
        with lasgd.attach(model, optimizer, samples=200, batch_size=1, config=config) as averaging:
            for step, _ in enumerate(averaging.batches(range(1000))):
                machine.compute()
                if step == first_masked_step:
                    optimizer.constrain = CONSTRAINTS["mask"]
                optimizer.step()
        return model

    masked, _ = run_script(script, (0.4, 0.5)).values[0]
    assert not masked[:, ~MASK].any()
    # Each of 100 steps adds 0.01, except for about 10 while momentum builds up. A late mask costs
    # that again when outer momentum ends, and at most the steps until the next probe.
    lost_steps = 10
    if first_masked_step:
        lost_steps += 10 + PROBE_INTERVAL_STEPS
    assert 1.99 - 0.01 * lost_steps < masked[:, MASK].mean() < 2.0
