"""Tells an occasional evaluation or save from a call site that reads the model in most steps."""

from __future__ import annotations

import math
import operator
from collections import deque
from itertools import starmap
from typing import NamedTuple

WINDOW_STEPS = 32
"""A call site is frequent if it has twice read in consecutive steps within this many. That also
holds for a read in a random half of the steps, as for self-conditioning."""
MAX_STEP_RATIO = 10
"""A step of one optimizer may span this many of another, as a generator's does of its critic's."""
KNOWN_STEPS = 2
"""The loop's own calls of `parameters()` have all occurred after this many steps."""
MAX_AVERAGE_INTERVAL = 10
"""A moving average reads `parameters()` at least this often, and must not wait each time."""


class Moment(NamedTuple):
    """How far the training has come since averaging began."""

    passes: int
    steps: tuple[int, ...]
    """The steps of each optimizer."""


class CallSite:
    """When one line of the program has read the model, through the same call stack."""

    def __init__(self) -> None:
        self.trains = False
        """Whether a synchronized backward pass has directly followed one of its forward passes."""
        self._latest: Moment | None = None
        self._consecutive = deque([-math.inf] * 2, maxlen=2)  # the steps of the last such reads

    def is_pause(self, now: Moment) -> bool:
        """Records a read, and returns whether it begins a pause."""
        previous, self._latest = self._latest, now
        if previous is None:
            return True
        if previous.steps == now.steps:  # the model still has what the previous read has got
            return False
        gaps = [new - old for new, old in zip(now.steps, previous.steps, strict=True)]
        if max(gaps) > MAX_STEP_RATIO:
            return True
        if 1 in gaps:
            self._consecutive.append(max(now.steps))
        return max(now.steps) - self._consecutive[0] > WINDOW_STEPS

    def is_rare(self, now: Moment, awaits_step: bool) -> bool:
        """Records a read that may not use any weights, and returns whether it begins a pause."""
        previous, self._latest = self._latest, now
        if previous is None:
            return max(now.steps) > KNOWN_STEPS
        gaps = starmap(operator.sub, zip(now.steps, previous.steps, strict=True))
        # Before a step, programs walk over the gradients, as when they log their norms.
        return max(gaps) > MAX_AVERAGE_INTERVAL and not awaits_step
