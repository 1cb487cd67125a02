"""Finds out on all ranks whether a program can be averaged, just before that would begin."""

from __future__ import annotations

from typing import NamedTuple
from zlib import crc32

from torch.optim import Optimizer

from lasgd.averaging.optimizer.inspection import optimizer_parameters
from lasgd.ddp.checks.optimizer_support import Check, agree
from lasgd.ddp.program.context import RunContext
from lasgd.ddp.program.optimizer_watch import select
from lasgd.ddp.program.wrapped_models import WrappedModel
from lasgd.ddp.states.combined_model import find_unsupported


class Program(NamedTuple):
    """What would be averaged."""

    models: list[WrappedModel]
    optimizers: list[Optimizer]
    check: Check
    """The joint result of all ranks."""


def wait_examined(run: RunContext, is_forced: bool) -> Program:
    """Examines the models and their optimizers. Collective. Raises ConfigurationError."""
    optimizers, check = run.optimizers.check(is_forced)
    # A wrapper without an optimizer, such as a teacher, stays as it is.
    trained = [each for each in run.models if select(each.parameters, optimizers)]
    if trained:
        obstacle = max(each.find_obstacle() for each in trained)
        obstacle = obstacle or run.models.obstacle or find_unsupported(trained, optimizers)
        stepped = set(optimizer_parameters(optimizers))
        positions = bytes(each in stepped for model in trained for each in model.parameters)
        check = check._replace(obstacle=obstacle or check.obstacle, parameters=crc32(positions))
    if any(each.find_need_for_exact() for each in trained or run.models):
        check = check._replace(needs_exact=True)
    checks = run.cluster.wait_gathered("the program", check, Check)
    return Program(trained, optimizers, agree(checks))
