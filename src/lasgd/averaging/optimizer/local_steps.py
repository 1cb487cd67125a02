"""Detects the step boundaries of a training loop, at which the algorithm runs."""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Any, Protocol, cast

import torch
from torch import Tensor
from torch.optim import Optimizer

from lasgd.averaging.optimizer.inspection import inherits_torch_step, optimizer_parameters
from lasgd.averaging.optimizer.step_hooks import (
    Order,
    StepStage,
    add_stage,
    keep_innermost,
    remove_stage,
)
from lasgd.system.devices import HostCopy

WARN_AFTER_STEPS = 1000
"""This many optimizer steps on one batch suggest that the loop no longer marks its iterations."""


class WriteObserver(Protocol):
    """Distinguishes the optimizers' changes to a model from those of the script."""

    def accept(self) -> None:
        """Called when an optimizer may have changed the model."""

    def check(self) -> None:
        """Called when the script may have changed the model."""


class LocalSteps(StepStage):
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

        self._is_removed = False
        for optimizer in optimizers:
            add_stage(optimizer, Order.LOCAL_STEP, self)

    def iterate[Batch](self, batches: Generator[Batch]) -> Iterator[Batch]:
        """Yields from `batches`, and ends each batch's iteration before it requests the next."""
        self.end_step()  # an earlier loop may have been left with `break`
        for optimizer in self._optimizers:
            keep_innermost(optimizer)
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
        if not self._stepped or self._is_removed:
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
        self._is_removed = True
        for optimizer in self._optimizers:
            remove_stage(optimizer, self)

    def before_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        """Begins a local step, unless one is in progress."""
        # An optimizer that steps again begins a new local step, unless a mark will end this step.
        if optimizer in self._stepped and not self._is_marked:
            self.end_step(optimizer)
        # PyTorch's optimizers call their closure first, so it is as if it had preceded the step.
        if not (has_closure and inherits_torch_step(optimizer)):
            self._begin_update(optimizer)

    def before_closure(self, optimizer: Optimizer) -> None:
        """Accepts what another optimizer has done to the weights so far, as SAM perturbs them."""
        if not inherits_torch_step(optimizer):
            self._writes.accept()

    def after_closure(self, optimizer: Optimizer) -> None:
        """Looks for the script's writes within the closure."""
        if inherits_torch_step(optimizer):
            self._begin_update(optimizer)
        else:
            self._writes.check()

    def _begin_update(self, optimizer: Optimizer) -> None:
        if self._stepped and optimizer not in self._stepping:
            self._writes.check()  # the script has run since the previous optimizer's step
        self._stepping.add(optimizer)
        self._begin_step()

    def after_step(self, optimizer: Optimizer) -> None:
        """Ends the local step if this was its last optimizer."""
        if optimizer not in self._stepping:  # hooks run twice if `step` calls `super().step`
            return
        self._stepping.discard(optimizer)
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
