"""Optimizer hooks that detect the step boundaries of a training loop."""

from __future__ import annotations

import functools
import gc
import warnings
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Any, Protocol, cast

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from lasgd.errors import ConfigurationError
from lasgd.system.devices import HostCopy

WARN_AFTER_STEPS = 1000
"""This many optimizer steps on one batch suggest that the loop no longer marks its iterations."""


class WriteObserver(Protocol):
    """Distinguishes the optimizers' changes to a model from those of the script."""

    def accept(self) -> None:
        """Called when an optimizer may have changed the model."""

    def check(self) -> None:
        """Called when the script may have changed the model."""


class OptimizerHooks:
    """Calls `before()` when a local step begins, and `after(skipped)` at its step boundary.

    A local step begins with its first optimizer step. It ends when every optimizer has stepped, or
    with the iteration. Iterations are marked by `iterate` or `boundary`, and only the first local
    step of each iteration counts a batch. Without marks, an optimizer that steps again begins the
    next iteration. A step that raises runs no post hook, and the local step continues with the next
    attempt.

    `skipped` is the number of not yet reported local steps that count no batch, because they
    repeated a batch, or because a GradScaler made all (fused) optimizers skip their step.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        before: Callable[[], None],
        after: Callable[[int], None],
        writes: WriteObserver,
        expects_backward: Callable[[], bool] = lambda: False,
    ):
        """Registers the hooks on `optimizers`, which have passed `check_optimizers`.

        `writes` is called wherever the script runs within a local step: between two optimizers, and
        in a closure. If `expects_backward()` is true when the last of several optimizers has
        stepped, that optimizer counts as the first of its iteration. This happens at most once per
        local step.
        """
        self._optimizers = optimizers
        self._before = before
        self._after = after
        self._writes = writes
        self._expects_backward = expects_backward
        self._may_realign = True
        self.is_in_use: Callable[[Tensor], bool] | None = None
        """A test of whether a backward pass may still need a tensor. It is set only while a local
        step ends in which some optimizers have not stepped."""

        # The current local step.
        self._in_step = False
        self._stepping: set[Optimizer] = set()  # between their pre and post hooks
        self._stepped: set[Optimizer] = set()
        self._found_inf: list[Tensor | None] = []
        self._skipped = SkippedStepCounter()

        # The current iteration.
        self._is_marked = False
        self._steps_since_mark = 0

        self._handles: list[RemovableHandle] = []
        self._pre_hooks: dict[Optimizer, RemovableHandle] = {}
        for optimizer in optimizers:
            pre_hook, post_hook = register_step_hooks(optimizer, self._on_pre, self._on_post)
            self._handles += [pre_hook, post_hook]
            self._pre_hooks[optimizer] = pre_hook
            # The script's own hooks may write to the weights or set the learning rate, which is not
            # part of the step. So its post hooks run after ours, and its pre hooks before.
            _move_hooks_last(post_hook, are_ours=False)

    def iterate[Batch](self, batches: Generator[Batch]) -> Iterator[Batch]:
        """Yields from `batches`, and ends each batch's iteration before it requests the next."""
        self.end_step()  # an earlier loop may have been left with `break`
        for optimizer in self._optimizers:
            _move_hooks_last(self._pre_hooks[optimizer], are_ours=True)
        try:
            for batch in batches:
                self._is_marked = True
                self._steps_since_mark = 0
                yield batch
                self.end_step()
        finally:
            self._is_marked = False
            batches.close()

    def boundary(self) -> bool:
        """Marks the end of an iteration.

        If no hook has run in it, counts a local step and returns True.
        """
        is_manual = not self._steps_since_mark and not self._stepped
        if is_manual:
            self._writes.accept()  # the step has run no hooks, so all changes count as its own
            self._begin_step()
            self._stepped.update(self._optimizers)
        self.end_step()
        self._is_marked = True
        self._steps_since_mark = 0
        return is_manual

    def end_step(self, updating: Optimizer | None = None) -> None:
        """Ends the local step if any optimizer has stepped in it.

        `updating` is an optimizer that is about to step.
        """
        if not self._stepped or not self._handles:
            return
        if len(self._stepped) < len(self._optimizers):
            # The step ends outside of a post hook, so the script has run since the last hook. It
            # may even be between a forward and a backward pass, whose saved weights must not
            # change.
            self._writes.check()
            if updating is None:
                self.is_in_use = in_use_test(self._stepped)
            else:
                self.is_in_use = in_use_test([updating])
        is_repeated = self._is_marked and self._steps_since_mark > 0
        self._in_step = False
        self._may_realign = True
        self._stepped = set()
        self._steps_since_mark += 1
        if not is_repeated:  # a repeated step counts as skipped anyway
            self._skipped.add(self._found_inf)
        self._found_inf.clear()
        if is_repeated and self._steps_since_mark == WARN_AFTER_STEPS:
            warnings.warn(
                f"{WARN_AFTER_STEPS:,} optimizer steps have counted as one batch. Take every batch "
                "from averaging.batches, or call averaging.step_boundary() after every iteration "
                "or not at all",
                stacklevel=2,
            )
        try:
            self._after(self._skipped.pop() + is_repeated)
        finally:
            self.is_in_use = None

    def remove(self) -> None:
        """Removes the optimizer hooks. It is safe to call this more than once."""
        for handle in self._handles:
            handle.remove()
        self._handles = []

    def _on_pre(self, optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any]:
        # An optimizer that steps again begins a new local step, unless a mark will end this step.
        if optimizer in self._stepped and not self._is_marked:
            self.end_step(optimizer)
        # PyTorch's optimizers call their closure first, so it is as if it had preceded the step.
        if has_closure(args, kwargs) and inherits_torch_step(optimizer):
            return wrap_closure(args, kwargs, functools.partial(self._run_before, optimizer))
        self._begin_update(optimizer)
        return wrap_closure(args, kwargs, self._run_within)

    def _begin_update(self, optimizer: Optimizer) -> None:
        if self._stepped and optimizer not in self._stepping:
            self._writes.check()  # the script has run since the previous optimizer's step
        self._stepping.add(optimizer)
        self._begin_step()

    def _run_before(self, optimizer: Optimizer, closure: Callable[[], Any]) -> Any:
        loss = closure()
        if self._handles:  # the closure may have ended the averaging
            self._begin_after_closure(optimizer)
        return loss

    # A compiled step would trace it, unlike the hooks.
    _begin_after_closure = torch._disable_dynamo(_begin_update)

    def _run_within(self, closure: Callable[[], Any]) -> Any:
        # Another optimizer may perturb the weights before it evaluates the closure, as SAM does.
        self._writes.accept()
        loss = closure()
        self._writes.check()
        return loss

    def _on_post(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        # If a subclass's step calls its parent's, torch runs the hooks of both: pre, pre, post,
        # post. Only the first post hook counts.
        if optimizer not in self._stepping:
            return
        self._stepping.discard(optimizer)
        _move_hooks_last(self._pre_hooks[optimizer], are_ours=True)
        # A GradScaler sets this attribute during the step of a fused optimizer.
        self._found_inf.append(getattr(optimizer, "found_inf", None))
        self._stepped.add(optimizer)
        is_complete = len(self._stepped) == len(self._optimizers)
        if is_complete and self._may_realign and self._expects_backward():
            # A GAN's critic steps between the generator's forward and backward passes.
            self._may_realign = False
            self._stepped = {optimizer}
        if len(self._stepped) == len(self._optimizers):
            self.end_step()
        else:
            self._writes.accept()

    def _begin_step(self) -> None:
        if not self._in_step:
            self._in_step = True
            self._before()


def register_step_hooks(
    optimizer: Optimizer, before: Callable[..., Any], after: Callable[..., Any]
) -> tuple[RemovableHandle, RemovableHandle]:
    """Registers a pre hook and a post hook that a compiled `optimizer.step` does not trace.

    Hooks use clocks and locks, and would cause a recompilation for every learning rate.
    """
    pre_hook: Any = torch.compiler.disable(before)
    post_hook: Any = torch.compiler.disable(after)
    return optimizer.register_step_pre_hook(pre_hook), optimizer.register_step_post_hook(post_hook)


def _move_hooks_last(handle: RemovableHandle, are_ours: bool) -> None:
    """Makes the hooks of lasgd, or else all others, run last among those of `handle`'s kind."""
    hooks: Any = handle.hooks_dict_ref()
    for key, hook in list(hooks.items()):
        if getattr(hook, "__module__", "").startswith("lasgd.") == are_ours:
            hooks.move_to_end(key)


def inherits_torch_step(optimizer: Optimizer) -> bool:
    """Returns whether an optimizer is one of `torch.optim`, or inherits `step` from one."""
    return type(optimizer).step.__module__.startswith("torch.optim")


def has_closure(args: Any, kwargs: Any) -> bool:
    """Returns whether the arguments of a step, as its hooks receive them, include a closure."""
    return any(map(callable, (*args[1:], kwargs.get("closure"))))


def wrap_closure(
    args: Any, kwargs: Any, wrapper: Callable[[Callable[[], Any]], Any]
) -> tuple[Any, Any]:
    """Returns the arguments of a step with `wrapper(closure)` in place of its closure, if any."""
    if callable(kwargs.get("closure")):
        return args, kwargs | {"closure": functools.partial(wrapper, kwargs["closure"])}
    if len(args) > 1 and callable(args[1]):
        return (args[0], functools.partial(wrapper, args[1]), *args[2:]), kwargs
    return args, kwargs


def in_use_test(updating: Iterable[Optimizer]) -> Callable[[Tensor], bool]:
    """Returns a test for tensors that autograd has saved and that `updating` does not update.

    A tensor is referenced by its Python object and, if it requires a gradient, by the node that
    accumulates it. Any further reference is a saved tensor or a view, which is assumed to be saved.
    """
    updated = {id(parameter) for parameter in optimizer_parameters(updating)}

    def is_in_use(tensor: Tensor) -> bool:
        if id(tensor) in updated:
            return False
        return cast(Any, tensor)._use_count() > 1 + tensor.requires_grad

    return is_in_use


def optimizer_parameters(optimizers: Iterable[Optimizer]) -> list[Tensor]:
    """Returns the parameters of all groups of all `optimizers`."""
    parameters = []
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            parameters += group["params"]
    return parameters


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


class SkippedStepCounter:
    """Counts the steps that a GradScaler has skipped inside fused optimizers.

    On a GPU, their `found_inf` flag is copied to pinned memory asynchronously and read at a later
    step, to avoid a host sync.
    """

    def __init__(self) -> None:
        self._in_flight: deque[HostCopy] = deque()

    def add(self, flags: Sequence[Tensor | None]) -> None:
        """Records the `found_inf` flags of one iteration's optimizers.

        A flag is None without a GradScaler.
        """
        tensors = [flag for flag in flags if flag is not None]
        if not tensors or len(tensors) < len(flags):
            return
        if len(tensors) == 1:
            found_inf = tensors[0]
        else:  # the batch is skipped only if all optimizers have skipped their step
            found_inf = torch.stack([flag.reshape(()) for flag in tensors]).amin()
        self._in_flight.append(HostCopy(found_inf))

    def pop(self) -> int:
        """Returns the number of skipped steps that have become known since the last call."""
        count = 0
        while self._in_flight and self._in_flight[0].is_complete:
            count += bool(self._in_flight.popleft().wait().item())
        return count


class CopySafeHook:
    """A module hook that does nothing in a copy of the model, or after it has been pickled.

    The wrapped function refers to threads and sockets, which cannot be copied.
    """

    def __init__(self, action: Callable[..., None]):
        self._action = action

    def __call__(self, *inputs: Any) -> None:
        """Calls the wrapped function with the hook's arguments."""
        self._action(*inputs)

    def __reduce__(self) -> tuple[Any, ...]:
        return CopySafeHook, (_noop,)


def _noop(*_: Any) -> None:
    pass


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
