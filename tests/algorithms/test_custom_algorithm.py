"""An algorithm that the user registers, against its equations."""

import pytest
import torch

from lasgd.algorithms import registry
from lasgd.errors import ConfigurationError
from local_sgd import LOCAL_SGD
from quadratics import Run

pytestmark = pytest.mark.usefixtures("with_local_sgd")

TARGETS = [[-2.0, 1.0], [0.5, 3.0], [4.5, -1.0]]
START = [[1.0, 0.0], [0.0, 2.0], [-1.0, 1.0]]
LR = 0.15


@pytest.mark.parametrize("every", [1, 4])
def test_local_sgd_by_its_equations(every):
    targets = torch.tensor(TARGETS, dtype=torch.float64)
    xs = torch.tensor(START, dtype=torch.float64)
    for _ in range(12 // every):
        stepped = targets + (xs - targets) * (1 - LR) ** every
        xs = stepped.mean(0).expand_as(xs)
    ended = Run("local_sgd", TARGETS, start=START, steps=12, lr=LR, steps_per_round=every)
    torch.testing.assert_close(ended.xs, xs, rtol=0, atol=1e-12)


def test_a_name_cannot_be_registered_twice():
    with pytest.raises(ConfigurationError, match="there is an algorithm 'local_sgd' already"):
        registry.add(LOCAL_SGD)
