"""What a short trial with helpers leaves in the main program's optimizer."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from lasgd.launcher.instrumentation.optimizer_state import restore_second_moments


@pytest.mark.parametrize(("whole_steps", "divided_steps"), [(0, 60), (30, 60), (600, 60)])
def test_second_moments_return_to_those_of_whole_batches(whole_steps, divided_steps):
    weights = torch.zeros(3)
    optimizer = torch.optim.Adam([weights])
    ranks = 2
    for step in range(whole_steps + divided_steps):
        # The gradient of a part is larger by the factor that the learning rate compensates.
        weights.grad = torch.full((3,), 1.0 if step < whole_steps else ranks ** (3 / 8))
        optimizer.step()

    restore_second_moments(SimpleNamespace(optimizers=[optimizer]), ranks, divided_steps)

    mean_square = optimizer.state[weights]["exp_avg_sq"] / (1 - 0.999 ** (step + 1))
    # A geometric mean stands in for the arithmetic one, which differs by up to 3.4 %.
    assert mean_square.tolist() == pytest.approx([1.0] * 3, rel=0.035)
