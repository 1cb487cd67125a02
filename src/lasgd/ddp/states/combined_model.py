"""Presents the wrappers of a program to the averager as one model."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.averaging.optimizer.inspection import (
    check_optimizers,
    has_torch_step,
    optimizer_parameters,
)
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.averaging.update_rule.families import family_of
from lasgd.ddp.checks.unaveraged import Watched, read_buffer
from lasgd.ddp.program.wrapped_models import WrappedModel
from lasgd.errors import ConfigurationError
from lasgd.system.torch_distributed import is_dtensor, local_tensor


def combine(models: Sequence[WrappedModel], optimizers: Sequence[Optimizer]) -> Any:
    """Returns one module with all parameters of the optimizers, of which it ignores the local ones.

    Like DDP, it refers to the tensors themselves, so the program may rename them, as pruning does.
    It has no buffers: running statistics must fit their replica, and unaveraged.py has the others.
    """
    names = {}
    for index, wrapped in enumerate(models):
        suffix = f" of wrapper {index}" if index else ""
        current_names: Any = {each: name for name, each in wrapped.module.named_parameters()}
        for position, parameter in enumerate(wrapped.parameters):
            names[parameter] = current_names.get(parameter, str(position)) + suffix

    stepped = dict.fromkeys(optimizer_parameters(optimizers))
    averaged = {name: each for each, name in names.items() if each in stepped}
    local = {f"local {index}": each for index, each in enumerate(stepped) if each not in names}
    model: Any = nn.Module()
    model._parameters.update(averaged | local)
    model._ddp_params_and_buffers_to_ignore = list(local)
    return model


def find_dropped(models: Sequence[WrappedModel], optimizers: Sequence[Optimizer]) -> list[Tensor]:
    """Returns the tensors that earlier local steps may have left different, and none will mend."""
    stepped = set(optimizer_parameters(optimizers))
    drifted = (each for one in models if one.has_drifted for each in one.parameters)
    return [local_tensor(each) for each in drifted if each not in stepped]


def find_unstepped(models: Sequence[WrappedModel], optimizers: Sequence[Optimizer]) -> list[Tensor]:
    """Returns the weights that the plain program keeps equal, and that are not averaged."""
    stepped = set(optimizer_parameters(optimizers))
    unstepped = [each for one in models for each in one.parameters if each not in stepped]
    return unstepped + [each for one in models for each in one.find_frozen()]


def find_buffers(models: Sequence[WrappedModel]) -> list[Watched]:
    """Returns the buffers that the plain program keeps equal."""
    return [
        Watched(f"buffers, such as {name!r},", functools.partial(read_buffer, *place))
        for wrapped in models
        for name, place in wrapped.find_buffers().items()
    ]


def unwrap_shards(model: Any) -> dict[str, Tensor]:
    """Replaces the DTensors of a combined `model` with their local shards, and returns them."""
    sharded = {name: each for name, each in model._parameters.items() if is_dtensor(each)}
    model._parameters.update({name: local_tensor(each).detach() for name, each in sharded.items()})
    return sharded


@contextlib.contextmanager
def unfrozen(models: Iterable[WrappedModel]) -> Iterator[None]:
    """Makes the averager include the parameters that the program has frozen only for now."""
    frozen = [each for one in models for each in one.parameters if not each.requires_grad]
    try:
        for parameter in frozen:
            parameter.requires_grad_(True)
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad_(False)


def find_unsupported(models: Sequence[WrappedModel], optimizers: Sequence[Optimizer]) -> str:
    """Returns why the averager would refuse these arguments, or ""."""
    if len({each.grid for each in models}) > 1:
        return "the program trains a sharded model along with a DDP wrapper"
    model = combine(models, optimizers)
    try:
        check_optimizers(optimizers)
        if models[0].grid and (problem := _find_unsupported_shards(model, optimizers)):
            return problem
        unwrap_shards(model)
        FlatLayout(model, model.parameters())
    except ConfigurationError as error:
        return str(error)
    return ""


def _find_unsupported_shards(model: Any, optimizers: Sequence[Optimizer]) -> str:
    local = [model._parameters[name] for name in model._ddp_params_and_buffers_to_ignore]
    if any(each.requires_grad for each in local):  # each machine would clip their gradients its way
        return "the optimizer also updates parameters that fully_shard does not manage"
    for optimizer in optimizers:
        if family_of(optimizer).momentum == "none" and not has_torch_step(optimizer):
            return f"the optimizer {type(optimizer).__name__} cannot be averaged on shards"
    return ""
