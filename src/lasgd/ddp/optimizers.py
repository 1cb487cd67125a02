"""Finds and checks the optimizers of a DDP program, and resets them when averaging ends.

A DDP wrapper is never given the optimizers, so they are searched among all objects of the process.
"""

from __future__ import annotations

import io
import weakref
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from lasgd.common.errors import ConfigurationError
from lasgd.common.torch_distributed import count_collectives, count_default_collectives
from lasgd.core.update_rule import families
from lasgd.runtime.optimizer.override import has_torch_step
from lasgd.runtime.optimizer.step_hooks import (
    clear_state,
    find_instances,
    optimizer_parameters,
    wrap_closure,
)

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


def find_optimizers() -> tuple[set[Optimizer], bool]:
    """Returns all optimizers of this process, and whether it has an enabled GradScaler.

    Waiting for their first step instead would cost an all-reduce, which may take minutes.
    """
    # The wrappers of trainers forward `param_groups` to the real optimizer.
    optimizers = {each for each in find_instances(Optimizer) if "param_groups" in vars(each)}
    scalers = find_instances(torch.GradScaler)
    return optimizers, any(getattr(each, "_enabled", False) for each in scalers)


def optimizers_of(parameters: Sequence[Tensor], candidates: Iterable[Optimizer]) -> list[Optimizer]:
    """Returns the `candidates` that update any of `parameters`, in the same order on all ranks."""
    indices = {parameter: index for index, parameter in enumerate(parameters)}
    found = {}
    for optimizer in candidates:
        if own := [indices[each] for each in optimizer_parameters([optimizer]) if each in indices]:
            found[optimizer] = own
    return sorted(found, key=found.__getitem__)


class CollectiveWatch:
    """Finds the optimizers that communicate in `step`, and therefore expect equal replicas."""

    def __init__(self, is_averaging: Callable[[], bool]) -> None:
        self._is_averaging = is_averaging
        self._communicating = weakref.WeakSet[Optimizer]()
        self._count = 0  # of the collectives that are not the optimizer's
        self._is_in_step = False

    def before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any] | None:
        """Begins to count. A closure has the program's own collectives, which do not count."""
        if has_torch_step(optimizer) or self._is_in_step:  # `super().step` runs the hooks again
            return None
        self._is_in_step = True
        self._count = self._count_collectives()
        return wrap_closure(args, kwargs, self._run_closure)

    def _count_collectives(self) -> int:
        # Averaging uses the group of a node within the step, so only the default group counts then.
        return count_default_collectives() if self._is_averaging() else count_collectives()

    def _run_closure(self, closure: Callable[[], Any]) -> Any:
        before = self._count_collectives()
        loss = closure()
        self._count += self._count_collectives() - before
        return loss

    def after_step(self, optimizer: Optimizer) -> None:
        """Records whether the step has run a collective."""
        if has_torch_step(optimizer):
            return
        self._is_in_step = False
        if self._count_collectives() > self._count:
            self._communicating.add(optimizer)

    def find(self, optimizers: Iterable[Optimizer]) -> str:
        """Describes one of the `optimizers` that has communicated, or returns ""."""
        for optimizer in optimizers:
            if optimizer in self._communicating:
                return f"the optimizer {type(optimizer).__name__} communicates in its step"
        return ""


def name_families(optimizers: Iterable[Optimizer]) -> tuple[str, str]:
    """Returns the names of the optimizers' families, and why they are invalid or else ""."""
    try:
        found = list(map(families.find_family, optimizers))
    except ConfigurationError as error:
        return "", str(error)
    return ", ".join(family.name if family else "none" for family in found), ""


def check_families(rows: Sequence[tuple[str, str]]) -> None:
    """Raises ConfigurationError unless the `name_families` of all ranks are valid and equal."""
    for rank, (_, error) in enumerate(rows):
        if error:
            raise ConfigurationError(f"rank {rank}: {error}")
    for rank, (names, _) in enumerate(rows):
        if names != rows[0][0]:
            raise ConfigurationError(
                f"ranks disagree on the optimizer families: rank 0 has {rows[0][0]}, and rank "
                f"{rank} has {names}. Give {families.VARIABLE} and lasgd_family the same values "
                "on all machines"
            )


def find_unknown(optimizers: Iterable[Optimizer]) -> str:
    """Describes an optimizer that has no family, or returns ""."""
    for optimizer in optimizers:
        if families.find_family(optimizer) is None:
            return families.describe_missing(optimizer)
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
        family = families.find_family(optimizer)
        # The state of Prodigy or of a schedule-free optimizer is more than moments.
        is_kept = family is not None and family.momentum == "none"
        if not is_kept:
            clear_state(optimizer)
            warm_up.steps[optimizer] = 0
        if is_kept or (family is not None and not has_torch_step(optimizer)):
            _wait_copied(optimizer, parameters[0].device)


def _wait_copied(optimizer: Optimizer, device: torch.device) -> None:
    """Gives an optimizer the state of rank 0, and the numbers in its groups. Collective."""
    own = optimizer.state_dict()
    numbers = [
        {key: value for key, value in group.items() if isinstance(value, int | float)}
        for group in own["param_groups"]
    ]
    file = io.BytesIO()
    torch.save((own["state"], numbers), file)
    size = torch.tensor([file.tell()], device=device)
    dist.broadcast(size, 0)
    payload = bytearray(file.getvalue()) if dist.get_rank() == 0 else bytearray(int(size))
    data = torch.frombuffer(payload, dtype=torch.uint8).to(device)
    dist.broadcast(data, 0)
    received = io.BytesIO(data.cpu().numpy().tobytes())
    own["state"], numbers = torch.load(received, map_location="cpu", weights_only=True)
    for group, values in zip(own["param_groups"], numbers, strict=True):
        group.update(values)
    optimizer.load_state_dict(own)
