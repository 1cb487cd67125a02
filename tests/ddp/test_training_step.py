"""The drop-in's step on one rank, whose peers are left out."""

from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from lasgd.ddp.choice.decision import Event
from lasgd.ddp.program.optimizer_watch import OptimizerWatch
from lasgd.ddp.program.wrapped_models import WrappedModel, WrappedModels
from lasgd.ddp.ranks.call_log import CallLog
from lasgd.ddp.training.step import TrainingStep
from lasgd.system.threads import TrainingThread


@pytest.fixture
def training():
    module = torch.nn.Linear(1, 1)
    run = mock.MagicMock(models=WrappedModels())
    run.optimizers = OptimizerWatch(run.models, CallLog([0], TrainingThread()))
    run.models.add(WrappedModel("auto", mock.Mock(), module, list(module.parameters())))
    step = TrainingStep(run, lambda _: None)
    yield SimpleNamespace(step=step, watch=run.optimizers, weights=list(module.parameters()))
    step.close()


def test_a_closure_that_raises_ends_the_step_so_that_a_save_can_pause(training):
    def closure():
        assert training.watch.is_stepping and not training.watch.is_in_step
        raise MemoryError

    with pytest.raises(MemoryError):
        torch.optim.SGD(training.weights).step(closure)
    assert not training.watch.is_stepping


def test_only_the_steps_of_the_wrappers_optimizers_count_and_none_gets_a_hook(training):
    own, other = torch.optim.SGD(training.weights), torch.optim.SGD([torch.ones(1)])
    for optimizer in (own, other) * 2:
        optimizer.step()
    assert list(map(training.watch.count_steps, (own, other))) == [2, 0]
    assert not own._optimizer_step_pre_hooks and not own._optimizer_step_post_hooks


def test_the_hooks_of_the_program_are_a_part_of_the_step(training):
    optimizer = torch.optim.SGD(training.weights)
    seen = []
    optimizer.register_step_pre_hook(lambda *_: seen.append(training.watch.is_in_step))
    optimizer.register_step_post_hook(lambda *_: seen.append(training.watch.is_in_step))
    optimizer.step()
    assert seen == [True, True] and not training.watch.is_in_step


def test_an_averaging_that_has_failed_to_begin_leaves_nothing_behind(training):
    (model,) = training.step.run.models
    model.is_averaged = True
    training.watch.begin_averaging([])
    training.step.switch.move(Event.CHANGE)
    assert not model.is_averaged and not training.watch.is_averaging


def test_an_optimizer_that_is_initialized_again_is_still_observed(training):
    optimizer = torch.optim.SGD(training.weights)
    optimizer.step()
    optimizer.__init__(training.weights)
    optimizer.step()
    assert training.watch.count_steps(optimizer) == 2
