"""Reads the main program's hyperparameters, and substitutes them for a helper's."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from lasgd.launcher.instrumentation.protocol import Hyperparameters


def read_hyperparameters(optimizers: Iterable[Optimizer]) -> Hyperparameters:
    """Returns the floating-point values of every parameter group, which a schedule may change.

    Integers are left out, because they count the steps of one optimizer's own state.
    """
    return [_read_group(group) for optimizer in optimizers for group in optimizer.param_groups]


def _read_group(group: Mapping[str, Any]) -> dict[str, float | list[float]]:
    values = {}
    for name, value in group.items():
        if isinstance(value, float) or (name == "lr" and isinstance(value, int | Tensor)):
            values[name] = float(value)
        elif name == "betas":
            values[name] = [float(beta) for beta in value]
    return values


def substitute(optimizer: Optimizer, values: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Writes `values` into the optimizer's groups, and returns those that they replace.

    A value that a group does not have, or that is None there, stays as it is.
    """
    replaced = []
    for group, new in zip(optimizer.param_groups, values, strict=False):
        old = {name: group[name] for name in new if group.get(name) is not None}
        group.update({name: new[name] for name in old})
        replaced.append(old)
    return replaced
