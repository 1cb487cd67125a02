"""Shortens the first steps of an optimizer whose state has been cleared during training.

Without its moments, Adam moves every weight by the full learning rate, which damages a trained
model. Source: V. Lialin et al., "ReLoRA", arXiv 2307.05695 (2023), which restarts in the same way.
"""

from __future__ import annotations

import weakref
from typing import Any

from torch.optim import Optimizer

WARM_UP_STEPS = 10


class WarmUp:
    """Scales learning rates only within `step`, so schedulers and checkpoints do not see it."""

    def __init__(self) -> None:
        self.steps = weakref.WeakKeyDictionary[Optimizer, int]()
        """The steps of each optimizer since its state was cleared. Set it to 0 to begin."""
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
