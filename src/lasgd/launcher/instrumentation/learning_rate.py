"""Keeps the learning rates of all ranks on one schedule, despite different numbers of steps."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import OneCycleLR

from lasgd.launcher.instrumentation.status_exchange import MAX_LEARNING_RATES, ProgramStatus

MAX_LAG_EPOCHS = 0.1
"""Only a rank that is at most this far behind the foremost one can set the learning rate."""
MIN_BATCHES_FOR_LENGTH_CHECK = 20
"""With fewer batches, a schedule's length is too often a multiple of their number by chance."""


def find_leading(statuses: Sequence[ProgramStatus]) -> ProgramStatus:
    """Returns the status of the rank whose schedule has advanced most, in epochs or in steps."""
    # A rank that reports no learning rates has none that the others could follow.
    statuses = [status for status in statuses if any(status.learning_rates)] or statuses
    foremost = max(status.position.epochs for status in statuses)
    candidates = [
        status for status in statuses if status.position.epochs >= foremost - MAX_LAG_EPOCHS
    ]
    return max(candidates, key=lambda status: status.position.steps)


def learning_rates(optimizers: Sequence[Optimizer]) -> list[float]:
    """Returns the learning rate of every parameter group whose value is a plain number."""
    return [max(0.0, float(group["lr"])) for group in _groups(optimizers)]


def _groups(optimizers: Sequence[Optimizer]) -> list[dict[str, Any]]:
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    return [group for group in groups if isinstance(group.get("lr"), int | float)]


def find_undivided_length(scheduler: Any, samples: int, batch_size: int) -> int | None:
    """Returns the steps of a schedule if they make only complete passes over all `samples`."""
    lengths = [getattr(scheduler, name, None) for name in ("T_max", "total_steps", "total_iters")]
    for function in getattr(scheduler, "lr_lambdas", ()):
        lengths += getattr(function, "keywords", {}).values()  # of a functools.partial
    batches = samples / batch_size
    if batches < MIN_BATCHES_FOR_LENGTH_CHECK:
        return None
    for length in lengths:
        if not isinstance(length, int):
            continue
        epochs = round(length / batches)
        if epochs < 1:
            continue
        # A program may drop an incomplete batch, count it, or round only the total.
        plausible_lengths = (
            epochs * math.floor(batches),
            epochs * math.ceil(batches),
            epochs * samples // batch_size,
        )
        if length in plausible_lengths:
            return length
    return None


class LearningRateOverride:
    """Substitutes another rank's learning rates during an optimizer step, unseen by schedulers."""

    def __init__(self) -> None:
        self._originals: list[tuple[dict[str, Any], float]] = []

    def apply(self, optimizers: Sequence[Optimizer], rates: Sequence[float]) -> None:
        """Sets the first groups to `rates`, and scales further groups like the last of those."""
        factor = 1.0
        for index, group in enumerate(_groups(optimizers)):
            own = group["lr"]
            self._originals.append((group, own))
            if index < MAX_LEARNING_RATES:
                group["lr"] = rates[index]
                factor = rates[index] / own if own else 1.0
            else:
                group["lr"] = own * factor

    def restore(self) -> None:
        """Undoes `apply`. Idempotent."""
        for group, own in self._originals:
            group["lr"] = own
        self._originals = []


class SchedulerPacing:
    """Advances per-batch schedulers in each pass as if the pass had its announced length."""

    def __init__(self) -> None:
        self.has_manual_schedule = False
        """Whether the learning rate has changed within a pass without a scheduler, so that it
        cannot be paced."""
        self._calls: Counter[Any] = Counter()  # in the current pass
        # The calls and the batches of the longest pass, for each scheduler that counts batches.
        self._longest_pass: dict[Any, tuple[int, int]] = {}
        # The rates of the latest step, unless a scheduler has been called since.
        self._rates: Sequence[float] | None = None
        self._is_stepping = False

    def begin_pass(self) -> None:
        """Starts counting the calls of a new pass."""
        self._calls = Counter()
        self._rates = None

    def observe_step(self, rates: Sequence[float]) -> None:
        """Records the learning rates of an optimizer step."""
        if self._rates is not None and rates != self._rates:
            self.has_manual_schedule = True
        self._rates = rates

    def step(self, original: Callable[[Any], Any], scheduler: Any, exceeds_length: bool) -> Any:
        """Runs `scheduler.step()`, except for a batch that exceeds the length of the pass."""
        if self._is_stepping:  # it is part of another scheduler
            return original(scheduler)
        self._rates = None
        # A scheduler that has been called at most once in this pass counts epochs, not batches.
        counts_batches = self._calls[scheduler] > 1
        self._calls[scheduler] += 1  # even if it is skipped, or `make_up` would find too low a rate
        if exceeds_length and counts_batches:
            return None
        # Pacing may be off by a step, and this scheduler raises an error after its last one.
        if isinstance(scheduler, OneCycleLR) and scheduler.last_epoch >= scheduler.total_steps:
            return None
        self._is_stepping = True
        try:
            return original(scheduler)
        finally:
            self._is_stepping = False

    def make_up(self, trained: int, missing: int) -> None:
        """Adds the steps for the `missing` batches of a pass that ends after `trained` ones."""
        known = self._longest_pass
        for scheduler, calls in self._calls.items():
            if calls > 1:  # it counts batches
                known[scheduler] = max((calls, max(1, trained)), known.get(scheduler, (0, 0)))
        # A pass of one or two batches does not show which schedulers count batches, or at which
        # rate. A longer one also shows which of them the program no longer uses.
        for scheduler, (calls, batches) in list(known.items()):
            if not self._calls[scheduler] and trained * calls >= batches:
                del known[scheduler]
                continue
            for _ in range(missing * calls // batches):
                scheduler.step()
