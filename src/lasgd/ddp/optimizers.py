"""Finds and checks the optimizers of a DDP program, and resets them when averaging ends.

A DDP wrapper is never given the optimizers, so they are searched among all objects of the process.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from lasgd.core.update_rule.outer_momentum import Rule, rule_of
from lasgd.runtime.optimizer.step_hooks import clear_state, optimizer_parameters

WARM_UP_STEPS = 10


class WarmUp:
    """Warms up the learning rate of an optimizer whose state has been cleared during training.

    Without its moments, Adam moves every weight by the full learning rate, which damages a trained
    model. The rates are scaled only within `step`, so schedulers and checkpoints are unaffected.

    Source: V. Lialin et al., "ReLoRA", arXiv 2307.05695 (2023), which restarts in the same way.
    """

    def __init__(self) -> None:
        self.steps = weakref.WeakKeyDictionary[Optimizer, int]()
        """The steps of each optimizer since its state was cleared. Setting 0 starts a warm-up."""
        self._rates: list[tuple[dict[str, Any], Any]] = []

    def before_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Lowers the learning rates, if the optimizer is warming up."""
        if self.steps.get(optimizer, WARM_UP_STEPS) < WARM_UP_STEPS:
            self.steps[optimizer] += 1
            for group in optimizer.param_groups:
                if group.get("lr") is not None:
                    self._rates.append((group, group["lr"]))
                    group["lr"] = group["lr"] * (self.steps[optimizer] / WARM_UP_STEPS)

    def after_step(self) -> None:
        """Restores the program's learning rates."""
        while self._rates:
            group, rate = self._rates.pop()
            group["lr"] = rate


def find_instances() -> tuple[set[Optimizer], bool]:
    """Returns all optimizers of this process, and whether it has an enabled GradScaler.

    Waiting for their first step instead would cost an all-reduce, which may take minutes.
    """
    optimizers = set()
    has_scaler = False
    for instance in gc.get_objects():
        kind = type(instance)  # `isinstance` would wake lazy proxies
        # The wrappers of trainers forward `param_groups` to the real optimizer.
        if issubclass(kind, Optimizer) and "param_groups" in vars(instance):
            optimizers.add(instance)
        elif issubclass(kind, torch.GradScaler):
            has_scaler |= getattr(instance, "_enabled", False)
    return optimizers, has_scaler


def optimizers_of(parameters: Sequence[Tensor], candidates: Iterable[Optimizer]) -> list[Optimizer]:
    """Returns the `candidates` that update any of `parameters`, in the same order on all ranks."""
    indices = {parameter: index for index, parameter in enumerate(parameters)}
    found = {}
    for optimizer in candidates:
        if own := [indices[each] for each in optimizer_parameters([optimizer]) if each in indices]:
            found[optimizer] = own
    return sorted(found, key=found.__getitem__)


def find_unmeasured(optimizers: Iterable[Optimizer]) -> str:
    """Describes an optimizer with which averaging may not reach DDP's quality, or returns ""."""
    for optimizer in optimizers:
        if rule_of(optimizer) is Rule.UNCHANGED:
            return f"lasgd has no measured rule for the optimizer {type(optimizer).__name__}"
    return ""


def find_mismatch(parameters: Sequence[Tensor], optimizers: Collection[Optimizer]) -> str:
    """Describes how the optimizers fail to match the trainable `parameters`, or returns ""."""
    trainable = {parameter for parameter in parameters if parameter.requires_grad}
    optimized = [each for each in optimizer_parameters(optimizers) if each.requires_grad]
    if trainable - set(optimized):
        return "some parameters require gradients but have no optimizer (freeze them to average)"
    if set(optimized) - trainable:
        return "an optimizer also updates parameters that DDP does not synchronize"
    if len(optimized) > len(trainable):
        return "several optimizers update the same parameters"
    return ""


def total_lr(optimizers: Iterable[Optimizer]) -> float:
    """Returns the sum of the learning rates, except GPU tensors, which would synchronize."""
    rates = [group.get("lr") for each in optimizers for group in each.param_groups]
    return sum(float(rate) for rate in rates if rate is not None and getattr(rate, "is_cpu", True))


def wait_equalized(
    parameters: Sequence[Tensor], optimizers: Iterable[Optimizer], warm_up: WarmUp
) -> None:
    """Gives `parameters` their mean over all ranks, and clears their optimizer state. Collective.

    That state describes the gradients of one rank. With it, Adam's steps would be too short.
    """
    for parameter in parameters:
        # Writes to `data` do not make autograd reject the backward pass that is in progress.
        share = parameter.data.contiguous() / dist.get_world_size()
        dist.all_reduce(share)
        parameter.data.copy_(share)
    for optimizer in optimizers_of(parameters, optimizers):
        clear_state(optimizer)
        warm_up.steps[optimizer] = 0
