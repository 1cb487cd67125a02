"""What the drop-in knows about an optimizer's step."""

import contextlib

import pytest
import torch

from lasgd.ddp.checks.lockstep import CallLog
from lasgd.ddp.checks.optimizers import OptimizerWatch
from lasgd.system.threads import TrainingThread


def test_a_closure_that_raises_ends_the_step_so_that_a_save_can_pause():
    weights = [torch.ones(1, requires_grad=True)]
    calls = CallLog([0], TrainingThread())
    watch = OptimizerWatch(lambda: weights, lambda: None, lambda: None, lambda _: None, calls)

    def closure():
        assert watch.is_stepping
        raise MemoryError

    with contextlib.closing(watch), pytest.raises(MemoryError):
        torch.optim.SGD(weights).step(closure)
    assert not watch.is_stepping
