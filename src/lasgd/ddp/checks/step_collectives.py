"""Notices an optimizer that communicates in its step."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable

from torch.optim import Optimizer

from lasgd.averaging.optimizer.inspection import has_torch_step
from lasgd.ddp.ranks.call_log import CallLog
from lasgd.system.torch_distributed import count_collectives


class CollectiveWatch:
    """Finds the optimizers that communicate in `step`, and therefore expect equal replicas."""

    def __init__(self, ignores_machine: Callable[[], bool], calls: CallLog) -> None:
        """While it `ignores_machine`, the collectives within this machine do not count.

        Averaging has some within the step, and the shards of one replica may be gathered there.
        """
        self._calls = calls
        self._ignores_machine = ignores_machine
        self._communicating = weakref.WeakSet[Optimizer]()
        self._count = 0  # of the collectives that are not the optimizer's
        self._is_in_step = False
        self._closures = 0  # above 1 if `super().step` has wrapped the closure again

    def before_step(self, optimizer: Optimizer) -> None:
        """Begins to count, unless `super().step` runs the hooks again."""
        if not (has_torch_step(optimizer) or self._is_in_step):
            self._is_in_step = True
            self._count = self._count_collectives()

    def before_closure(self) -> None:
        """Leaves out the collectives of a closure, which are the program's own."""
        self._closures += 1
        if self._is_in_step and self._closures == 1:
            self._count -= self._count_collectives()

    def after_closure(self) -> None:
        """Counts the collectives again."""
        self._closures -= 1
        if self._is_in_step and not self._closures:
            self._count += self._count_collectives()

    def _count_collectives(self) -> int:
        if not self._ignores_machine():
            return count_collectives()
        # Not every backend counts its collectives, and the log misses those that C++ code calls.
        return count_collectives(self._calls.spans_machines) + self._calls.between_machines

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
