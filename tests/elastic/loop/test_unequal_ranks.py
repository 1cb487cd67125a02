"""Slow or late ranks do not hold back a fast one, whichever optimizer the script has."""

from functools import partial

import pytest
import torch

import lasgd
from faults.scripts import Machine, run_script

STEPS = 200
STEP_S = (0.1, 1.0)
OPTIMIZERS = {
    "SGD": torch.optim.SGD,
    "SGD with momentum": partial(torch.optim.SGD, momentum=0.9),
    "RMSprop": torch.optim.RMSprop,
}


class Slope:
    """A model whose gradient is constant, so that its weights measure the progress."""

    def __init__(self, optimizer: str, size: int = 8):
        self.model = torch.nn.ParameterList([torch.zeros(size)])
        self.optimizer = OPTIMIZERS[optimizer](self.model.parameters(), lr=0.01)

    def step(self) -> None:
        self.model[0].sum().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    @property
    def distance(self) -> float:
        return -self.model[0].mean().item()


def progress_relative_to_the_fast_rank_alone(optimizer: str, adapt_steps: bool) -> float:
    def script(machine: Machine) -> float:
        slope = Slope(optimizer)
        options = {"seconds": STEPS * STEP_S[0], "batch_size": 1, "adapt_steps": adapt_steps}
        with lasgd.attach(slope.model, slope.optimizer, **options) as averaging:
            while not averaging.finished:
                machine.compute()
                slope.step()
        return slope.distance

    alone = Slope(optimizer)
    for _ in range(STEPS):
        alone.step()
    return run_script(script, STEP_S).values[0] / alone.distance


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_the_mean_keeps_up_with_the_fastest_rank(optimizer):
    # The speeds are unknown during the first steps, which costs a little.
    assert 0.85 < progress_relative_to_the_fast_rank_alone(optimizer, adapt_steps=True) < 1.15


def test_without_adapted_steps_every_step_has_the_same_weight():
    progress = progress_relative_to_the_fast_rank_alone("SGD", adapt_steps=False)
    assert progress == pytest.approx((1 + 0.1) / 2, abs=0.03)


@pytest.mark.parametrize(("late_steps", "warnings"), [(5, 0), (0.8 * STEPS, 1), (1.5 * STEPS, 1)])
def test_a_rank_that_is_late_for_much_of_the_run_causes_a_warning(late_steps, warnings):
    def script(machine: Machine) -> float:
        slope = Slope("SGD with momentum")
        with lasgd.attach(slope.model, slope.optimizer, seconds=20, batch_size=1) as averaging:
            machine.compute(late_steps * machine.index)
            while not averaging.finished:
                machine.compute()
                slope.step()
        return slope.distance

    results = run_script(script, (0.1, 0.1))
    assert results.values[0] == results.values[1] > 0
    assert sum("round 1 was held up" in warning for warning in results.warnings) == warnings
