"""The one pair of hooks that lasgd registers on an optimizer, and the stages that it runs.

    the program's pre hooks     which may set the learning rate or write to the weights
    `before_step`               of each stage, in their `Order`
        `before_closure`        in reverse order, if the step has a closure
        the program's closure
        `after_closure`         in order
        the update
    `after_step`                in order
    the program's post hooks

The drop-in is never given the optimizers. Its stage (ddp/training/step.py) therefore runs in
PyTorch's global hooks, and encloses all of the above. An optimizer that is not averaged thus has no
hook of its own.

If `step` calls `super().step`, PyTorch runs the hooks of both: pre, pre, post, post. If it raises,
no post hook runs. A stage must bear both.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from enum import IntEnum, auto
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)
from torch.utils.hooks import RemovableHandle

Register = Callable[[Any], RemovableHandle]


class Order(IntEnum):
    """The stages of an averaged optimizer's step."""

    HYPERPARAMETERS = auto()
    """The local learning rate, momentum and weight decay take effect (override.py)."""
    OVERWRITE_PROBE = auto()
    """An early step shows whether the optimizer would discard averages (overwrite_probe.py)."""
    DRIFT_CORRECTION = auto()
    """`attach` corrects the gradients of unlike shards (elastic/loop/drift_correction.py)."""
    LOCAL_STEP = auto()
    """The averager merges the means that have arrived (local_steps.py)."""


class StepStage:
    """One part of what lasgd does around `optimizer.step()`. By default, it does nothing."""

    def before_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        """Called when a step begins. With a closure, its gradients do not exist yet."""

    def concerns(self, optimizer: Optimizer) -> bool:
        """Returns whether the other methods are called in the step that has just begun."""
        return True

    def before_closure(self, optimizer: Optimizer) -> None:
        """Called when the optimizer is about to run the program's closure."""

    def after_closure(self, optimizer: Optimizer) -> None:
        """Called when the closure has returned, unless it has removed this stage."""

    def abort_step(self, optimizer: Optimizer) -> None:
        """Called when the closure has raised."""

    def after_step(self, optimizer: Optimizer) -> None:
        """Called when a step has ended, even if its closure has only just added this stage."""


def add_stage(optimizer: Optimizer, order: Order, stage: StepStage) -> None:
    """Runs `stage` in each step of the optimizer, unless it does so already."""
    hooks = _find_hooks(optimizer)
    if hooks is None:
        hooks = _StepHooks(optimizer.register_step_pre_hook, optimizer.register_step_post_hook)
        _move(hooks.post_hook, is_last=False)
    if stage not in hooks.stages:
        stages = hooks.stages | {stage: order}
        hooks.stages = {each: stages[each] for each in sorted(stages, key=stages.__getitem__)}


def remove_stage(optimizer: Optimizer, stage: StepStage) -> None:
    """Reverts `add_stage`. It is safe to call this more than once."""
    if hooks := _find_hooks(optimizer):
        hooks.stages = {each: order for each, order in hooks.stages.items() if each is not stage}
        if not hooks.stages:
            hooks.remove()


def add_global_stage(stage: StepStage) -> Callable[[], None]:
    """Runs `stage` around the steps of all optimizers. Returns a function that reverts this."""
    hooks = _StepHooks(register_optimizer_step_pre_hook, register_optimizer_step_post_hook)
    hooks.stages = {stage: 0}
    return hooks.remove


def keep_innermost(optimizer: Optimizer) -> None:
    """Lets the pre hooks that the program has registered since the latest step run before ours."""
    if hooks := _find_hooks(optimizer):
        _move(hooks.pre_hook, is_last=True)


def _move(hook: RemovableHandle, is_last: bool) -> None:
    """Makes a hook run after all others of its kind, or before them."""
    registered: Any = hook.hooks_dict_ref()
    registered.move_to_end(hook.id, last=is_last)


def _find_hooks(optimizer: Optimizer) -> _StepHooks | None:
    registered = optimizer._optimizer_step_pre_hooks.values()
    return next(filter(None, (getattr(each, "lasgd_hooks", None) for each in registered)), None)


class _StepHooks:
    def __init__(self, register_pre: Register, register_post: Register):
        self.stages: dict[StepStage, int] = {}
        """It is replaced instead of changed, because a stage may add or remove stages."""
        # Stages use clocks and locks, and would cause a recompilation for every learning rate.
        uncompiled: Any = torch.compiler.disable
        before_step = uncompiled(self._before_step)
        before_step.lasgd_hooks = self
        self.pre_hook = register_pre(before_step)
        self.post_hook = register_post(uncompiled(self._after_step))

    def remove(self) -> None:
        self.pre_hook.remove()
        self.post_hook.remove()

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any]:
        has_closure = any(map(callable, (*args[1:], kwargs.get("closure"))))
        stages = list(self.stages)
        for stage in stages:
            stage.before_step(optimizer, has_closure)
        if not (has_closure and any(stage.concerns(optimizer) for stage in stages)):
            return args, kwargs
        run = functools.partial(self._run_closure, optimizer, stages)
        if callable(kwargs.get("closure")):
            return args, kwargs | {"closure": functools.partial(run, kwargs["closure"])}
        if len(args) > 1 and callable(args[1]):
            return (args[0], functools.partial(run, args[1]), *args[2:]), kwargs
        return args, kwargs

    def _run_closure(self, optimizer: Optimizer, stages: list[StepStage], closure: Callable) -> Any:
        self._call("before_closure", optimizer, stages[::-1])
        try:
            loss = closure()
        except BaseException:
            self._call("abort_step", optimizer, stages)
            raise
        self._call("after_closure", optimizer, stages)
        return loss

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        keep_innermost(optimizer)
        self._call("after_step", optimizer, list(self.stages))

    @torch._disable_dynamo  # a compiled step would trace the calls around its closure
    def _call(self, method: str, optimizer: Optimizer, stages: list[StepStage]) -> None:
        for stage in stages:
            if stage in self.stages and stage.concerns(optimizer):
                getattr(stage, method)(optimizer)
