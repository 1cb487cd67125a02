"""The step boundary of an ordinary training loop, found through its optimizers' hooks."""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lasgd.errors import ConfigurationError

WARN_AFTER_STEPS = 100


class OptimizerHooks:
    """Calls `before()` when a gradient is complete and `after(skipped)` at the step boundary.

    With several optimizers, a turn is complete when each of them has stepped, and both are called once per turn.
    Between two optimizers the graph of a forward pass may still be needed, and changed parameters would break it.

    A step that raises an error runs no post hook; the turn continues with the next try. `skipped` is the number of
    turns, not reported yet, in which a GradScaler made all (fused) optimizers skip their step.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        before: Callable[[], None],
        after: Callable[[int], None],
        takes_closures: bool = True,
    ):
        """Without `takes_closures`, the gradient has to be complete before the step."""
        check_optimizers(optimizers)
        self._before, self._after, self._takes_closures = before, after, takes_closures
        self._has_stepped = dict.fromkeys(map(id, optimizers), False)
        self._is_turn_open = False
        self._stepping: set[int] = set()
        self._steps_without_boundary = 0
        self._skipped = SkippedStepCounter()
        self._found_inf: list[Tensor | None] = []
        self._handles = []
        # Where `optimizer.step` is compiled its hooks would be too, clocks and locks within them.
        pre: Any = torch.compiler.disable(self._on_pre)
        post: Any = torch.compiler.disable(self._on_post)
        for optimizer in optimizers:
            self._handles.append(optimizer.register_step_pre_hook(pre))
            self._handles.append(optimizer.register_step_post_hook(post))

    def boundary(self) -> None:
        """Ends the turn now, whichever optimizers have stepped; for steps that run no hooks, such as CUDA graphs."""
        self._open_turn()
        self._close_turn()

    def remove(self) -> None:
        """Removes the hooks. May be called twice."""
        for handle in self._handles:
            handle.remove()
        self._handles = []

    def _on_pre(self, optimizer: Optimizer, args, kwargs) -> None:
        if not self._takes_closures and any(callable(given) for given in (*args[1:], kwargs.get("closure"))):
            raise ConfigurationError(
                "a closure computes gradients within the step, when it is too late to average them. Call backward() "
                "first, and then optimizer.step() without a closure"
            )
        self._stepping.add(id(optimizer))
        self._open_turn()

    def _on_post(self, optimizer: Optimizer, args, kwargs) -> None:
        if id(optimizer) not in self._stepping:
            return  # a subclass whose step calls its parent's: torch runs the hooks for both, pre, pre, post, post
        self._stepping.discard(id(optimizer))
        self._found_inf.append(getattr(optimizer, "found_inf", None))
        self._has_stepped[id(optimizer)] = True
        if all(self._has_stepped.values()):
            self._close_turn()
            return
        self._steps_without_boundary += 1
        if self._steps_without_boundary == WARN_AFTER_STEPS:
            idle = [i for i, stepped in enumerate(self._has_stepped.values()) if not stepped]
            warnings.warn(
                f"no step boundary in {WARN_AFTER_STEPS} optimizer steps: optimizer {idle} of those given to "
                "lasgd.attach does not step. Attach only what steps, or call averaging.step_boundary() yourself",
                stacklevel=2,
            )

    def _open_turn(self) -> None:
        if not self._is_turn_open:
            self._is_turn_open = True
            self._before()

    def _close_turn(self) -> None:
        self._is_turn_open = False
        self._steps_without_boundary = 0
        self._has_stepped = dict.fromkeys(self._has_stepped, False)
        self._skipped.note(self._found_inf)
        self._found_inf.clear()
        self._after(self._skipped.take())


class SkippedStepCounter:
    """Counts the turns that a GradScaler skipped inside fused optimizers, on each of which it leaves `found_inf`.

    On a GPU the flag travels to pinned memory and is read at a later step, so that nothing waits for it.
    """

    def __init__(self) -> None:
        self._count = 0
        self._travelling: deque[tuple[torch.cuda.Event, Tensor]] = deque()

    def note(self, flags: Sequence[Tensor | None]) -> None:
        """Counts one turn, whose steps left these flags; a flag is None if no GradScaler is at work."""
        given = [flag for flag in flags if flag is not None]
        if not given or len(given) < len(flags):
            return
        found_inf = given[0] if len(given) == 1 else torch.stack([flag.reshape(()) for flag in given]).amin()
        if not found_inf.is_cuda:
            self._count += bool(found_inf.item())
            return
        host = torch.empty((), dtype=found_inf.dtype, pin_memory=True)
        host.copy_(found_inf.reshape(()), non_blocking=True)
        event = torch.cuda.Event()
        event.record()
        self._travelling.append((event, host))

    def take(self) -> int:
        """The number of skipped turns that have become known since the last call."""
        while self._travelling and self._travelling[0][0].query():
            self._count += bool(self._travelling.popleft()[1].item())
        count, self._count = self._count, 0
        return count


class ModelHook:
    """A hook on a model, which does nothing in copies of the model: threads and sockets cannot be copied."""

    def __init__(self, action: Callable[..., None]):
        self._action = action

    def __call__(self, *inputs: Any) -> None:
        """Does what the hook is for."""
        self._action(*inputs)

    def __reduce__(self) -> tuple[Any, ...]:
        return ModelHook, (_nothing,)


def _nothing(*_: Any) -> None:
    pass


def check_optimizers(optimizers: Sequence[Optimizer]) -> None:
    """Raises ConfigurationError for optimizers whose step boundary hooks cannot find."""
    for optimizer in optimizers:
        _check(optimizer)
    if len(set(map(id, optimizers))) < len(optimizers):
        raise ConfigurationError("an optimizer is given twice; its step would count as two step boundaries")


def _check(optimizer: Optimizer) -> None:
    if isinstance(optimizer, torch.optim.LBFGS):
        raise ConfigurationError(
            "LBFGS evaluates its closure many times within one step and keeps a history of differences that averaging "
            "would falsify; use a first-order optimizer"
        )
    kind = type(optimizer).__name__
    if not isinstance(optimizer, Optimizer):
        raise ConfigurationError(
            f"expected a torch.optim.Optimizer or a list of them, got {kind}. If it holds an optimizer, pass that one"
        )
    if kind == "ZeroRedundancyOptimizer":  # by name, because importing it takes long
        raise ConfigurationError(
            f"{kind} divides its work between ranks, which wait for each other in every step. Pass an ordinary "
            "optimizer, such as torch.optim.AdamW(model.parameters())"
        )
