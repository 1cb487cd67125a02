"""Measures how long a program's steps take."""

from __future__ import annotations

import statistics
import time
from collections import deque

RECENT_STEPS = 11
"""Medians over this many steps ignore evaluations, checkpoints and compilation."""


class StepClock:
    """The durations of the recent steps, without the time for which lasgd has held the program."""

    def __init__(self) -> None:
        self._began_s: float | None = None
        self._steps: deque[tuple[float, int]] = deque(maxlen=RECENT_STEPS)

    def restart(self) -> None:
        """Lets the next step begin now."""
        self._began_s = time.perf_counter()

    def exclude(self, seconds: float) -> None:
        """Subtracts a wait from the step in progress."""
        if self._began_s is not None:
            self._began_s += seconds

    def count_step(self, samples: int) -> None:
        """Records a step that ends now. The first one is unknown, because its beginning is."""
        if self._began_s is not None:
            self._steps.append((max(1e-9, time.perf_counter() - self._began_s), samples))
        self.restart()

    @property
    def step_s(self) -> float:
        """The typical seconds of a step, or 0 if they are unknown."""
        return statistics.median_low([seconds for seconds, _ in self._steps] or [0.0])

    @property
    def samples_per_s(self) -> float:
        """The typical speed, or 0 if it is unknown."""
        return statistics.median([samples / seconds for seconds, samples in self._steps] or [0.0])
