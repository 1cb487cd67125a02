"""Keeps the learning rates of the ranks equal after a return to the safe state."""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence

from torch.optim import Optimizer

from lasgd.averaging.optimizer.substitution import Substitution
from lasgd.ddp.checks.unaveraged import find_different_hyperparameter, sum_hyperparameters
from lasgd.ddp.ranks.reports import Status


class SharedRates:
    """Gives all ranks the learning rates of rank 0, once averaging has made them differ.

    That ends the averaging, but a scheduler has a state of its own, which stays different. The
    rates change only within `step`, so schedulers and checkpoints are unaffected.
    """

    def __init__(self) -> None:
        self.shared = weakref.WeakKeyDictionary[Optimizer, float]()
        """The `total_lr` with which an optimizer steps in place of its own."""
        self._substitution: Substitution | None = None

    def follow(self, optimizers: Sequence[Optimizer], statuses: Mapping[int, Status]) -> None:
        """Takes the statuses of a pass, which have the hyperparameters of the `optimizers`."""
        if self.shared or find_different_hyperparameter(statuses):
            self.shared.update(zip(optimizers, statuses[0].rates, strict=False))

    def before_step(self, optimizer: Optimizer) -> None:
        """Replaces the learning rates, if the optimizer follows rank 0."""
        self.after_step()  # `super().step` runs the hooks too
        if optimizer in self.shared and (own := total_lr(optimizer)):
            self._substitution = Substitution(optimizer)
            for group in optimizer.param_groups:
                if (rate := group.get("lr")) is not None:
                    self._substitution.replace(group, {"lr": rate / own * self.shared[optimizer]})

    def after_step(self) -> None:
        """Restores the program's learning rates."""
        if self._substitution:
            self._substitution.undo()
        self._substitution = None


def total_lr(optimizer: Optimizer) -> float:
    """Returns the sum of the learning rates, except GPU tensors, which would synchronize."""
    return sum_hyperparameters([optimizer]).get("lr", 0.0)
