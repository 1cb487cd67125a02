"""What can be told from an optimizer and its class."""

from __future__ import annotations

import gc
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lasgd.averaging.update_rule import families
from lasgd.errors import ConfigurationError


def optimizer_parameters(optimizers: Iterable[Optimizer]) -> list[Tensor]:
    """Returns the parameters of all groups of all `optimizers`."""
    parameters = []
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            parameters += group["params"]
    return parameters


def inherits_torch_step(optimizer: Optimizer) -> bool:
    """Returns whether an optimizer is one of `torch.optim`, or inherits `step` from one."""
    return type(optimizer).step.__module__.startswith("torch.optim")


def has_torch_step(optimizer: Optimizer) -> bool:
    """Returns whether an optimizer `inherits_torch_step`, or behaves like one that does.

    lasgd's own view of a ZeRO optimizer does.
    """
    return getattr(optimizer, "is_view", False) or inherits_torch_step(optimizer)


def has_known_step(optimizer: Optimizer) -> bool:
    """Returns whether `step` is known neither to communicate nor to set the learning rate."""
    return has_torch_step(optimizer) or families.class_name(type(optimizer)) in families.CLASSES


def find_instances(kind: type | tuple[type, ...]) -> list[Any]:
    """Returns all objects of this process that are instances of `kind`."""
    # `isinstance` would wake lazy proxies.
    return [each for each in gc.get_objects() if issubclass(type(each), kind)]


def clear_state(optimizer: Optimizer) -> None:
    """Makes an optimizer forget its moments, which belong to weights that were replaced."""
    # apex counts the steps in the group. An old count would switch off Adam's bias correction.
    for group in optimizer.param_groups:
        if isinstance(group.get("step"), Tensor):
            group["step"].zero_()
        elif isinstance(group.get("step"), int):
            group["step"] = 0
    if not isinstance(optimizer, torch.optim.Adagrad):
        optimizer.state.clear()
        return
    # Adagrad is the only optimizer that does not create its state lazily.
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            optimizer.state[parameter]["step"].zero_()
            optimizer.state[parameter]["sum"].fill_(group["initial_accumulator_value"])


def check_optimizers(optimizers: Sequence[Optimizer]) -> None:
    """Raises ConfigurationError for duplicate or unsupported optimizers, such as LBFGS."""
    for optimizer in optimizers:
        _check_optimizer(optimizer)
    if len(set(map(id, optimizers))) < len(optimizers):
        raise ConfigurationError(
            "an optimizer is given twice; its step would count as two step boundaries"
        )


def _check_optimizer(optimizer: Optimizer) -> None:
    if isinstance(optimizer, torch.optim.LBFGS):
        raise ConfigurationError(
            "LBFGS evaluates its closure many times within one step and keeps a history of "
            "differences that averaging would invalidate; use a first-order optimizer"
        )
    kind = type(optimizer).__name__
    if not isinstance(optimizer, Optimizer):
        raise ConfigurationError(
            f"expected a torch.optim.Optimizer or a list of them, got {kind}. If it holds an "
            "optimizer, pass that one"
        )
    if kind == "ZeroRedundancyOptimizer":  # by name, because importing it takes long
        raise ConfigurationError(
            f"{kind} divides its work between ranks, which wait for each other in every step. Pass "
            "an ordinary optimizer, such as torch.optim.AdamW(model.parameters())"
        )
