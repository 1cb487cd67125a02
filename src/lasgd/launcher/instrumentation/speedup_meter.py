"""Measures how much faster the main program's steps are than its own steps with whole batches.

It compares seconds per sample, because the steps of a program may differ in size. The first steps
alone are often slow, and a machine's speed changes. So from time to time the main program takes a
few whole batches although it has helpers, which is called a probe.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Collection
from typing import NamedTuple

FIRST_PROBE_STEP = 32
SECOND_PROBE_STEP = 400
PROBE_GROWTH = 4
"""Probes begin after these numbers of steps with helpers, and then after ever longer periods."""
MIN_ALONE_S = 0.25
"""Steps alone are measured for this long before helpers come, whose messages slow short steps."""
MIN_PROBE_STEPS = 3
MIN_RECENT_STEPS = 20
WINDOW_STEPS = 64
PAUSE_FACTOR = 2.0
"""A step that takes this many times as long as usual includes an evaluation or a checkpoint, which
would have taken as long without helpers."""


class Step(NamedTuple):
    """The time between two optimizer steps, and the samples of all machines in it."""

    seconds: float
    samples: float


class SpeedupMeter:
    """The steps of one stage."""

    def __init__(self) -> None:
        self.probes = 0
        """The number of completed probes."""
        self._alone: deque[Step] = deque(maxlen=WINDOW_STEPS)
        self._recent: deque[Step] = deque(maxlen=WINDOW_STEPS)  # with helpers, without probes
        self._probe: list[Step] = []
        self._probe_step = FIRST_PROBE_STEP
        self._probe_excess = 0.0  # what averaging adds to the steps of a probe, as a factor
        self._has_divided = False
        self._follows_probe = False  # while the loader delivers the whole batches that it has drawn
        self._measured_alone_s = 0.0
        self._shared_steps = 0
        self._uncounted: list[Step] = []
        self._shared_s = 0.0  # the steps with helpers have taken this long
        self._alone_s = 0.0  # and those before the latest probe would have taken this long alone
        self._samples_since_probe = 0.0

    def count_alone(self, step: Step) -> None:
        """Records a step with a whole batch, while there is no generation."""
        self._alone.append(step)
        self._measured_alone_s += step.seconds
        self._recent.clear()

    def count_shared(self, step: Step, is_whole: bool, has_begun: bool) -> None:
        """Records any other step. `has_begun` says whether the helpers have had work."""
        self._uncounted.append(step)
        if len(self._uncounted) >= WINDOW_STEPS:
            self._count_steps()
        if not has_begun:
            return
        if self.is_probing and is_whole:
            self._probe.append(step)
        elif not self._follows_probe:
            self._recent.append(step)
        if not is_whole:
            self._has_divided = True
            self._follows_probe = False
        self._shared_steps += 1
        # Later probes are longer, because they are a smaller part of the run.
        if len(self._probe) > min(WINDOW_STEPS, MIN_PROBE_STEPS + self._probe_step // 100):
            self._end_probe()

    @property
    def has_baseline(self) -> bool:
        """Whether enough steps alone have been measured."""
        return self._measured_alone_s >= MIN_ALONE_S

    @property
    def is_probing(self) -> bool:
        """Whether the main program should keep the next batch whole."""
        return self._shared_steps >= self._probe_step

    @property
    def is_settled(self) -> bool:
        """Whether `speedup` rests on a probe and on enough steps."""
        return self.probes > 0 and len(self._recent) >= MIN_RECENT_STEPS and not self.is_probing

    @property
    def alone_step_s(self) -> float:
        """The typical seconds of a step alone, or 0 if they are unknown."""
        return statistics.median_low([step.seconds for step in self._alone] or [0.0])

    @property
    def speedup(self) -> float:
        """That of the recent steps with helpers, or 0 if it is unknown."""
        alone_s = _seconds_per_sample(self._alone)
        return alone_s / _seconds_per_sample(self._recent, alone_s) if self._recent else 0.0

    @property
    def saved_s(self) -> float:
        """How much longer the steps so far would have taken alone. It may be negative."""
        alone_s = _seconds_per_sample(self._alone)
        if not alone_s:
            return 0.0
        samples = sum(step.samples for step in self._uncounted)
        shared_s = self._shared_s + samples * _seconds_per_sample(self._uncounted, alone_s)
        return self._alone_s + (self._samples_since_probe + samples) * alone_s - shared_s

    def _count_steps(self) -> None:
        samples = sum(step.samples for step in self._uncounted)
        alone_s = _seconds_per_sample(self._alone)
        self._shared_s += samples * _seconds_per_sample(self._uncounted, alone_s)
        self._samples_since_probe += samples
        self._uncounted = []

    def _end_probe(self) -> None:
        """Replaces the steps alone by those of the probe, without the cost of averaging."""
        # A trainer that loads one batch ahead has spent the first step on a divided batch.
        del self._probe[0]
        probed_s = _seconds_per_sample(self._probe)
        if not self._probe_excess:
            # If the first probe is the faster one, the steps before it were still warming up.
            self._probe_excess = max(1.0, probed_s / (_seconds_per_sample(self._alone) or probed_s))
        self._alone.clear()
        self._alone.extend(Step(s / self._probe_excess, samples) for s, samples in self._probe)
        self._count_steps()
        self._alone_s += self._samples_since_probe * _seconds_per_sample(self._alone)
        self._samples_since_probe = 0.0
        if not self.probes:  # the first steps with helpers are slower than the later ones
            self._recent.clear()
        self._probe = []
        self._follows_probe = self._has_divided
        self._probe_step = max(SECOND_PROBE_STEP, PROBE_GROWTH * self._probe_step)
        self.probes += 1


def _seconds_per_sample(steps: Collection[Step], alone_s: float = 0.0) -> float:
    """Returns the mean without pauses, or 0 without steps. Steps as slow as `alone_s` are none."""
    if not steps:
        return 0.0
    usual_s = statistics.median_low(step.seconds / step.samples for step in steps)
    limit_s = PAUSE_FACTOR * max(usual_s, alone_s)
    kept = [step for step in steps if step.seconds <= limit_s * step.samples]
    return sum(step.seconds for step in kept) / sum(step.samples for step in kept)
